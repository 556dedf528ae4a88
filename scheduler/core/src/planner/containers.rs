//! The planner for waiting container VMs: chooses the next one to decide, and tracks the outcomes.
//!
//! Guarantees: each plan is exact, because its decisions are made on the fleet as it will be after
//! earlier decisions and open plans are applied. The order is by priority, then round robin between
//! endpoints, then by age. Container VMs that must share a host are decided together. A client gets
//! a host only after its file servers. A refused
//! container VM is retried only after a relevant change, one per class at a time. A refusal is
//! proposed only if it differs from the recorded one. All state here can be lost: a new planner
//! decides the same.

use super::affinity_groups::{self, AffinityGroups};
use super::draft::{
    DraftPlan, OpenItem, OpenPlan, VmAgeOrder, VmClass, class_of, has_left, is_unplaced, order_of,
    recorded_refusal, shows, start_at,
};
use super::fair::FairQueue;
use super::parked::{Parked, ParkedRefusal};
use super::preemption::Preemptions;
use super::relocating::after_failures;
use super::requeue::{ChangeKinds, RequeueTriggers};
use super::{Plan, Share};
use crate::fleet::Fleet;
use crate::placement::{PlacementIndex, PlacementQuery, Ticket};
use berth_model::command::{Decision, PlaceItem};
use berth_model::{ContainerId, ContainerVm, Explanation, Placement, Rejection, VmState};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Most decisions of one plan: one command must stay small, and others want the log too.
pub const ITEMS_MAX: usize = 256;
/// Classes explained in one plan: each explanation looks at every host.
const EXPLANATIONS_MAX: usize = 8;

/// A container VM in the queue: since when it has waited, and whether it represents its class.
#[derive(Clone, Debug)]
struct QueuedVm {
    /// Of the caller's clock.
    since: u64,
    class: Option<Arc<VmClass>>,
}

/// The outcome of a proposed plan.
#[derive(Debug)]
pub enum PlanOutcome<'a> {
    /// It was applied, and the fleet shows it.
    Applied(&'a [Result<ContainerId, Rejection>]),
    /// It was not, or nobody knows.
    Lost,
}

/// See the module.
#[derive(Debug, Default)]
pub struct Planner {
    share: Share,
    mirror: Option<PlacementIndex>,
    /// Tickets were given back that the mirror still counts.
    stale: bool,
    queue: FairQueue<VmAgeOrder, QueuedVm>,
    parked: Parked<Arc<VmClass>, VmAgeOrder, QueuedVm>,
    /// Where each refused one is parked.
    parked_in: BTreeMap<ContainerId, Arc<VmClass>>,
    hopes: RequeueTriggers,
    open: BTreeMap<u64, OpenPlan>,
    last_number: u64,
    /// In an open plan: nothing else is decided about them.
    busy: BTreeMap<ContainerId, u64>,
    displacing: Preemptions,
    /// Clients whose file server has no host yet, and since when they have waited.
    dependents: BTreeMap<ContainerId, u64>,
}

impl Planner {
    /// A planner for its share of what waits.
    pub fn new(share: Share) -> Self {
        Self { share, ..Self::default() }
    }

    /// Follows `fleet`, and decides for what waits in it, at most `ITEMS_MAX` decisions. `now` is
    /// any clock that does not go back; it comes back as `Plan::since`. The outcome is to be told
    /// to [`Planner::settle`], unless there are no items.
    pub fn plan(&mut self, fleet: &Arc<Fleet>, now: u64) -> Plan {
        self.follow(fleet, now);
        let mut draft = DraftPlan::new(self.last_number + 1, fleet);
        while draft.items.len() < ITEMS_MAX {
            let Some((order, waiting)) = self.queue.pop() else { break };
            let fleet = Arc::clone(fleet);
            match fleet.container(order.1) {
                Some(vm) if is_unplaced(vm) && !self.busy.contains_key(&vm.id) => {
                    if let Some(server) = awaited_server(&fleet, vm) {
                        self.await_server(vm, server, &waiting, &mut draft);
                    } else if !self.decide(vm, waiting, &mut draft) {
                        break;
                    }
                }
                // Gone, or decided meanwhile: the next of its class has its turn.
                Some(_) | None => self.ask_next(waiting.class.as_ref()),
            }
        }
        self.finish(draft)
    }

    /// How many wait for a decision, refused ones apart.
    pub fn queued(&self) -> usize {
        self.queue.len()
    }

    pub fn open_plans(&self) -> usize {
        self.open.len()
    }

    /// Tells what became of a plan. Says how many of its decisions others had overtaken.
    pub fn settle(
        &mut self,
        number: u64,
        outcome: &PlanOutcome<'_>,
        fleet: &Arc<Fleet>,
        now: u64,
    ) -> u64 {
        let Some(mut open) = self.open.remove(&number) else { return 0 };
        let applied = matches!(outcome, PlanOutcome::Applied(_));
        for item in &mut open.items {
            let displaces = matches!(item.item.decision, Decision::Displace { .. });
            if let Some(ticket) = item.ticket.take_if(|_| !(applied && displaces)) {
                self.drop_ticket(ticket);
            }
        }
        self.follow(fleet, now);
        let mut conflicts = 0;
        for (position, OpenItem { item, ticket, since }) in open.items.into_iter().enumerate() {
            let answer = match outcome {
                PlanOutcome::Applied(answers) => answers.get(position),
                PlanOutcome::Lost => None,
            };
            self.busy.remove(&item.container);
            let taken = matches!(answer, Some(Ok(_)));
            conflicts += u64::from(matches!(answer, Some(Err(_))));
            if let Some(ticket) = ticket {
                // Only a displacement that was applied has its ticket still.
                if taken {
                    self.displacing.confirm(item, ticket);
                    continue;
                }
                self.drop_ticket(ticket);
            }
            if !taken {
                self.hopes.note_dropped();
                self.unpark(item.container);
            }
            // Whatever it is now: it may wait for its next step already.
            if let Some(vm) = fleet.container(item.container) {
                self.consider(vm, since);
            }
        }
        conflicts
    }

    /// Brings the mirror and the queue up to `fleet`.
    pub fn follow(&mut self, fleet: &Arc<Fleet>, now: u64) {
        let Some(mirror) = &mut self.mirror else {
            self.mirror = Some(PlacementIndex::new(Arc::clone(fleet)));
            for vm in fleet.unplaced() {
                self.consider(vm, now);
            }
            self.displacing.find(fleet);
            return;
        };
        if mirror.fleet().index() >= fleet.index() {
            self.refresh();
            return;
        }
        let before = Arc::clone(mirror.fleet());
        // What the fleet shows must not count twice until its answer comes.
        for item in self.open.values_mut().flat_map(|open| &mut open.items) {
            if let Some(ticket) = item.ticket.take_if(|_| shows(fleet, &item.item)) {
                mirror.settle(ticket);
            }
        }
        mirror.sync(fleet);
        self.stale = false;
        self.hopes.note(&before, fleet);
        for (id, vm) in fleet.containers_changed(&before) {
            if let Some(older) = before.container(id).filter(|older| has_left(older, vm)) {
                self.hopes.note_less_of(older.endpoint());
            }
            match vm {
                Some(vm) => self.consider(vm, now),
                None => self.forget(id, &before),
            }
        }
        for (container, ticket) in self.displacing.follow(fleet) {
            self.drop_ticket(ticket);
            if let Some(vm) = fleet.container(container) {
                self.consider(vm, now);
            }
        }
        for (id, since) in std::mem::take(&mut self.dependents) {
            let Some(vm) = fleet.container(id) else { continue };
            match awaited_server(fleet, vm) {
                Some(server) if inherited_refusal(vm, server).is_none() => {
                    self.dependents.insert(id, since);
                }
                Some(_) | None => self.consider(vm, since),
            }
        }
        for (order, waiting) in self.parked.hopeful(&self.hopes) {
            let class = self.parked_in.remove(&order.1);
            if let Some(vm) = fleet.container(order.1) {
                self.push(vm, QueuedVm { class, ..waiting });
            } else {
                self.ask_next(class.as_ref());
            }
        }
    }

    /// Forgets what was given back.
    fn refresh(&mut self) {
        if std::mem::take(&mut self.stale)
            && let Some(mirror) = &mut self.mirror
        {
            let fleet = Arc::clone(mirror.fleet());
            mirror.sync(&fleet);
        }
    }

    /// A container VM as it is now: into the queue if it waits and nothing is decided about it.
    fn consider(&mut self, vm: &ContainerVm, since: u64) {
        let id = vm.id;
        if !self.share.holds(id) || self.busy.contains_key(&id) || self.displacing.waits(id) {
            return;
        }
        let parked = self.parked_in.contains_key(&id);
        if !is_unplaced(vm) || (parked && recorded_refusal(vm).is_none()) {
            self.unpark(id);
        } else if parked {
            return;
        }
        if is_unplaced(vm) {
            let before = self.push(vm, QueuedVm { since, class: None });
            // It stood in the queue on behalf of its class: from now on the next does.
            self.ask_next(before.and_then(|before| before.class).as_ref());
        }
    }

    fn push(&mut self, vm: &ContainerVm, waiting: QueuedVm) -> Option<QueuedVm> {
        let priority = vm.spec.demand.priority;
        self.queue.push(priority, vm.endpoint(), order_of(vm), waiting)
    }

    fn unpark(&mut self, id: ContainerId) {
        let Some(class) = self.parked_in.remove(&id) else { return };
        let created = self.mirror.as_ref().and_then(|mirror| mirror.fleet().container(id));
        if let Some(vm) = created {
            self.parked.remove(&class, &order_of(vm));
        }
    }

    /// It is gone; what waits for the same has its place in the line.
    fn forget(&mut self, id: ContainerId, before: &Fleet) {
        let Some(class) = self.parked_in.remove(&id) else { return };
        if let Some(vm) = before.container(id) {
            self.parked.remove(&class, &order_of(vm));
        }
    }

    fn ask_next(&mut self, class: Option<&Arc<VmClass>>) {
        let Some(class) = class else { return };
        let Some((order, waiting)) = self.parked.next(class) else { return };
        self.parked_in.remove(&order.1);
        let fleet = self.mirror.as_ref().map(|mirror| Arc::clone(mirror.fleet()));
        match fleet.as_ref().and_then(|fleet| fleet.container(order.1)) {
            Some(vm) => {
                self.push(vm, QueuedVm { class: Some(Arc::clone(class)), ..waiting });
            }
            None => self.ask_next(Some(class)),
        }
    }

    /// Sets a client aside. If its file server was refused, it gets the same explanation.
    fn await_server(
        &mut self,
        vm: &ContainerVm,
        server: &ContainerVm,
        waiting: &QueuedVm,
        draft: &mut DraftPlan,
    ) {
        self.dependents.insert(vm.id, waiting.since);
        if let Some(explanation) = inherited_refusal(vm, server) {
            self.add(draft, vm, Decision::Nowhere(explanation.clone()), None, waiting.since);
        }
        self.ask_next(waiting.class.as_ref());
    }

    /// Decides about one. False if this plan is full in another way than by items.
    fn decide(&mut self, vm: &ContainerVm, waiting: QueuedVm, draft: &mut DraftPlan) -> bool {
        self.refresh();
        let Some(mirror) = &mut self.mirror else { return false };
        let ask = PlacementQuery::of_container(&draft.fleet, vm);
        let decided = match vm.datastore {
            None => mirror.decide_datastore(&ask).map(|datastore| {
                let ticket = mirror.take_datastore(&ask, datastore);
                (Decision::Datastore(datastore), ticket)
            }),
            Some(_) => {
                if let Some(place) =
                    after_failures(mirror, &ask, vm).or_else(|| mirror.decide_at_home(&ask))
                {
                    if affinity_groups::is_first(&draft.fleet, &mirror.matched(&ask)) {
                        self.decide_affinity_group(vm, place, &waiting, draft);
                        return true;
                    }
                    Some((start_at(&draft.fleet, vm, &place), mirror.take(&ask, &place)))
                } else {
                    let displaced = mirror.displace(&ask).filter(|(place, _)| {
                        self.displacing.may_begin(place.host) && !draft.displaces_on(place.host)
                    });
                    displaced.map(|(place, victims)| {
                        let decision = Decision::Displace { host: place.host, victims };
                        (decision, mirror.take(&ask, &place))
                    })
                }
            }
        };
        match decided {
            Some((decision, ticket)) => {
                let class = waiting.class.clone();
                self.add(draft, vm, decision, Some(ticket), waiting.since);
                self.ask_next(class.as_ref());
                true
            }
            None => self.refuse(vm, waiting, draft),
        }
    }

    /// For one that others have to follow, and that would go to `best` if it were alone. They are decided with it,
    /// before anything else takes their room.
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

    fn refuse(&mut self, vm: &ContainerVm, waiting: QueuedVm, draft: &mut DraftPlan) -> bool {
        let class = waiting.class.clone().unwrap_or_else(|| Arc::new(class_of(&draft.fleet, vm)));
        let explanation = match draft.explained.get(&class) {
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
        let kinds = ChangeKinds::that_help(&explanation);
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

    fn add(
        &mut self,
        draft: &mut DraftPlan,
        vm: &ContainerVm,
        decision: Decision,
        ticket: Option<Ticket>,
        since: u64,
    ) {
        let item = PlaceItem { container: vm.id, decision };
        draft.note(&item);
        self.busy.insert(vm.id, draft.number);
        draft.items.push(OpenItem { item, ticket, since });
    }

    fn finish(&mut self, draft: DraftPlan) -> Plan {
        let DraftPlan { number, fleet, items, refusals, more, .. } = draft;
        let plan = Plan {
            number,
            planned_at: fleet.index(),
            since: items.iter().map(|open| open.since).collect(),
            items: items.iter().map(|open| open.item.clone()).collect(),
            refusals,
            more: more || !self.queue.is_empty(),
        };
        if !items.is_empty() {
            self.last_number = number;
            self.open.insert(number, OpenPlan { items });
        }
        plan
    }

    fn drop_ticket(&mut self, ticket: Ticket) {
        if let Some(mirror) = &mut self.mirror {
            mirror.settle(ticket);
            self.stale = true;
        }
    }
}

/// A file server that needs a host before `vm` gets one.
fn awaited_server<'a>(fleet: &'a Fleet, vm: &ContainerVm) -> Option<&'a ContainerVm> {
    if !matches!(vm.state, VmState::Waiting { .. }) {
        return None;
    }
    fleet.file_servers_of(vm).find(|server| is_unplaced(server))
}

/// The server's refusal, unless the client has it already.
fn inherited_refusal<'a>(vm: &ContainerVm, server: &'a ContainerVm) -> Option<&'a Explanation> {
    recorded_refusal(server).filter(|refusal| recorded_refusal(vm) != Some(refusal))
}
