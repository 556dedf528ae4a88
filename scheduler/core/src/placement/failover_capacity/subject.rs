//! Cluster members as the restart planner sees them: container VMs, reservations and pending
//! decisions.

use crate::fleet::Fleet;
use berth_model::placement::reservation::Victim;
use berth_model::{
    Bytes, ContainerVm, DatastoreId, Demand, EndpointId, Reservation, Resources, VmState,
};
use berth_scheduler_solvers::failover::CpuMemory;
use std::collections::BTreeMap;

/// Identifies a container VM, reservation or pending decision in a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum MemberKey {
    /// A container VM or reservation in the fleet.
    Placed(Victim),
    /// A proposed placement that is not committed to the fleet yet, identified by its number in the
    /// placement index.
    Ticket(u32),
}

/// A container VM or reservation that is placed or about to be placed.
#[derive(Clone, Debug)]
pub struct MemberSpec<'a> {
    pub endpoint: EndpointId,
    pub demand: &'a Demand,
    pub labels: &'a BTreeMap<String, String>,
    /// First eight bytes of the VM's or reservation's id. Selects the host at which the search for
    /// its failover target starts.
    pub seed: u64,
    pub charge: Resources,
    /// Datastore of the delta disk, if any.
    pub delta: Option<DatastoreId>,
    pub disks: Vec<DatastoreId>,
    /// Whether the VM or reservation uses capacity but never fails over, because it is pinned to
    /// its host, preempted or being removed. See also `is_bound`.
    pub bound: bool,
}

impl<'a> MemberSpec<'a> {
    pub fn of_container(vm: &'a ContainerVm) -> Option<MemberSpec<'a>> {
        vm.state.charged().map(|(_, charge)| MemberSpec::with_charge(vm, charge))
    }

    pub(super) fn with_charge(vm: &'a ContainerVm, charge: Resources) -> MemberSpec<'a> {
        MemberSpec {
            endpoint: vm.endpoint(),
            demand: &vm.spec.demand,
            labels: vm.labels(),
            seed: seed_of(vm.id.as_bytes()),
            charge,
            delta: vm.datastore,
            disks: vm.spec.demand.disks.iter().filter_map(|disk| disk.datastore).collect(),
            bound: vm.spec.demand.host.is_some()
                || vm.displaced
                || matches!(vm.state, VmState::Removing { .. }),
        }
    }

    pub fn of_reservation(reservation: &'a Reservation) -> MemberSpec<'a> {
        MemberSpec {
            endpoint: reservation.meta.endpoint,
            demand: &reservation.wish.demand,
            labels: &reservation.wish.labels,
            seed: seed_of(reservation.id.as_bytes()),
            charge: reservation.charge,
            delta: reservation.place.delta,
            disks: reservation.place.disks.clone(),
            bound: reservation.wish.demand.host.is_some(),
        }
    }

    /// Whether the VM or reservation cannot restart on any other host, either because `bound` is
    /// set or because it has a host-local volume.
    pub(super) fn is_bound(&self, fleet: &Fleet) -> bool {
        let volumes = self.demand.disks.iter().filter(|disk| disk.size == Bytes::ZERO);
        let is_local = |id| fleet.datastore(id).is_none_or(|datastore| datastore.hosts.len() < 2);
        self.bound || volumes.filter_map(|disk| disk.datastore).any(is_local)
    }

    pub(super) fn room(&self) -> CpuMemory {
        CpuMemory { cpu: self.charge.cpu.0, memory: self.charge.memory.0 }
    }

    /// Datastores that a host must reach to restart this VM after a failover. Excludes the
    /// datastore of a host-local delta disk, which is lost with its host and recreated empty.
    pub(super) fn stores(&self, fleet: &Fleet) -> Vec<DatastoreId> {
        let shared = |id: &DatastoreId| {
            fleet.datastore(*id).is_some_and(|datastore| datastore.hosts.len() > 1)
        };
        let mut stores: Vec<DatastoreId> = self.delta.into_iter().filter(shared).collect();
        stores.extend(&self.disks);
        stores.sort_unstable();
        stores.dedup();
        stores
    }
}

/// The first eight bytes of an id.
pub fn seed_of(id: &[u8]) -> u64 {
    id.iter().take(8).fold(0, |seed, byte| seed << 8 | u64::from(*byte))
}
