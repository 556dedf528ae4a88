//! The planner's decision about one container VM.
//!
//! It tries a host that reaches the delta disk, then another datastore for a delta disk that holds no
//! data, and then preemption.
//!
//! Guarantees: after two rejections in a row, a decision is proposed only if a copy of the fleet
//! accepts it. Otherwise another host is used, or the container VM is refused with apply's reason.
//! A disagreement with apply therefore cannot fill the log.

use super::affinity_groups::{self, AffinityGroups};
use super::containers::{ITEMS_MAX, Planner, QueuedVm};
use super::draft::{
    DraftPlan, OpenItem, awaited_server, class_of, is_barrier, order_of, recorded_refusal, start_at,
};
use super::parked::ParkedRefusal;
use super::relocating::after_failures;
use super::requeue::ChangeKinds;
use crate::placement::{Guides, PlacementQuery, Ticket, scan};
use berth_model::command::{Decision, PlaceItem};
use berth_model::{ContainerVm, Explanation, Placement, Rejection};
use std::sync::Arc;

/// Maximum number of classes explained per plan, because each explanation scans every host.
const EXPLANATIONS_MAX: usize = 8;
/// Rejections in a row after which decisions are still proposed unverified. A single rejection is
/// usually a conflict with another planner.
const REJECTIONS_TOLERATED: u32 = 1;

impl Planner {
    /// Decides for one container VM. Returns false if the plan has reached `EXPLANATIONS_MAX` and
    /// must end.
    pub(super) fn decide(
        &mut self,
        vm: &ContainerVm,
        waiting: QueuedVm,
        draft: &mut DraftPlan,
    ) -> bool {
        self.refresh();
        let fleet = Arc::clone(&draft.fleet);
        let ask = PlacementQuery::of_container(&fleet, vm);
        let is_distrusted =
            self.rejections.get(&vm.id).is_some_and(|it| *it > REJECTIONS_TOLERATED);
        // The index's rule counts include a preemptor on its host at once, but apply counts it only
        // when it starts.
        let may_miscount = !ask.matched(&fleet).required.is_empty() && self.is_preempting(draft);
        let is_verified = is_distrusted || may_miscount;
        let decided = match vm.datastore.and_then(|_| self.choose_host(vm, &ask, draft)) {
            Some(place) if !is_verified && self.leads_affinity_group(&ask) => {
                self.decide_affinity_group(vm, place, &waiting, draft);
                return true;
            }
            Some(place) => self.start(vm, &ask, &place, draft),
            None => {
                self.choose_datastore(vm, &ask, draft).or_else(|| self.preempt(vm, &ask, draft))
            }
        };
        let Some((mut decision, mut ticket)) = decided else {
            return self.refuse(vm, waiting, draft, None);
        };
        if is_verified && let Err(rejection) = draft.verify(&self.open, vm.id, decision.clone()) {
            self.drop_ticket(ticket);
            if !may_miscount {
                draft.disagreements.push((vm.id, rejection.clone()));
            }
            let Some(verified) = self.start_where_accepted(vm, &ask, draft) else {
                return self.refuse(vm, waiting, draft, Some(rejection));
            };
            (decision, ticket) = verified;
        }
        self.add(draft, vm, decision, Some(ticket), waiting.since);
        self.ask_next(waiting.class.as_ref());
        true
    }

    fn choose_host(
        &mut self,
        vm: &ContainerVm,
        ask: &PlacementQuery<'_>,
        draft: &mut DraftPlan,
    ) -> Option<Placement> {
        let reserved =
            ask.instead_of.and_then(|id| draft.fleet.reservation(id)).map(|it| it.place.host);
        // The index counts both a preemptor and its victims, so a reserved host may appear full.
        if reserved.is_some() && self.is_preempting(draft) {
            let place = scan::decide(draft.ahead(&self.open), &Guides::default(), ask);
            if let Some(place) = place.filter(|place| Some(place.host) == reserved) {
                return Some(place);
            }
        }
        let mirror = self.mirror.as_mut()?;
        let best = after_failures(mirror, ask, vm).or_else(|| mirror.decide_at_home(ask))?;
        let planned = draft.restart_target(&self.open, vm).filter(|host| *host != best.host);
        planned.and_then(|host| mirror.decide_among(ask, |id| id == host)).or(Some(best))
    }

    fn is_preempting(&self, draft: &DraftPlan) -> bool {
        self.displacing.is_any_pending() || draft.has_preemption(&self.open)
    }

    fn leads_affinity_group(&mut self, ask: &PlacementQuery<'_>) -> bool {
        let Some(mirror) = self.mirror.as_mut().filter(|_| ask.instead_of.is_none()) else {
            return false;
        };
        let matched = mirror.matched(ask);
        affinity_groups::is_first(mirror.fleet(), &matched)
    }

    fn start(
        &mut self,
        vm: &ContainerVm,
        ask: &PlacementQuery<'_>,
        place: &Placement,
        draft: &DraftPlan,
    ) -> Option<(Decision, Ticket)> {
        Some((start_at(&draft.fleet, vm, place), self.mirror.as_mut()?.take(ask, place)))
    }

    /// Chooses the first datastore of a pending container VM, or a new datastore for an unused
    /// delta disk.
    fn choose_datastore(
        &mut self,
        vm: &ContainerVm,
        ask: &PlacementQuery<'_>,
        draft: &DraftPlan,
    ) -> Option<(Decision, Ticket)> {
        let (mirror, fleet) = (self.mirror.as_mut()?, &draft.fleet);
        let datastore = match vm.datastore {
            None => mirror.decide_datastore(ask),
            Some(own) if !fleet.has_unused_delta(vm) || fleet.is_reached_by_all(own) => None,
            // This class was already refused in this plan.
            Some(_) if draft.explained.contains_key(&class_of(fleet, vm)) => None,
            Some(_) => mirror.decide_other_datastore(ask, vm),
        }?;
        Some((Decision::Datastore(datastore), mirror.take_datastore(ask, datastore)))
    }

    fn preempt(
        &mut self,
        vm: &ContainerVm,
        ask: &PlacementQuery<'_>,
        draft: &DraftPlan,
    ) -> Option<(Decision, Ticket)> {
        let mirror = self.mirror.as_mut().filter(|_| vm.datastore.is_some())?;
        let (place, victims) = mirror.displace(ask).filter(|(place, _)| {
            self.displacing.may_begin(place.host) && !draft.displaces_on(place.host)
        })?;
        Some((Decision::Displace { host: place.host, victims }, mirror.take(ask, &place)))
    }

    /// Starts the container VM on the best host for which apply would accept the decision.
    fn start_where_accepted(
        &mut self,
        vm: &ContainerVm,
        ask: &PlacementQuery<'_>,
        draft: &mut DraftPlan,
    ) -> Option<(Decision, Ticket)> {
        self.refresh();
        let ahead = draft.ahead(&self.open);
        let accepts = |host| affinity_groups::takes_all(ahead, host, &[vm.id]);
        let place = self.mirror.as_mut()?.decide_among(ask, accepts)?;
        self.start(vm, ask, &place, draft)
    }

    /// Places the first member of an affinity group, and then the other members before anything
    /// else takes their capacity. `best` is the placement that `vm` would get on its own.
    fn decide_affinity_group(
        &mut self,
        vm: &ContainerVm,
        best: Placement,
        waiting: &QueuedVm,
        draft: &mut DraftPlan,
    ) {
        let fleet = Arc::clone(&draft.fleet);
        let mut all =
            draft.companies.get_or_insert_with(|| AffinityGroups::of(&fleet)).take(&fleet, vm);
        all.retain(|id| !self.busy.contains_key(id));
        let Some(mirror) = &mut self.mirror else { return };
        let (ask, mut place) = (PlacementQuery::of_container(&fleet, vm), best);
        if all.len() > 1 {
            let ahead = draft.ahead(&self.open);
            let takes_all = |host| affinity_groups::takes_all(ahead, host, &all);
            if !takes_all(place.host) {
                place = mirror.decide_among(&ask, takes_all).unwrap_or(place);
            }
        }
        let ticket = mirror.take(&ask, &place);
        self.add(draft, vm, start_at(&fleet, vm, &place), Some(ticket), waiting.since);
        self.ask_next(waiting.class.as_ref());
        for other in all.iter().skip(1).filter_map(|id| fleet.container(*id)) {
            let is_queued = self.share.holds(other.id)
                && !self.parked_in.contains_key(&other.id)
                && !self.displacing.waits(other.id)
                && awaited_server(&fleet, other).is_none();
            let is_next = other.spec.demand.priority >= vm.spec.demand.priority;
            let ask = PlacementQuery::of_container(&fleet, other);
            if is_queued
                && is_next
                && !draft.is_barrier
                && draft.items.len() < ITEMS_MAX
                && let Some(mirror) = &mut self.mirror
                && let Some(place) = mirror.decide(&ask)
            {
                let ticket = mirror.take(&ask, &place);
                self.add(
                    draft,
                    other,
                    start_at(&fleet, other, &place),
                    Some(ticket),
                    waiting.since,
                );
            }
        }
    }

    /// Explains the refusal and parks the container VM. `rejection` is apply's reason, if the index
    /// found a host but apply would reject it.
    fn refuse(
        &mut self,
        vm: &ContainerVm,
        waiting: QueuedVm,
        draft: &mut DraftPlan,
        rejection: Option<Rejection>,
    ) -> bool {
        let class = waiting.class.clone().unwrap_or_else(|| Arc::new(class_of(&draft.fleet, vm)));
        let mut explanation: Explanation = match draft.explained.get(&class) {
            Some(explanation) => explanation.clone(),
            None if draft.explained.len() == EXPLANATIONS_MAX => {
                self.push(vm, waiting);
                draft.more = true;
                return false;
            }
            None => {
                let explanation = draft.explain(&self.open, vm);
                draft.explained.insert(Arc::clone(&class), explanation.clone());
                explanation
            }
        };
        if let Some(Rejection::HostRefuses { host, refusal }) = rejection
            && explanation.hosts.iter().all(|(listed, _)| *listed != host)
        {
            explanation.refuse(host, refusal);
        }
        // The explanation does not cover the hosts of other datastores.
        let kinds = match draft.fleet.has_unused_delta(vm) {
            true => ChangeKinds::ALL,
            false => ChangeKinds::that_help(&explanation),
        };
        self.hopes.note_refusal(vm.spec.demand.priority);
        let refused = ParkedRefusal { endpoint: vm.endpoint(), kinds, at: self.hopes.now() };
        let parked = QueuedVm { since: waiting.since, class: None };
        self.parked.park(Arc::clone(&class), refused, order_of(vm), parked);
        self.parked_in.insert(vm.id, class);
        draft.refusals.push(explanation.clone());
        if recorded_refusal(vm) != Some(&explanation) {
            self.add(draft, vm, Decision::Nowhere(explanation), None, waiting.since);
        }
        true
    }

    pub(super) fn add(
        &mut self,
        draft: &mut DraftPlan,
        vm: &ContainerVm,
        decision: Decision,
        ticket: Option<Ticket>,
        since: u64,
    ) {
        draft.is_barrier |= is_barrier(&draft.fleet, vm, &decision);
        let item = PlaceItem { container: vm.id, decision };
        draft.note(&item);
        self.busy.insert(vm.id, draft.number);
        draft.items.push(OpenItem { item, ticket, since });
    }
}
