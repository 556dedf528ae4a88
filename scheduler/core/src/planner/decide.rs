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

/// Maximum number of distinct placement refusals that one plan explains, because computing an
/// explanation scans every host. Equivalent requests share an explanation.
const EXPLANATIONS_MAX: usize = 8;
/// Number of times in a row that the state machine may reject a VM's placement before the planner
/// verifies that VM's decisions on a copy of the fleet. A single rejection is usually a conflict
/// with another planner.
const REJECTIONS_TOLERATED: u32 = 1;

impl Planner {
    /// Makes the placement decision for one container VM. Returns false if the plan must end
    /// because it has explained `EXPLANATIONS_MAX` refusals.
    pub(super) fn decide(
        &mut self,
        vm: &ContainerVm,
        waiting: QueuedVm,
        draft: &mut DraftPlan,
    ) -> bool {
        self.refresh();
        let fleet = Arc::clone(&draft.fleet);
        let query = PlacementQuery::of_container(&fleet, vm);
        let is_distrusted =
            self.rejections.get(&vm.id).is_some_and(|it| *it > REJECTIONS_TOLERATED);
        // During a preemption, the placement index and the state machine can disagree about
        // placement rules: the index counts the preempting VM on its host immediately, but the
        // state machine only when the VM starts.
        let may_miscount = !query.matched(&fleet).required.is_empty() && self.is_preempting(draft);
        let is_verified = is_distrusted || may_miscount;
        let decided = match vm.datastore.and_then(|_| self.choose_host(vm, &query, draft)) {
            Some(place) if !is_verified && self.leads_affinity_group(&query) => {
                self.decide_affinity_group(vm, place, &waiting, draft);
                return true;
            }
            Some(place) => self.start(vm, &query, &place, draft),
            None => {
                self.choose_datastore(vm, &query, draft).or_else(|| self.preempt(vm, &query, draft))
            }
        };
        let Some((mut decision, mut ticket)) = decided else {
            return self.refuse(vm, waiting, draft, None);
        };
        // A refusal lets the next VM of the restart queue start. A moved delta disk would take that turn.
        if matches!(decision, Decision::Datastore(_))
            && fleet.is_recovering(vm.id)
            && draft.items.iter().any(|it| matches!(it.item.decision, Decision::Nowhere(_)))
        {
            self.drop_ticket(ticket);
            self.push(vm, waiting);
            draft.is_barrier = true;
            return true;
        }
        if is_verified && let Err(rejection) = draft.verify(&self.open, vm.id, decision.clone()) {
            self.drop_ticket(ticket);
            if !may_miscount {
                draft.disagreements.push((vm.id, rejection.clone()));
            }
            let Some(verified) = self.start_where_accepted(vm, &query, draft) else {
                return self.refuse(vm, waiting, draft, Some(rejection));
            };
            (decision, ticket) = verified;
        }
        self.add(draft, vm, decision, Some(ticket), waiting.since);
        self.retry_next_in_class(waiting.class.as_ref());
        true
    }

    fn choose_host(
        &mut self,
        vm: &ContainerVm,
        query: &PlacementQuery<'_>,
        draft: &mut DraftPlan,
    ) -> Option<Placement> {
        let reserved =
            query.instead_of.and_then(|id| draft.fleet.reservation(id)).map(|it| it.place.host);
        // During a preemption, the placement index counts both the preempting VM and its victims,
        // so the host of this VM's reservation may wrongly appear full. Check that host with a full
        // scan instead.
        if reserved.is_some() && self.is_preempting(draft) {
            let place = scan::decide(draft.ahead(&self.open), &Guides::default(), query);
            if let Some(place) = place.filter(|place| Some(place.host) == reserved) {
                return Some(place);
            }
        }
        let index = self.index.as_mut()?;
        // Outside a failover, admitted work takes failover capacity only if nothing else is free.
        let as_new = (query.recovers && query.lost_in.is_none())
            .then_some(PlacementQuery { recovers: false, ..*query });
        let best = after_failures(index, query, vm)
            .or_else(|| index.decide_at_home(&as_new?))
            .or_else(|| index.decide_at_home(query))
            .or_else(|| index.decide_last_resort(query))?;
        let spares = draft.spares_kept_places(&self.open, vm);
        if !spares(best.host) {
            return index.decide_among(query, spares);
        }
        let planned = draft.restart_target(&self.open, vm).filter(|host| *host != best.host);
        planned.and_then(|host| index.decide_among(query, |id| id == host)).or(Some(best))
    }

    fn is_preempting(&self, draft: &DraftPlan) -> bool {
        self.preemptions.is_any_pending() || draft.has_preemption(&self.open)
    }

    fn leads_affinity_group(&mut self, query: &PlacementQuery<'_>) -> bool {
        let Some(index) = self.index.as_mut().filter(|_| query.instead_of.is_none()) else {
            return false;
        };
        let matched = index.matched(query);
        affinity_groups::is_first(index.fleet(), &matched)
    }

    fn start(
        &mut self,
        vm: &ContainerVm,
        query: &PlacementQuery<'_>,
        place: &Placement,
        draft: &DraftPlan,
    ) -> Option<(Decision, Ticket)> {
        Some((start_at(&draft.fleet, vm, place), self.index.as_mut()?.take(query, place)))
    }

    /// Chooses a datastore for a container VM that has none yet, or another datastore for a delta
    /// disk that holds no data.
    fn choose_datastore(
        &mut self,
        vm: &ContainerVm,
        query: &PlacementQuery<'_>,
        draft: &mut DraftPlan,
    ) -> Option<(Decision, Ticket)> {
        let (index, fleet) = (self.index.as_mut()?, &Arc::clone(&draft.fleet));
        let datastore = match vm.datastore {
            None => index.decide_datastore(query),
            Some(current) if !fleet.has_unused_delta(vm) || fleet.is_reached_by_all(current) => {
                None
            }
            // This plan already refused an equivalent container VM, so another search for a
            // datastore would fail too.
            Some(_) if draft.explained.contains_key(&class_of(fleet, vm)) => None,
            Some(current) => match index.best_datastore(None, query, vm)? {
                // Admission control misses the open decisions in the index's projection.
                same if same == current => index
                    .best_datastore(Some(draft.ahead(&self.open)), query, vm)
                    .filter(|it| *it != current),
                other => Some(other),
            },
        }?;
        Some((Decision::Datastore(datastore), index.take_datastore(query, datastore)))
    }

    fn preempt(
        &mut self,
        vm: &ContainerVm,
        query: &PlacementQuery<'_>,
        draft: &mut DraftPlan,
    ) -> Option<(Decision, Ticket)> {
        let may_preempt = vm.datastore.is_some() && draft.fleet.may_preempt(vm);
        let index = self.index.as_mut().filter(|_| may_preempt)?;
        let (place, victims) = index.displace(query).filter(|(place, _)| {
            self.preemptions.may_begin(place.host)
                && !draft.displaces_on(place.host)
                && draft.spares_kept_places(&self.open, vm)(place.host)
        })?;
        // The VM may have a reservation on another host, so the ticket holds all the capacity.
        let holds_quota = query.holds_quota || query.instead_of.is_some();
        let ticket =
            index.take(&PlacementQuery { instead_of: None, holds_quota, ..*query }, &place);
        Some((Decision::Displace { host: place.host, victims }, ticket))
    }

    /// Starts the container VM on the best host for which the state machine would accept the
    /// decision.
    fn start_where_accepted(
        &mut self,
        vm: &ContainerVm,
        query: &PlacementQuery<'_>,
        draft: &mut DraftPlan,
    ) -> Option<(Decision, Ticket)> {
        self.refresh();
        let spares = draft.spares_kept_places(&self.open, vm);
        let ahead = draft.ahead(&self.open);
        let accepts = |host| spares(host) && affinity_groups::takes_all(ahead, host, &[vm.id]);
        let index = self.index.as_mut()?;
        let place = index
            .decide_among(query, accepts)
            .or_else(|| index.decide_last_resort(query).filter(|it| accepts(it.host)))?;
        self.start(vm, query, &place, draft)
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
        let mut members = draft
            .affinity_groups
            .get_or_insert_with(|| AffinityGroups::of(&fleet))
            .take(&fleet, vm);
        members.retain(|id| !self.busy.contains_key(id));
        let Some(index) = &mut self.index else { return };
        let (query, mut place) = (PlacementQuery::of_container(&fleet, vm), best);
        if members.len() > 1 {
            let spares = draft.spares_kept_places(&self.open, vm);
            let ahead = draft.ahead(&self.open);
            let takes_all =
                |host| spares(host) && affinity_groups::takes_all(ahead, host, &members);
            if !takes_all(place.host) {
                place = index.decide_among(&query, takes_all).unwrap_or(place);
            }
        }
        let ticket = index.take(&query, &place);
        self.add(draft, vm, start_at(&fleet, vm, &place), Some(ticket), waiting.since);
        self.retry_next_in_class(waiting.class.as_ref());
        for other in members.iter().skip(1).filter_map(|id| fleet.container(*id)) {
            let is_queued = self.share.holds(other.id)
                && !self.parked_in.contains_key(&other.id)
                && !self.preemptions.waits(other.id)
                && awaited_server(&fleet, other).is_none();
            let is_next = other.spec.demand.priority >= vm.spec.demand.priority;
            let query = PlacementQuery::of_container(&fleet, other);
            if is_queued
                && is_next
                && !draft.is_barrier
                && draft.items.len() < ITEMS_MAX
                && let Some(index) = &mut self.index
                && let Some(place) = index.decide(&query)
                && draft.spares_kept_places(&self.open, other)(place.host)
            {
                let ticket = index.take(&query, &place);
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

    /// Records why the container VM cannot be placed, and sets it aside until the fleet changes in
    /// a way that could help. `rejection` is the state machine's reason, if the placement index
    /// found a host that the state machine would reject.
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
                let explanation = draft.explain(&self.open, vm, self.is_terse);
                draft.explained.insert(Arc::clone(&class), explanation.clone());
                explanation
            }
        };
        if let Some(Rejection::HostRefuses { host, refusal }) = rejection
            && explanation.hosts.iter().all(|(listed, _)| *listed != host)
        {
            explanation.refuse(host, refusal);
        }
        // A delta disk that holds no data can move to another datastore, but the refusal's
        // explanation covers only the hosts of the current datastore. So retry such a VM after any
        // kind of fleet change.
        let kinds = match draft.fleet.has_unused_delta(vm) {
            true => ChangeKinds::ALL,
            // The VM's rules may prevent a preemption on a host that lacks capacity.
            false
                if draft.fleet.may_preempt(vm)
                    && !draft.fleet.matched(vm.endpoint(), vm.labels()).required.is_empty() =>
            {
                ChangeKinds::for_refusal(&explanation).and(ChangeKinds::GROUPS)
            }
            false => ChangeKinds::for_refusal(&explanation),
        };
        self.requeue_triggers.note_refusal(vm.spec.demand.priority);
        let refused =
            ParkedRefusal { endpoint: vm.endpoint(), kinds, at: self.requeue_triggers.now() };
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
        draft.has_refused_restart |=
            matches!(decision, Decision::Nowhere(_)) && draft.fleet.is_recovering(vm.id);
        let item = PlaceItem { container: vm.id, decision };
        draft.note(&item);
        self.busy.insert(vm.id, draft.number);
        draft.items.push(OpenItem { item, ticket, since });
    }
}
