//! Who takes room in a cluster, as far as restarts look at it.

use crate::fleet::Fleet;
use berth_model::placement::reservation::Victim;
use berth_model::{
    Bytes, ContainerVm, DatastoreId, Demand, EndpointId, Reservation, Resources, VmState,
};
use berth_scheduler_solvers::failover::CpuMemory;
use std::collections::BTreeMap;

/// Identifies a member of a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum MemberKey {
    /// The fleet shows it.
    Placed(Victim),
    /// A decision that is on its way.
    Ticket(u32),
}

/// A member that is placed or about to be placed.
#[derive(Clone, Debug)]
pub struct MemberSpec<'a> {
    pub endpoint: EndpointId,
    pub demand: &'a Demand,
    pub labels: &'a BTreeMap<String, String>,
    /// The first eight bytes of its id: where its search for a host begins.
    pub seed: u64,
    pub charge: Resources,
    /// Where its delta lies, if it has one.
    pub delta: Option<DatastoreId>,
    pub disks: Vec<DatastoreId>,
    /// It only takes room: pinned to its host, or on its way out. See also `is_bound`.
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

    pub fn of_reservation(held: &'a Reservation) -> MemberSpec<'a> {
        MemberSpec {
            endpoint: held.meta.endpoint,
            demand: &held.wish.demand,
            labels: &held.wish.labels,
            seed: seed_of(held.id.as_bytes()),
            charge: held.charge,
            delta: held.place.delta,
            disks: held.place.disks.clone(),
            bound: held.wish.demand.host.is_some(),
        }
    }

    /// Whether no other host could start it again, also because of a volume that none other reaches.
    pub(super) fn is_bound(&self, fleet: &Fleet) -> bool {
        let volumes = self.demand.disks.iter().filter(|disk| disk.size == Bytes::ZERO);
        let is_local = |id| fleet.datastore(id).is_none_or(|datastore| datastore.hosts.len() < 2);
        self.bound || volumes.filter_map(|disk| disk.datastore).any(is_local)
    }

    pub(super) fn room(&self) -> CpuMemory {
        CpuMemory { cpu: self.charge.cpu.0, memory: self.charge.memory.0 }
    }

    /// The datastores that a host must reach to start it again. A delta that no other host reaches
    /// is lost with its host, and a fresh one takes its place.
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
