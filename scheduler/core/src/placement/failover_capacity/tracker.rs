//! Tracks one cluster's hosts and members for the restart planner, which identifies them by dense
//! numbers. `numbering` assigns the numbers, and `admission` has the checks.

mod admission;
mod bundles;
mod numbering;

use super::MemberSlots;
use super::subject::{MemberKey, MemberSpec};
use crate::fleet::Fleet;
use crate::fleet::rules::GroupKey;
use crate::placement::score::host_order;
use berth_model::cluster::{Admission, Cluster};
use berth_model::placement::reservation::Victim;
use berth_model::{Host, HostId, HostState, Reservation, ReservationId, Scope};
use berth_scheduler_solvers::failover::{
    CpuMemory, Dedicated, Failover, Handle, Host as Seen, Slot, SlotPolicy, SlotSize, Stranded,
    Tolerance,
};
use numbering::RestartClass;
use std::collections::{BTreeMap, BTreeSet};

/// The admission control state for the cluster's policy.
#[derive(Debug)]
enum AdmissionModel {
    Failures(Box<Failover>),
    Dedicated(Box<Dedicated>),
    Slots(SlotPolicy),
}

impl AdmissionModel {
    fn planner(&mut self) -> Option<&mut Failover> {
        match self {
            AdmissionModel::Failures(failover) => Some(failover),
            AdmissionModel::Dedicated(dedicated) => Some(dedicated.failover()),
            AdmissionModel::Slots(_) => None,
        }
    }
}

/// The failover capacity of one cluster.
#[derive(Debug)]
pub(super) struct ClusterTracker {
    model: AdmissionModel,
    /// The level of the fault domains whose loss is tolerated.
    failure_domain: Option<String>,
    hosts: Vec<HostId>,
    slots: BTreeMap<HostId, Slot>,
    members: BTreeMap<MemberKey, TrackedMember>,
    on_host: BTreeMap<HostId, BTreeSet<MemberKey>>,
    /// Capacity used on each host by container VMs and reservations that cannot restart on another
    /// host.
    bound: BTreeMap<HostId, CpuMemory>,
    classes: BTreeMap<RestartClass, u32>,
    scopes: BTreeMap<Scope, u32>,
    groups: BTreeMap<(GroupKey, u32), u32>,
    /// The restart planner's group for each countable resource.
    resources: BTreeMap<String, u32>,
    /// The countable resources of the members that cannot restart on another host.
    bound_resources: BTreeMap<MemberKey, BTreeMap<String, u64>>,
    bundles: bundles::Bundles,
    free: Vec<Handle>,
    next: Handle,
    /// The members that were stranded before the checks were deferred.
    before_deferral: Option<Stranded>,
}

/// A container VM, reservation or proposed placement that counts against the cluster's failover
/// capacity.
#[derive(Clone, Copy, Debug)]
enum TrackedMember {
    Movable(MemberSlots, CpuMemory),
    Bound(HostId, CpuMemory),
}

impl ClusterTracker {
    pub fn new(fleet: &Fleet, cluster: &Cluster) -> ClusterTracker {
        Self::with(fleet, cluster, &cluster.policy.admission)
    }

    /// Builds a tracker that can produce a restart plan under any admission policy.
    pub fn planning(fleet: &Fleet, cluster: &Cluster) -> ClusterTracker {
        let admission = match &cluster.policy.admission {
            kept @ Admission::FailoverHosts { .. } => kept.clone(),
            Admission::Off
            | Admission::DomainFailure { .. }
            | Admission::HostFailures { .. }
            | Admission::Percentage { .. }
            | Admission::Slots { .. } => Admission::HostFailures { count: 1 },
        };
        Self::with(fleet, cluster, &admission)
    }

    fn with(fleet: &Fleet, cluster: &Cluster, admission: &Admission) -> ClusterTracker {
        let mut here: Vec<&Host> = fleet.hosts_of(cluster.id).collect();
        here.sort_by(|a, b| host_order(a).cmp(&host_order(b)));
        let planner_hosts: Vec<Seen> =
            here.iter().map(|host| failover_host(fleet, host, CpuMemory::default())).collect();
        let slots: BTreeMap<HostId, Slot> =
            here.iter().zip(0..).map(|(host, slot)| (host.id, slot)).collect();
        let kept = match admission {
            Admission::FailoverHosts { hosts } => {
                let kept = hosts.iter().filter_map(|id| slots.get(id).copied()).collect();
                AdmissionModel::Dedicated(Box::new(Dedicated::new(&planner_hosts, kept)))
            }
            Admission::Slots { cpu, memory, failures } => {
                let size = SlotSize::Fixed(CpuMemory { cpu: cpu.0, memory: memory.0 });
                AdmissionModel::Slots(SlotPolicy::new(size, u32::from(*failures)))
            }
            Admission::DomainFailure { level } => {
                let domains = super::domains_of(fleet, cluster.id, level).into_iter();
                let domains = domains.map(|hosts| hosts.iter().map(|id| slots[id]).collect());
                AdmissionModel::Failures(Box::new(Failover::with_domains(&planner_hosts, domains)))
            }
            Admission::HostFailures { count: 2 } => {
                AdmissionModel::Failures(Box::new(Failover::new(&planner_hosts, Tolerance::Two)))
            }
            Admission::Off | Admission::Percentage { .. } | Admission::HostFailures { .. } => {
                AdmissionModel::Failures(Box::new(Failover::new(&planner_hosts, Tolerance::One)))
            }
        };
        let mut tracker = ClusterTracker {
            model: kept,
            failure_domain: admission.failure_domain().map(str::to_owned),
            hosts: here.iter().map(|host| host.id).collect(),
            slots,
            members: BTreeMap::new(),
            on_host: BTreeMap::new(),
            bound: BTreeMap::new(),
            classes: BTreeMap::new(),
            scopes: BTreeMap::new(),
            groups: BTreeMap::new(),
            resources: BTreeMap::new(),
            bound_resources: BTreeMap::new(),
            bundles: bundles::Bundles::default(),
            free: Vec::new(),
            next: 0,
            before_deferral: None,
        };
        for host in &here {
            tracker.follow(fleet, host);
        }
        let mut held: Vec<_> =
            here.iter().flat_map(|host| fleet.reservations_on(host.id)).collect();
        held.sort_unstable_by_key(|reservation| reservation.id);
        for reservation in held {
            tracker.follow_reservation(fleet, reservation.id, Some(reservation));
        }
        tracker
    }

    /// Updates a reservation, which may have changed hosts. `None` means that it was removed.
    pub fn follow_reservation(
        &mut self,
        fleet: &Fleet,
        id: ReservationId,
        reservation: Option<&Reservation>,
    ) {
        let key = MemberKey::Placed(Victim::Reservation(id));
        let now = reservation
            .map(|reservation| (reservation.place.host, MemberSpec::of_reservation(reservation)));
        if now.as_ref().is_some_and(|(host, now)| self.is_current(fleet, key, *host, now)) {
            return;
        }
        let bound = match self.members.get(&key) {
            Some(TrackedMember::Bound(host, _)) => Some(*host),
            Some(TrackedMember::Movable(..)) | None => None,
        };
        self.leave(key);
        if let Some(host) = bound.and_then(|host| fleet.host(host)) {
            self.set_host(fleet, host);
        }
        if let Some((host, newcomer)) = now
            && let Some(host) = fleet.host(host)
        {
            self.take(fleet, host, key, &newcomer);
        }
    }

    /// Reloads a host and its container VMs from `fleet`. The tracked reservations and proposed,
    /// uncommitted placements on the host are left unchanged.
    pub fn follow(&mut self, fleet: &Fleet, host: &Host) {
        let mut here: BTreeMap<MemberKey, MemberSpec<'_>> = BTreeMap::new();
        for vm in fleet.placed_on(host.id) {
            if let Some(newcomer) = MemberSpec::of_container(vm) {
                here.insert(MemberKey::Placed(Victim::ContainerVm(vm.id)), newcomer);
            }
        }
        let known = self.on_host.get(&host.id).cloned().unwrap_or_default();
        for key in known {
            let stays = match key {
                MemberKey::Ticket(_) | MemberKey::Placed(Victim::Reservation(_)) => true,
                MemberKey::Placed(Victim::ContainerVm(_)) => {
                    here.get(&key).is_some_and(|now| self.is_current(fleet, key, host.id, now))
                }
            };
            if !stays {
                self.leave(key);
            }
        }
        for (key, newcomer) in here {
            // A migrated VM may still be tracked on its source.
            if !self.on_host.get(&host.id).is_some_and(|keys| keys.contains(&key)) {
                self.leave(key);
                self.take(fleet, host, key, &newcomer);
            }
        }
        self.set_host(fleet, host);
    }

    /// Whether the host and requirements that the tracker has stored for a container VM still match
    /// the VM's current host and spec.
    fn is_current(
        &self,
        fleet: &Fleet,
        key: MemberKey,
        host: HostId,
        now: &MemberSpec<'_>,
    ) -> bool {
        let bound = now.is_bound(fleet);
        match self.members.get(&key) {
            Some(TrackedMember::Movable(movable, room)) => {
                !bound && *room == now.room() && self.hosts[movable.slot as usize] == host
            }
            Some(TrackedMember::Bound(at, room)) => bound && *room == now.room() && *at == host,
            None => false,
        }
    }

    fn set_host(&mut self, fleet: &Fleet, host: &Host) {
        let Some(slot) = self.slots.get(&host.id).copied() else { return };
        let bound = self.bound.get(&host.id).copied().unwrap_or_default();
        let planner_host = failover_host(fleet, host, bound);
        self.set_supplies(host, slot);
        match &mut self.model {
            AdmissionModel::Failures(failover) => {
                if failover.cluster().host(slot) != planner_host {
                    failover.set_host(slot, planner_host);
                }
            }
            AdmissionModel::Dedicated(dedicated) => dedicated.set_host(slot, planner_host),
            AdmissionModel::Slots(policy) => {
                policy.set_host(slot, planner_host.receives.then_some(planner_host.limit))
            }
        }
    }

    pub fn take(&mut self, fleet: &Fleet, host: &Host, key: MemberKey, newcomer: &MemberSpec<'_>) {
        let Some(slot) = self.slots.get(&host.id).copied() else { return };
        let room = newcomer.room();
        self.on_host.entry(host.id).or_default().insert(key);
        let member = if newcomer.is_bound(fleet) {
            let bound = self.bound.entry(host.id).or_default();
            *bound = bound.plus(room);
            if !newcomer.demand.resources.is_empty() {
                self.bound_resources.insert(key, newcomer.demand.resources.clone());
            }
            self.set_host(fleet, host);
            TrackedMember::Bound(host.id, room)
        } else {
            let (vm, together) = self.vm(fleet, newcomer);
            let handle = self.bundles.find(slot, together.as_ref()).or_else(|| self.free.pop());
            let handle = handle.unwrap_or_else(|| {
                self.next += 1;
                self.next - 1
            });
            if let Some(group) = together {
                self.join_bundle(MemberSlots { handle, slot }, group, key, vm);
            } else if let AdmissionModel::Slots(policy) = &mut self.model {
                policy.place(room);
            } else if let Some(planner) = self.model.planner() {
                planner.place(handle, vm, slot);
            }
            TrackedMember::Movable(MemberSlots { handle, slot }, room)
        };
        self.members.insert(key, member);
    }

    /// Removes a container VM, reservation or proposed placement from the failover capacity
    /// tracking. If it could not restart on another host, the restart planner sees the freed
    /// capacity only after its host is next reloaded.
    pub fn leave(&mut self, key: MemberKey) {
        let Some(member) = self.members.remove(&key) else { return };
        let host = match member {
            TrackedMember::Bound(host, room) => {
                self.bound_resources.remove(&key);
                if let Some(bound) = self.bound.get_mut(&host) {
                    *bound = bound.less(room);
                }
                host
            }
            TrackedMember::Movable(MemberSlots { handle, slot }, room) => {
                match &mut self.model {
                    AdmissionModel::Failures(failover) => drop(failover.remove(handle)),
                    AdmissionModel::Dedicated(dedicated) => {
                        drop(dedicated.failover().remove(handle))
                    }
                    AdmissionModel::Slots(policy) => policy.remove(room),
                }
                if !self.leave_bundle(MemberSlots { handle, slot }, key) {
                    self.free.push(handle);
                }
                self.hosts[slot as usize]
            }
        };
        if let Some(keys) = self.on_host.get_mut(&host) {
            keys.remove(&key);
        }
    }

    /// Plans where the VMs and reservations on the hosts `lost` would restart if those hosts
    /// failed, as `(VM or reservation, source host, target host)`.
    pub fn restart_plan(&mut self, lost: &[HostId]) -> Vec<(MemberKey, HostId, Option<HostId>)> {
        let slots: Vec<Slot> = lost.iter().filter_map(|id| self.slots.get(id).copied()).collect();
        let plan = self.model.planner().map(|it| it.restart_plan(&slots)).unwrap_or_default();
        let mut by_handle: BTreeMap<Handle, Vec<(MemberKey, HostId)>> = BTreeMap::new();
        for host in lost.iter().collect::<BTreeSet<_>>() {
            for key in self.on_host.get(host).into_iter().flatten() {
                if let Some(TrackedMember::Movable(movable, _)) = self.members.get(key) {
                    by_handle.entry(movable.handle).or_default().push((*key, *host));
                }
            }
        }
        let steps = plan.into_iter().flat_map(|(handle, target)| {
            let to = target.map(|slot| self.hosts[slot as usize]);
            by_handle.remove(&handle).into_iter().flatten().map(move |(key, from)| (key, from, to))
        });
        steps.collect()
    }
}

/// The restart planner's view of a host. `bound`, the capacity used by placements that cannot move,
/// is subtracted from the host's limit.
fn failover_host(fleet: &Fleet, host: &Host, bound: CpuMemory) -> Seen {
    let limit = fleet.limit_of_host(host);
    let connected = match host.state {
        HostState::Connected { .. } => true,
        HostState::Silent { .. } => false,
    };
    Seen {
        limit: CpuMemory { cpu: limit.cpu.0, memory: limit.memory.0 }.less(bound),
        receives: connected && !host.maintenance,
        counted: connected,
        standby: false,
    }
}
