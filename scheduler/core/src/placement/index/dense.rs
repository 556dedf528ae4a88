//! The fields of hosts, datastores and clusters that affect placement, in rows.
//!
//! Guarantees: a row is the host's state in the fleet plus the allocations of pending decisions
//! (tickets) on the host.
//!
//! Does not: record changes; `PlacementIndex` writes the journals.

use super::capabilities::Capabilities;
use super::layout::{LeafLayout, NONE};
use super::tickets::{TicketAllocation, Tickets};
use crate::fleet::{Fleet, HostBound, HostLoad};
use crate::placement::Guides;
use crate::placement::score::{DatastoreScore, HostFill, StrategyRank};
use berth_model::cluster::{Admission, ClusterPolicy, Strategy};
use berth_model::{
    Bytes, Cluster, ClusterId, Datastore, DatastoreId, Host, HostAllocations, HostFacts, NumaNodes,
    Permille, Resources,
};
use berth_scheduler_solvers::packing::Guide;
use std::sync::Arc;

/// The host fields that nearly every decision reads, in one cache line.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[repr(align(64))]
pub struct HotRow {
    pub limit: Resources,
    pub charged: Resources,
    /// Memory overhead of one hypervisor process on this host.
    pub overhead: Bytes,
    /// Sum of the memory reservations on this host.
    pub reserved: Bytes,
    pub placed: u32,
    /// Index of the host's cluster in `Dense::policies`.
    pub cluster: u32,
    /// If the host reaches exactly one datastore and does not report it as slow, that datastore's
    /// index in `Dense::stores`. Otherwise `NONE`.
    pub only_store: u32,
    /// Whether the host currently accepts placements.
    pub open: bool,
    /// Whether the host supports resource shares (relative weights of container VMs).
    pub shares: bool,
    /// Whether countable resources or NUMA nodes of the host are allocated, in the fleet or by
    /// proposed, uncommitted placements.
    pub has_devices: bool,
}

/// The host fields that few decisions read.
#[derive(Clone, Debug)]
pub struct ColdRow {
    pub facts: Arc<HostFacts>,
    pub capabilities: Capabilities,
    /// The indexes in `Dense::stores` of the datastores that the host reaches.
    pub stores: Box<[u32]>,
    /// The subset of `stores` that is too slow for the host to create new disks on.
    pub slow: Box<[u32]>,
    pub held: HostAllocations,
    /// Limit on the sum of memory reservations.
    pub reservable: Bytes,
    /// Allocation limit of each NUMA node.
    pub numa: Box<[Resources]>,
    /// The proposed, uncommitted placements that allocate countable resources or NUMA nodes on this
    /// host, by their numbers in `Tickets`.
    pub tickets: Vec<u32>,
}

/// The resources that proposed, uncommitted placements hold on one host.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct PendingLoad {
    charge: Resources,
    reserved: Bytes,
    count: u32,
}

/// The datastore fields that decisions read.
#[derive(Clone, Debug)]
pub struct DatastoreRow {
    pub id: DatastoreId,
    pub limit: Bytes,
    /// Space allocated on the datastore, including the disks of proposed, uncommitted placements.
    pub charged: Bytes,
    /// Log index at which the datastore's name, labels or size last changed.
    modified: u64,
    /// Space that the disks of proposed, uncommitted placements hold on the datastore.
    pending: Bytes,
    /// Leaf indexes of the hosts that reach the datastore.
    pub leaves: Box<[u32]>,
    pub shared: bool,
}

impl DatastoreRow {
    pub fn free(&self) -> Bytes {
        self.limit.saturating_sub(self.charged)
    }

    /// The fields that determine whether the datastore accepts a disk. Used to detect changes.
    pub fn capacity_state(&self) -> (Bytes, Bytes, u64) {
        (self.limit, self.charged, self.modified)
    }
}

/// The cluster policy fields that decisions read.
#[derive(Clone, Debug)]
pub struct PolicyRow {
    pub id: ClusterId,
    pub name: String,
    pub rank: StrategyRank,
    pub guide: Guide,
    pub admission: Admission,
    /// Resources that proposed, uncommitted placements hold on the cluster's hosts.
    pub pending: Resources,
}

#[derive(Clone, Debug, Default)]
pub struct Dense {
    pub layout: LeafLayout,
    /// Each host's frequently read fields, indexed by its leaf in the score tree.
    pub rows: Vec<HotRow>,
    /// Each host's load from proposed, uncommitted placements, indexed by the host's leaf in the
    /// score tree.
    pending: Vec<PendingLoad>,
    /// Each host's rarely read fields, indexed by its leaf in the score tree. `None` for padding
    /// leaves.
    pub cold: Vec<Option<ColdRow>>,
    pub stores: Vec<DatastoreRow>,
    /// The placement policy of each cluster, indexed by the cluster's number in the placement
    /// index.
    pub policies: Vec<PolicyRow>,
    /// The clusters from which `policies` was built.
    clusters: Vec<Cluster>,
}

impl Dense {
    pub fn of(fleet: &Fleet, guides: &Guides) -> Dense {
        let layout = LeafLayout::of(fleet);
        let leaves = layout.hosts.len();
        let mut dense = Dense {
            rows: vec![HotRow { cluster: NONE, ..HotRow::default() }; leaves],
            pending: vec![PendingLoad::default(); leaves],
            cold: vec![None; leaves],
            layout,
            ..Dense::default()
        };
        dense.read_policies(fleet, guides);
        for leaf in 0..leaves {
            let host = dense.layout.hosts[leaf].and_then(|id| fleet.host(id));
            if let Some(host) = host {
                dense.cold[leaf] = Some(dense.cold_of(fleet, host));
                dense.rows[leaf] = dense.row_of(fleet, host, leaf);
            }
        }
        dense.stores = fleet.datastores().map(|store| dense.store_of(fleet, store)).collect();
        dense
    }

    /// Copies the learned bin-packing cost model into the policy rows.
    pub fn read_guides(&mut self, guides: &Guides) {
        for policy in &mut self.policies {
            policy.guide = guides.of(policy.id).clone();
        }
    }

    fn read_policies(&mut self, fleet: &Fleet, guides: &Guides) {
        let ids = self.layout.clusters.buckets.iter().map(|bucket| ClusterId::from_bytes(bucket.0));
        let clusters = ids.map(|id| policy_of(guides, id, fleet.cluster(id)));
        self.policies = clusters.collect();
        self.clusters = fleet.clusters().cloned().collect();
    }

    /// Whether the fleet's clusters and policies are unchanged since they were loaded.
    pub fn has_policies_of(&self, fleet: &Fleet) -> bool {
        self.clusters.iter().eq(fleet.clusters())
    }

    /// Reloads from the fleet all fields of a host that keeps its leaf in the score tree. The
    /// caller must then add the allocations of uncommitted placements with `read_load` and
    /// `read_devices`.
    pub fn read_whole_host(&mut self, fleet: &Fleet, host: &Host, leaf: usize) {
        let tickets = self.cold[leaf].take().map_or_else(Vec::new, |cold| cold.tickets);
        self.cold[leaf] = Some(ColdRow { tickets, ..self.cold_of(fleet, host) });
        self.rows[leaf] = self.row_of(fleet, host, leaf);
    }

    /// Reloads whether each host accepts placements (`open`) in clusters with dedicated failover
    /// hosts, where that changes when another host fails or returns. Returns the score tree leaves
    /// of the changed hosts.
    pub fn refresh_open_flags(&mut self, fleet: &Fleet) -> Vec<usize> {
        let mut changed = Vec::new();
        for (leaf, id) in self.layout.occupied() {
            let has_failover_hosts = self
                .policy(leaf)
                .is_some_and(|policy| matches!(policy.admission, Admission::FailoverHosts { .. }));
            if !has_failover_hosts {
                continue;
            }
            let open = fleet.host_position(id).is_some_and(|stand| stand.open);
            if self.rows[leaf].open != open {
                changed.push(leaf);
            }
        }
        for leaf in &changed {
            self.rows[*leaf].open = !self.rows[*leaf].open;
        }
        changed
    }

    fn cold_of(&self, fleet: &Fleet, host: &Host) -> ColdRow {
        let number = |id: &DatastoreId| Some(self.layout.store(*id)? as u32);
        let reached = host.facts.datastores.keys();
        let slow = reached.clone().filter(|id| !fleet.makes_disks(host, **id));
        let policy = fleet.cluster(host.cluster).map(|cluster| &cluster.policy);
        let numa = host.facts.supply.numa.iter().take(NumaNodes::MAX);
        let numa = numa.map(|node| limit_of_node(policy, node.capacity));
        ColdRow {
            facts: Arc::clone(&host.facts),
            capabilities: Capabilities::among(&host.facts.labels),
            slow: slow.filter_map(number).collect(),
            stores: reached.filter_map(number).collect(),
            held: host.held.clone(),
            reservable: fleet.reservable_on_host(host),
            numa: numa.collect(),
            tickets: Vec::new(),
        }
    }

    fn row_of(&self, fleet: &Fleet, host: &Host, leaf: usize) -> HotRow {
        let HostLoad { charged, reserved, placed } = fleet.load_of_host(host);
        HotRow {
            limit: fleet.limit_of_host(host),
            charged,
            overhead: host.facts.vm_overhead,
            reserved,
            placed,
            has_devices: host.held != HostAllocations::default(),
            cluster: self.layout.clusters.of_leaf[leaf],
            open: fleet.host_position(host.id).is_some_and(|stand| stand.open),
            shares: host.facts.supply.shares,
            only_store: self.cold[leaf].as_ref().map_or(NONE, |cold| match &*cold.stores {
                [only] if cold.slow.is_empty() => *only,
                _ => NONE,
            }),
        }
    }

    fn store_of(&self, fleet: &Fleet, datastore: &Datastore) -> DatastoreRow {
        let leaves = datastore.hosts.iter().filter_map(|id| Some(self.layout.leaf(*id)? as u32));
        DatastoreRow {
            id: datastore.id,
            limit: fleet.limit_of_datastore(datastore),
            charged: datastore.charged,
            modified: datastore.meta.modified,
            pending: Bytes::ZERO,
            leaves: leaves.collect(),
            shared: DatastoreScore::is_shared(fleet, datastore),
        }
    }

    /// Sets a host's load to its load in the fleet plus the allocations of proposed, uncommitted
    /// placements.
    pub fn read_load(&mut self, load: HostLoad, leaf: usize) {
        let (row, pending) = (&mut self.rows[leaf], &self.pending[leaf]);
        row.charged = load.charged + pending.charge;
        row.reserved = load.reserved + pending.reserved;
        row.placed = load.placed + pending.count;
    }

    /// Sets a host's allocated countable resources and NUMA nodes to the fleet's values plus the
    /// allocations of pending decisions.
    pub fn read_devices(&mut self, held: &HostAllocations, leaf: usize, tickets: &Tickets) {
        let Some(cold) = &mut self.cold[leaf] else { return };
        if cold.held != *held {
            cold.held.clone_from(held);
        }
        for number in std::mem::take(&mut cold.tickets) {
            if let Some(allocation) = tickets.get(number) {
                cold.tickets.push(number);
                add_devices(cold, allocation);
            }
        }
        self.rows[leaf].has_devices =
            cold.held != HostAllocations::default() || !cold.tickets.is_empty();
    }

    /// Reloads a datastore's row from the fleet, and adds the allocations of pending decisions.
    pub fn read_store(&mut self, fleet: &Fleet, datastore: &Datastore, number: usize) {
        let store = &mut self.stores[number];
        store.limit = fleet.limit_of_datastore(datastore);
        store.charged = datastore.charged + store.pending;
        store.modified = datastore.meta.modified;
    }

    /// Adds the allocations of a newly proposed, uncommitted placement to the host, cluster and
    /// datastore rows.
    pub fn add_ticket(&mut self, number: u32, allocation: &TicketAllocation) {
        if let Some(row) = self.rows.get_mut(allocation.leaf) {
            row.charged = row.charged + allocation.charge;
            row.reserved += allocation.reserved;
            row.placed += allocation.count;
            let pending = &mut self.pending[allocation.leaf];
            pending.charge = pending.charge + allocation.charge;
            pending.reserved += allocation.reserved;
            pending.count += allocation.count;
            if allocation.has_devices()
                && let Some(cold) = &mut self.cold[allocation.leaf]
            {
                cold.tickets.push(number);
                add_devices(cold, allocation);
                row.has_devices = true;
            }
        }
        if let Some(policy) = self.policies.get_mut(allocation.cluster as usize) {
            policy.pending = policy.pending + allocation.charge;
        }
        for (_, store, size) in &allocation.disks {
            let Some(store) = self.stores.get_mut(*store as usize) else { continue };
            store.charged += *size;
            store.pending += *size;
        }
    }

    /// Subtracts the allocations of a proposed placement from the totals of uncommitted placements.
    /// The caller must then reload the affected host and datastore rows.
    pub fn remove_ticket(&mut self, allocation: &TicketAllocation) {
        if let Some(pending) = self.pending.get_mut(allocation.leaf) {
            pending.charge = pending.charge - allocation.charge;
            pending.reserved -= allocation.reserved;
            pending.count -= allocation.count;
        }
        if let Some(policy) = self.policies.get_mut(allocation.cluster as usize) {
            policy.pending = policy.pending - allocation.charge;
        }
        for (_, store, size) in &allocation.disks {
            if let Some(store) = self.stores.get_mut(*store as usize) {
                store.pending -= *size;
            }
        }
    }

    /// Returns the leaves of the hosts within a bound.
    pub fn leaves_in(&self, bound: &HostBound) -> Vec<usize> {
        let layout = &self.layout;
        let widen = |leaf: &u32| *leaf as usize;
        match bound {
            HostBound::Cell => layout.occupied().map(|(leaf, _)| leaf).collect(),
            HostBound::Host(id) => layout.leaf(*id).into_iter().collect(),
            HostBound::Clusters(ids) => {
                ids.iter().flat_map(|id| layout.cluster_leaves(*id)).map(widen).collect()
            }
            HostBound::Datastore(id) => {
                let store = layout.store(*id).map(|store| &self.stores[store]);
                store.into_iter().flat_map(|store| &store.leaves).map(widen).collect()
            }
        }
    }

    #[inline]
    pub fn policy(&self, leaf: usize) -> Option<&PolicyRow> {
        self.policies.get(self.rows[leaf].cluster as usize)
    }

    #[inline]
    pub fn fill(&self, leaf: usize) -> HostFill {
        let HotRow { limit, charged, placed, .. } = self.rows[leaf];
        HostFill { limit, charged, placed }
    }
}

/// Allocation limit of one NUMA node, computed like `Fleet::limit_of_host`.
fn limit_of_node(policy: Option<&ClusterPolicy>, capacity: Resources) -> Resources {
    let Some(policy) = policy else { return capacity };
    let left = |reserve: Permille| Permille(1000_u32.saturating_sub(reserve.0));
    Resources {
        cpu: capacity.cpu.permille(left(policy.cpu_reserve)).permille(policy.cpu_overcommit),
        memory: capacity
            .memory
            .permille(left(policy.memory_reserve))
            .permille(policy.memory_overcommit),
    }
}

fn add_devices(cold: &mut ColdRow, allocation: &TicketAllocation) {
    for (name, amount) in &allocation.resources {
        *cold.held.resources.entry(name.clone()).or_default() += amount;
    }
    let nodes = cold.numa.len();
    for position in allocation.numa.positions().filter(|position| *position < nodes) {
        if cold.held.numa.len() <= position {
            cold.held.numa.resize(position + 1, Resources::default());
        }
        cold.held.numa[position] = cold.held.numa[position] + allocation.numa_share;
    }
}

fn policy_of(guides: &Guides, id: ClusterId, found: Option<&Cluster>) -> PolicyRow {
    PolicyRow {
        id,
        name: found.map_or_else(String::new, |cluster| cluster.name.clone()),
        rank: found.map_or(Strategy::Spread, |cluster| cluster.policy.strategy).into(),
        guide: guides.of(id).clone(),
        admission: found.map_or(Admission::Off, |cluster| cluster.policy.admission.clone()),
        pending: Resources::default(),
    }
}
