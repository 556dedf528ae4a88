//! The planner for waiting container VMs: chooses which to decide next, and tracks the outcomes.
//!
//! Guarantees: each plan is exact, because its decisions are made on the fleet as it will be after
//! earlier decisions and open plans are applied. The order is by priority, then round robin between
//! endpoints, then by age. Within a priority, the container VMs of lost hosts go first, by age.
//! Container VMs that must share a host are decided together. A container
//! VM that uses file servers gets a host only after they do. Refused container VMs are retried only
//! after a relevant change, one per class at a time. A refusal is proposed only if it differs from
//! the recorded refusal. All state here can be lost: a new planner reaches the same decisions.

use super::draft::awaited_server;

use super::draft::{
    DraftPlan, OpenItem, OpenPlan, VmAgeOrder, VmClass, has_arrived, has_left, is_reflected,
    is_unplaced, lowest_new_victim, order_of, recorded_refusal,
};
use super::fair::FairQueue;
use super::parked::Parked;
use super::preemption::Preemptions;
use super::requeue::RequeueTriggers;
use super::{Plan, Share};
use crate::fleet::Fleet;
use crate::placement::{PlacementIndex, Ticket};
use berth_model::command::Decision;
use berth_model::{ContainerId, ContainerVm, EndpointId, Explanation, Rejection};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Maximum number of decisions per plan. Keeps the Raft command small, so that it does not delay
/// other commands.
pub const ITEMS_MAX: usize = 256;

/// A container VM in the planner's queue: the time at which it started waiting and, if it is
/// retried after a refusal, the group of equivalent refused VMs that it represents.
#[derive(Clone, Debug)]
pub(super) struct QueuedVm {
    /// Time at which the container VM started waiting, on the clock passed to `Planner::plan`.
    pub since: u64,
    pub class: Option<Arc<VmClass>>,
}

/// The outcome of a proposed plan.
#[derive(Debug)]
pub enum PlanOutcome<'a> {
    /// The plan was applied, and the fleet includes it. Holds one result per item.
    Applied(&'a [Result<ContainerId, Rejection>]),
    /// The plan was not applied, or its outcome is unknown.
    Lost,
}

/// Plans the placement of waiting container VMs. See the module documentation.
#[derive(Debug, Default)]
pub struct Planner {
    pub(super) share: Share,
    pub(super) index: Option<PlacementIndex>,
    /// True if the placement index still counts the capacity of decisions that are no longer
    /// pending. The next sync of the index releases it.
    stale: bool,
    queue: FairQueue<VmAgeOrder, QueuedVm>,
    pub(super) parked: Parked<Arc<VmClass>, VmAgeOrder, QueuedVm>,
    /// For each refused container VM, the key of its group of equivalent requests in `parked`.
    pub(super) parked_in: BTreeMap<ContainerId, Arc<VmClass>>,
    pub(super) requeue_triggers: RequeueTriggers,
    pub(super) open: BTreeMap<u64, OpenPlan>,
    last_number: u64,
    /// Container VMs in a proposed plan whose outcome is not known yet, with the plan's number.
    /// They get no further decisions until the outcome is reported.
    pub(super) busy: BTreeMap<ContainerId, u64>,
    pub(super) preemptions: Preemptions,
    /// Container VMs whose file server has no host yet or whose disks are being copied, with the time at
    /// which they started waiting.
    dependents: BTreeMap<ContainerId, u64>,
    /// For each container VM, the number of consecutive decisions that the state machine has
    /// rejected.
    pub(super) rejections: BTreeMap<ContainerId, u32>,
    /// Number of a proposed plan whose effects the placement index cannot predict. No further
    /// decision is made until that plan's outcome is known.
    barrier: Option<u64>,
    /// Refusals suggest no change, which is the costly part of an explanation.
    pub(super) is_terse: bool,
}

impl Planner {
    /// Creates a planner for one shard of the waiting container VMs.
    pub fn new(share: Share) -> Self {
        Self { share, ..Self::default() }
    }

    /// Syncs with `fleet` and makes up to `ITEMS_MAX` decisions for its waiting container VMs.
    /// `now` is from any monotonic clock, and is returned in `Plan::since`. If the plan has items,
    /// the caller must report its outcome to [`Planner::settle`].
    pub fn plan(&mut self, fleet: &Arc<Fleet>, now: u64) -> Plan {
        self.follow(fleet, now);
        let mut draft = DraftPlan::new(self.last_number + 1, fleet);
        if self.barrier.is_some() {
            return Plan { planned_at: fleet.index(), ..Plan::default() };
        }
        while draft.items.len() < ITEMS_MAX && !draft.is_barrier {
            let Some((order, waiting)) = self.queue.pop() else { break };
            let fleet = Arc::clone(fleet);
            match fleet.container(order.1) {
                Some(vm) if is_unplaced(vm) && !self.busy.contains_key(&vm.id) => {
                    if draft.has_refused_restart && !fleet.is_recovering(vm.id) {
                        self.push(vm, waiting);
                        break;
                    } else if fleet.awaits_disks(vm.id) {
                        self.dependents.insert(vm.id, waiting.since);
                        self.retry_next_in_class(waiting.class.as_ref());
                    } else if let Some(server) = awaited_server(&fleet, vm) {
                        self.await_server(vm, server, &waiting, &mut draft);
                    } else if !self.decide(vm, waiting, &mut draft) {
                        break;
                    }
                }
                // The container VM was removed or got a decision while it was queued. If it was the
                // retry for a group of equivalent refused VMs, retry the group's next VM instead.
                Some(_) | None => self.retry_next_in_class(waiting.class.as_ref()),
            }
        }
        self.finish(draft)
    }

    /// Number of container VMs that await a decision, excluding refused ones.
    pub fn queued(&self) -> usize {
        self.queue.len()
    }

    /// Whether the planner has followed a fleet.
    pub fn has_index(&self) -> bool {
        self.index.is_some()
    }

    pub fn open_plans(&self) -> usize {
        self.open.len()
    }

    /// Records the outcome of a plan. Returns the number of its decisions that the state machine
    /// rejected as conflicts.
    pub fn settle(
        &mut self,
        number: u64,
        outcome: &PlanOutcome<'_>,
        fleet: &Arc<Fleet>,
        now: u64,
    ) -> u64 {
        let Some(mut open) = self.open.remove(&number) else { return 0 };
        self.barrier.take_if(|barrier| *barrier == number);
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
            let result = match outcome {
                PlanOutcome::Applied(results) => results.get(position),
                PlanOutcome::Lost => None,
            };
            self.busy.remove(&item.container);
            let accepted = matches!(result, Some(Ok(_)));
            let is_refusal = matches!(item.decision, Decision::Nowhere(_));
            match result {
                Some(Err(_)) => {
                    conflicts += 1;
                    if fleet.container(item.container).is_some_and(is_unplaced) {
                        *self.rejections.entry(item.container).or_default() += 1;
                    }
                }
                Some(Ok(_)) if !is_refusal => drop(self.rejections.remove(&item.container)),
                Some(Ok(_)) | None => {}
            }
            if let Some(ticket) = ticket {
                // If the item was applied and still has a ticket (capacity held in the placement
                // index), it is a preemption. Keep the ticket until the victims are gone.
                if accepted {
                    self.preemptions.confirm(item, ticket);
                    continue;
                }
                self.drop_ticket(ticket);
            }
            if !accepted {
                self.requeue_triggers.note_dropped();
                self.unpark(item.container);
            }
            // The container VM may already be waiting for its next decision, such as a host after a
            // datastore.
            if let Some(vm) = fleet.container(item.container) {
                self.consider(vm, since);
            }
        }
        // Applying the plan removed any preempted reservations at once, and no later fleet change
        // may trigger another check. So look now for preemptions whose victims are all gone.
        self.end_preemptions(fleet, now);
        conflicts
    }

    /// Requeues each preempting container VM whose victims are all gone, and releases the capacity
    /// held for it in the placement index.
    fn end_preemptions(&mut self, fleet: &Fleet, now: u64) {
        for (container, ticket) in self.preemptions.follow(fleet) {
            self.drop_ticket(ticket);
            if let Some(vm) = fleet.container(container) {
                self.consider(vm, now);
            }
        }
    }

    /// Creates a planner for `fleet` that reuses an index without pending decisions. It suggests no changes.
    pub(crate) fn with_index(mut index: PlacementIndex, fleet: &Arc<Fleet>) -> Planner {
        let mut planner = Planner { is_terse: true, ..Planner::default() };
        index.sync(fleet);
        planner.begin(index, 0);
        planner
    }

    fn begin(&mut self, index: PlacementIndex, now: u64) {
        let fleet = Arc::clone(index.fleet());
        self.index = Some(index);
        for vm in fleet.unplaced() {
            self.consider(vm, now);
        }
        self.preemptions.find(&fleet);
    }

    /// Updates the placement index and the queue to `fleet`.
    pub fn follow(&mut self, fleet: &Arc<Fleet>, now: u64) {
        let Some(index) = &mut self.index else {
            return self.begin(PlacementIndex::new(Arc::clone(fleet)), now);
        };
        if index.fleet().index() >= fleet.index() {
            self.refresh();
            return;
        }
        let before = Arc::clone(index.fleet());
        // Release the placement index's hold for each proposed decision that the new fleet already
        // includes. Otherwise its capacity would count twice until the plan's outcome arrives.
        for item in self.open.values_mut().flat_map(|open| &mut open.items) {
            if let Some(ticket) = item.ticket.take_if(|_| is_reflected(fleet, &item.item)) {
                index.settle(ticket);
            }
        }
        index.sync(fleet);
        self.stale = false;
        self.requeue_triggers.note(&before, fleet);
        for (id, vm) in fleet.containers_changed(&before) {
            if let Some(older) = before.container(id).filter(|older| has_left(older, vm)) {
                self.requeue_triggers.note_usage_drop(older.endpoint());
            }
            if let Some(vm) = vm.filter(|vm| has_arrived(&before, fleet, vm)) {
                self.requeue_triggers.note_victim(lowest_new_victim(fleet, vm));
            }
            // A refusal that was planned before such a change can still be recorded after it.
            if self.parked_in.contains_key(&id)
                && vm
                    .zip(before.container(id))
                    .is_some_and(|(vm, older)| has_new_request(older, vm))
            {
                self.unpark(id);
            }
            match vm {
                Some(vm) => self.consider(vm, now),
                None => self.forget(id, &before),
            }
        }
        self.end_preemptions(fleet, now);
        for (id, since) in std::mem::take(&mut self.dependents) {
            let Some(vm) = fleet.container(id) else { continue };
            if fleet.awaits_disks(id) {
                self.dependents.insert(id, since);
                continue;
            }
            match awaited_server(fleet, vm) {
                Some(server) if inherited_refusal(vm, server).is_none() => {
                    self.dependents.insert(id, since);
                }
                Some(_) | None => self.consider(vm, since),
            }
        }
        for (order, waiting) in self.parked.take_retries(&self.requeue_triggers) {
            let class = self.parked_in.remove(&order.1);
            if let Some(vm) = fleet.container(order.1) {
                self.push(vm, QueuedVm { class, ..waiting });
            } else {
                self.retry_next_in_class(class.as_ref());
            }
        }
    }

    /// Returns the planner's placement index, synced with `fleet`.
    pub(crate) fn into_index(self, fleet: &Arc<Fleet>) -> PlacementIndex {
        let Some(mut index) = self.index else { return PlacementIndex::new(Arc::clone(fleet)) };
        index.sync(fleet);
        index
    }

    /// Resyncs the placement index if it still counts the capacity of decisions that are no longer
    /// pending.
    pub(super) fn refresh(&mut self) {
        if std::mem::take(&mut self.stale)
            && let Some(index) = &mut self.index
        {
            let fleet = Arc::clone(index.fleet());
            index.sync(&fleet);
        }
    }

    /// Queues a container VM if it is waiting for placement and no decision for it is in flight.
    fn consider(&mut self, vm: &ContainerVm, since: u64) {
        let id = vm.id;
        if !self.share.holds(id) || self.busy.contains_key(&id) || self.preemptions.waits(id) {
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
            // If the replaced queue entry was the retry for a group of equivalent refused VMs,
            // retry the next VM of that group instead.
            self.retry_next_in_class(before.and_then(|before| before.class).as_ref());
        }
    }

    pub(super) fn push(&mut self, vm: &ContainerVm, waiting: QueuedVm) -> Option<QueuedVm> {
        let priority = vm.spec.demand.priority;
        // With turns between endpoints, the retries of other container VMs would decide which one gets the last room.
        let has_lost_host = self.index.as_ref().map(PlacementIndex::fleet).is_some_and(|fleet| {
            let is_lost =
                |it: &ContainerVm| fleet.is_recovering(it.id) || fleet.shut_down_on(it).is_some();
            is_lost(vm) || vm.spec.is_file_server() && fleet.clients_of(vm).any(is_lost)
        });
        let lane = if has_lost_host { EndpointId::SYSTEM } else { vm.endpoint() };
        let level = priority.saturating_mul(2).saturating_add(has_lost_host.into());
        self.queue.push(level, lane, order_of(vm), waiting)
    }

    fn unpark(&mut self, id: ContainerId) {
        let Some(class) = self.parked_in.remove(&id) else { return };
        let created = self.index.as_ref().and_then(|index| index.fleet().container(id));
        if let Some(vm) = created {
            self.parked.remove(&class, &order_of(vm));
        }
    }

    /// Removes a deleted container VM from the planner's queue and other bookkeeping.
    fn forget(&mut self, id: ContainerId, before: &Fleet) {
        self.rejections.remove(&id);
        let Some(class) = self.parked_in.remove(&id) else { return };
        if let Some(vm) = before.container(id) {
            self.parked.remove(&class, &order_of(vm));
        }
    }

    pub(super) fn retry_next_in_class(&mut self, class: Option<&Arc<VmClass>>) {
        let Some(class) = class else { return };
        let Some((order, waiting)) = self.parked.next(class) else { return };
        self.parked_in.remove(&order.1);
        let fleet = self.index.as_ref().map(|index| Arc::clone(index.fleet()));
        match fleet.as_ref().and_then(|fleet| fleet.container(order.1)) {
            Some(vm) => {
                self.push(vm, QueuedVm { class: Some(Arc::clone(class)), ..waiting });
            }
            None => self.retry_next_in_class(Some(class)),
        }
    }

    /// Defers placing a container VM until the file server of its shared volume has a host. If the
    /// file server's placement was refused, the container VM is refused with the same explanation.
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
        self.retry_next_in_class(waiting.class.as_ref());
    }

    fn finish(&mut self, draft: DraftPlan) -> Plan {
        let is_barrier = draft.is_barrier || draft.has_refused_restart;
        let DraftPlan { number, fleet, items, refusals, more, disagreements, .. } = draft;
        let plan = Plan {
            number,
            planned_at: fleet.index(),
            since: items.iter().map(|open| open.since).collect(),
            items: items.iter().map(|open| open.item.clone()).collect(),
            refusals,
            more: more || !self.queue.is_empty(),
            disagreements,
        };
        if !items.is_empty() {
            self.last_number = number;
            self.barrier = is_barrier.then_some(number);
            self.open.insert(number, OpenPlan { items });
        }
        plan
    }

    pub(super) fn drop_ticket(&mut self, ticket: Ticket) {
        if let Some(index) = &mut self.index {
            index.settle(ticket);
            self.stale = true;
        }
    }
}

/// Whether a container VM changed in a way that can give its placement another result.
fn has_new_request(older: &ContainerVm, newer: &ContainerVm) -> bool {
    older.extension.admitted().is_some() != newer.extension.admitted().is_some()
        || older.spec.demand != newer.spec.demand
        || older.labels() != newer.labels()
}

/// Returns the explanation of why the file server `server` could not be placed, unless that
/// explanation is already recorded for the dependent `vm`.
fn inherited_refusal<'a>(vm: &ContainerVm, server: &'a ContainerVm) -> Option<&'a Explanation> {
    recorded_refusal(server).filter(|refusal| recorded_refusal(vm) != Some(refusal))
}
