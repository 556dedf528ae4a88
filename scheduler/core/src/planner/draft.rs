//! Plans under construction, and helper functions for waiting container VMs.

use super::affinity_groups::AffinityGroups;
use crate::fleet::admit::Anchor;
use crate::fleet::{Fleet, detachable_file_disks};
use crate::placement::failover_capacity::{FailoverCapacity, restart_targets};
use crate::placement::{PlacementQuery, Ticket, explain, explain_briefly};
use berth_model::command::{Decision, PlaceItem};
use berth_model::service::{SLOT_LABEL, TASK_ID_LABEL, TASK_NAME_LABEL};
use berth_model::{
    Admission, ClusterId, ContainerId, ContainerVm, DatastoreId, Demand, EndpointId, Explanation,
    HostId, ImageId, Placement, Rejection, Reservation, ReservationId, Victim, VmState,
};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Orders container VMs by age, then by id.
pub(super) type VmAgeOrder = (u64, ContainerId);

/// Key that groups equivalent container VMs: all VMs with the same key get the same placement
/// result while the fleet is unchanged.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct VmClass {
    endpoint: EndpointId,
    image: ImageId,
    /// Datastore of the VM's delta disk, or `None` if none has been chosen yet.
    datastore: Option<DatastoreId>,
    demand: Demand,
    labels: BTreeMap<String, String>,
    reservation: Option<ReservationId>,
    lost_in: Option<ClusterId>,
    is_admitted: bool,
    holds_quota: bool,
    anchor: Anchor,
    has_unused_delta: bool,
}

/// A batch of placement decisions that was proposed to the Raft log, and whose outcome is not known
/// yet.
#[derive(Debug)]
pub(super) struct OpenPlan {
    pub items: Vec<OpenItem>,
}

#[derive(Debug)]
pub(super) struct OpenItem {
    pub item: PlaceItem,
    pub ticket: Option<Ticket>,
    pub since: u64,
}

/// Builds the decision that starts `vm` at `place`.
pub(super) fn start_at(fleet: &Fleet, vm: &ContainerVm, place: &Placement) -> Decision {
    let (host, numa, epoch) = (place.host, place.numa, fleet.incarnation().epoch_after(vm.epoch));
    if numa.is_empty() {
        Decision::Host { host, epoch }
    } else {
        Decision::Bound { host, epoch, numa }
    }
}

/// Whether the decision frees capacity, or changes the VM counts of placement rules or a service's
/// ready replicas, in a way that the placement index cannot predict.
pub(super) fn is_barrier(fleet: &Fleet, vm: &ContainerVm, decision: &Decision) -> bool {
    let reservation = vm.reservation.and_then(|id| fleet.reservation(id));
    let has_other_rules = |reservation: &Reservation| {
        fleet.matched(vm.endpoint(), vm.labels())
            != fleet.matched(vm.endpoint(), &reservation.wish.labels)
    };
    match decision {
        Decision::Datastore(id) => {
            let has_volumes = !vm.spec.demand.disks.is_empty();
            vm.datastore.is_some()
                || reservation.is_some_and(|it| {
                    it.place.delta != Some(*id) || has_volumes || has_other_rules(it)
                })
        }
        Decision::Host { host, .. } | Decision::Bound { host, .. } => {
            // A file server cannot be preempted once it has a client.
            fleet.file_servers_of(vm).any(|it| !fleet.is_needed(it))
                // The clients of a server get their turn before lower priorities take their room.
                || fleet.waiting_client_priority(vm).is_some()
                || reservation.is_some_and(|it| {
                    let has_other_nodes =
                        matches!(decision, Decision::Bound { numa, .. } if *numa != it.place.numa);
                    it.place.host != *host
                        || has_other_nodes
                        || has_other_rules(it)
                        || !fleet.is_takeover(it, &vm.spec.demand)
                })
        }
        Decision::Displace { victims, .. } => victims.iter().any(|victim| match victim {
            Victim::Reservation(_) => true,
            Victim::ContainerVm(id) => fleet.container(*id).is_some_and(|it| fleet.is_ready(it)),
        }),
        // A refusal hands the file disks to file servers, and rules then count them no longer.
        Decision::Nowhere(_) => !detachable_file_disks(vm).is_empty(),
    }
}

/// Whether the fleet already reflects this decision or a later change of the container VM.
pub(super) fn is_reflected(fleet: &Fleet, item: &PlaceItem) -> bool {
    let Some(vm) = fleet.container(item.container) else { return true };
    match &item.decision {
        Decision::Datastore(datastore) => vm.datastore == Some(*datastore),
        Decision::Host { epoch, .. } | Decision::Bound { epoch, .. } => vm.epoch >= *epoch,
        // A preemption never counts as reflected in the fleet, because the placement index must
        // hold its capacity until the victims have stopped.
        Decision::Displace { .. } | Decision::Nowhere(_) => false,
    }
}

/// Whether a container VM released its capacity between two fleet states. Includes a run that both
/// started and ended in between.
pub(super) fn has_left(older: &ContainerVm, newer: Option<&ContainerVm>) -> bool {
    newer.is_none_or(|newer| {
        let ran = older.state.charged().is_some() || newer.epoch != older.epoch;
        ran && newer.state.charged().is_none()
    })
}

/// Whether a container VM was newly placed on a host whose cluster allows preemption, or is a task
/// that has become ready, so that its service can spare a task in any cluster.
pub(super) fn has_arrived(older: &Fleet, newer: &Fleet, vm: &ContainerVm) -> bool {
    let host_of = |vm: &ContainerVm| vm.state.charged().map(|(host, _)| host);
    let cluster = host_of(vm).and_then(|id| newer.cluster(newer.host(id)?.cluster));
    let before = older.container(vm.id);
    cluster.is_some_and(|it| it.policy.preemption) && before.and_then(host_of) != host_of(vm)
        || vm.is_serving() && !before.is_some_and(ContainerVm::is_serving)
}

/// Returns the lowest priority that may be preempted because the container VM has arrived. A request that
/// admission control has refused may now lack capacity on the VM's host, and then preempt any VM there.
pub(super) fn lowest_new_victim(fleet: &Fleet, vm: &ContainerVm) -> i16 {
    let host = vm.state.charged().and_then(|(id, _)| fleet.host(id)).filter(|host| {
        let policy = fleet.cluster(host.cluster).map(|it| &it.policy);
        policy.is_some_and(|it| it.preemption && it.admission != Admission::Off)
    });
    let others = host.into_iter().flat_map(|host| {
        let reserved = fleet.reservations_on(host.id).map(|it| &it.wish.demand);
        fleet.placed_on(host.id).map(|it| &it.spec.demand).chain(reserved)
    });
    others.map(|it| it.priority).fold(vm.spec.demand.priority, i16::min)
}

/// A batch of placement decisions that the planner is still building.
pub(super) struct DraftPlan {
    pub number: u64,
    pub fleet: Arc<Fleet>,
    pub items: Vec<OpenItem>,
    pub refusals: Vec<Explanation>,
    pub more: bool,
    /// See [`super::Plan::disagreements`].
    pub disagreements: Vec<(ContainerId, Rejection)>,
    /// True if the plan's last decision frees capacity in a way that the placement index cannot
    /// predict. No further decision may be made until the plan's outcome is known.
    pub is_barrier: bool,
    /// A refused restart lets the next VM of the restart queue start. Until the plan's outcome is known,
    /// only other restarts are decided, so that nothing else takes the room of that VM.
    pub has_refused_restart: bool,
    /// For each cluster, the host on which its restart plan restarts each container VM. Computed
    /// when the first failover from that cluster is decided.
    restart_targets: BTreeMap<ClusterId, BTreeMap<ContainerId, HostId>>,
    pub explained: BTreeMap<Arc<VmClass>, Explanation>,
    /// The waiting container VMs, by affinity group. Computed when the first member of any group is
    /// placed.
    pub affinity_groups: Option<AffinityGroups>,
    /// Copy of the fleet with all proposed, uncommitted plans applied. Built on demand, to explain
    /// a refusal or to place an affinity group.
    ahead: Option<Fleet>,
    /// The result of [`Fleet::with_kept_places`] on `ahead`, and the priority for which it was built.
    kept: Option<(i16, Option<Arc<Fleet>>)>,
}

impl DraftPlan {
    pub fn new(number: u64, fleet: &Arc<Fleet>) -> Self {
        Self {
            number,
            fleet: Arc::clone(fleet),
            items: Vec::new(),
            refusals: Vec::new(),
            more: false,
            disagreements: Vec::new(),
            is_barrier: false,
            has_refused_restart: false,
            restart_targets: BTreeMap::new(),
            explained: BTreeMap::new(),
            affinity_groups: None,
            ahead: None,
            kept: None,
        }
    }

    pub fn displaces_on(&self, host: HostId) -> bool {
        self.items.iter().any(|open| {
            matches!(&open.item.decision, Decision::Displace { host: on, .. } if *on == host)
        })
    }

    pub fn has_preemption(&self, open: &BTreeMap<u64, OpenPlan>) -> bool {
        let mut all = open.values().flat_map(|open| &open.items).chain(&self.items);
        all.any(|open| matches!(open.item.decision, Decision::Displace { .. }))
    }

    /// Applies a new placement decision to `ahead`, the copy of the fleet that includes uncommitted
    /// decisions, if that copy has been built.
    pub fn note(&mut self, item: &PlaceItem) {
        if let Some(ahead) = &mut self.ahead {
            // A rejected item allocates nothing in this copy of the fleet, just as in the real
            // fleet.
            let _ = ahead.place_at(ahead.index(), item.clone());
        }
        if self.fleet.is_recovering(item.container) {
            self.kept = None;
        } else if let Some(kept) = self.kept.as_mut().and_then(|it| it.1.as_mut()) {
            let index = kept.index();
            let _ = Arc::make_mut(kept).place_at(index, item.clone());
        }
    }

    /// Returns the fleet in which lost VMs keep their places against `vm`, if any of them do.
    fn kept(&mut self, open: &BTreeMap<u64, OpenPlan>, vm: &ContainerVm) -> Option<Arc<Fleet>> {
        let (fleet, priority) = (&self.fleet, vm.spec.demand.priority);
        let has_place = fleet.is_recovering(vm.id)
            || vm.reservation.is_some_and(|id| fleet.reservation(id).is_some());
        if has_place
            || fleet.recovering_count() == 0
            || !fleet
                .matched(vm.endpoint(), vm.labels())
                .required
                .iter()
                .any(|it| it.limits_sharing())
        {
            return None;
        }
        if self.kept.as_ref().is_none_or(|it| it.0 != priority) {
            self.kept = Some((priority, self.ahead(open).with_kept_places(priority).map(Arc::new)));
        }
        self.kept.as_ref()?.1.clone()
    }

    /// Returns a filter that refuses the hosts on which `vm` would take the place of a lost VM.
    pub fn spares_kept_places<'a>(
        &mut self,
        open: &BTreeMap<u64, OpenPlan>,
        vm: &'a ContainerVm,
    ) -> impl Fn(HostId) -> bool + use<'a> {
        let kept = self.kept(open, vm).map(|it| (it.matched(vm.endpoint(), vm.labels()), it));
        move |host| {
            let Some((matched, fleet)) = &kept else { return true };
            let query = PlacementQuery::of_container(fleet, vm);
            fleet.is_within_limits(host, &query.admission_request(matched))
        }
    }

    pub fn explain(
        &mut self,
        open: &BTreeMap<u64, OpenPlan>,
        vm: &ContainerVm,
        is_terse: bool,
    ) -> Explanation {
        let kept = self.kept(open, vm);
        let ahead = kept.as_deref().unwrap_or_else(|| self.ahead(open));
        let query = PlacementQuery::of_container(ahead, vm);
        if is_terse {
            explain_briefly(ahead, &query)
        } else {
            explain(ahead, &query, Explanation::HOSTS_MAX)
        }
    }

    /// The target host that the cluster's restart plan assigns to a container VM that is failing
    /// over.
    pub fn restart_target(
        &mut self,
        open: &BTreeMap<u64, OpenPlan>,
        vm: &ContainerVm,
    ) -> Option<HostId> {
        let fleet = Arc::clone(&self.fleet);
        let cluster = fleet.lost_in(vm.id).or_else(|| Some(fleet.shut_down_on(vm)?.cluster));
        let cluster = fleet.cluster(cluster?)?;
        if !FailoverCapacity::is_needed_for(&cluster.policy.admission) {
            return None;
        }
        if !self.restart_targets.contains_key(&cluster.id) {
            let targets = restart_targets(self.ahead(open), cluster);
            self.restart_targets.insert(cluster.id, targets);
        }
        self.restart_targets.get(&cluster.id)?.get(&vm.id).copied()
    }

    /// Checks whether the state machine would accept the decision after all earlier decisions.
    pub fn verify(
        &mut self,
        open: &BTreeMap<u64, OpenPlan>,
        container: ContainerId,
        decision: Decision,
    ) -> Result<(), Rejection> {
        let mut ahead = self.ahead(open).clone();
        ahead.place_at(ahead.index(), PlaceItem { container, decision }).map(drop)
    }

    pub fn ahead(&mut self, open: &BTreeMap<u64, OpenPlan>) -> &Fleet {
        self.ahead.get_or_insert_with(|| {
            let mut ahead = Fleet::clone(&self.fleet);
            let before = open.values().flat_map(|open| &open.items).chain(&self.items);
            for open in before {
                let _ = ahead.place_at(ahead.index(), open.item.clone());
            }
            ahead
        })
    }
}

pub(super) fn order_of(vm: &ContainerVm) -> VmAgeOrder {
    (vm.meta.created, vm.id)
}

pub(super) fn is_unplaced(vm: &ContainerVm) -> bool {
    matches!(vm.state, VmState::Pending { .. } | VmState::Waiting { .. })
}

pub(super) fn recorded_refusal(vm: &ContainerVm) -> Option<&Explanation> {
    match &vm.state {
        VmState::Pending { refused } | VmState::Waiting { refused, .. } => refused.as_ref(),
        VmState::Created
        | VmState::Starting { .. }
        | VmState::Running { .. }
        | VmState::Exited { .. }
        | VmState::Removing { .. } => None,
    }
}

pub(super) fn class_of(fleet: &Fleet, vm: &ContainerVm) -> VmClass {
    VmClass {
        endpoint: vm.endpoint(),
        image: vm.spec.image,
        datastore: vm.datastore,
        demand: vm.spec.demand.clone(),
        labels: class_labels(fleet, vm),
        reservation: vm.reservation,
        lost_in: fleet.lost_in(vm.id),
        is_admitted: fleet.is_admitted(vm),
        holds_quota: vm.extension.quota_claim().is_some(),
        anchor: fleet.anchor_of(vm),
        has_unused_delta: fleet.has_unused_delta(vm),
    }
}

/// Omits the labels that distinguish the tasks of one service, unless a rule reads them.
fn class_labels(fleet: &Fleet, vm: &ContainerVm) -> BTreeMap<String, String> {
    if vm.task().is_some() {
        let mut shared = vm.labels().clone();
        shared.retain(|name, _| {
            ![TASK_ID_LABEL, TASK_NAME_LABEL, SLOT_LABEL].contains(&name.as_str())
        });
        if fleet.matched(vm.endpoint(), &shared) == fleet.matched(vm.endpoint(), vm.labels()) {
            return shared;
        }
    }
    vm.labels().clone()
}

/// Returns a file server that `vm` uses and that has no host yet. `vm` is placed only after that
/// server.
pub(super) fn awaited_server<'a>(fleet: &'a Fleet, vm: &ContainerVm) -> Option<&'a ContainerVm> {
    if !matches!(vm.state, VmState::Waiting { .. }) {
        return None;
    }
    fleet.file_servers_of(vm).find(|server| is_unplaced(server))
}
