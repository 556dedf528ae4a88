//! Derived indexes: container VMs by location, the waiting queue, the next expiries, and sums by
//! endpoint and cluster.
//!
//! Guarantees: they equal the result of [`Fleet::rebuild`] (checked by `invariants`) and are never
//! stored.
//!
//! Does not: make decisions. `accounting` calls it for every object that is added or removed.

use super::accounting::waits_for_place;
use super::events::state_code;
use super::host_loads::HostLoadTable;
use super::network::directory_index::DirectoryIndex;
use super::network::leases::AddressLease;
use super::network::neighbours::has_same_entries;
use super::network::ports::{PublishedPorts, ServingClusters};
use super::rules::{HostPosition, Levels, RuleMatch};
use super::{Fleet, ServiceIndex, hash};
use berth_model::DatastoreFault;
use berth_model::network::{HostAddresses, Neighbour};
use berth_model::{
    Bytes, ClusterId, ContainerId, ContainerVm, DatastoreId, EndpointId, Host, HostAllocations,
    HostId, HostPort, HostState, ImageId, NetworkId, PortRange, Protocol, Reservation,
    ReservationId, Resources, SwitchAddress, Timestamp, Usage, VmState, Volume, VolumeId,
    VolumeState,
};
use imbl::{OrdMap, OrdSet};
use std::net::{IpAddr, Ipv4Addr};
use std::ops::{Deref, DerefMut};
use std::sync::Arc;

/// The order in which container VMs are placed: highest priority first, then oldest.
pub(super) type QueuePosition = (i32, u64, ContainerId);

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Indexes {
    /// The hosts that last reported a configured datastore as unusable, by the datastore's name.
    pub datastore_faults: OrdMap<String, OrdSet<HostId>>,
    /// Reservations that have an expiry time, earliest first.
    pub expiries: OrdSet<(Timestamp, ReservationId)>,
    pub reservations_of: OrdSet<(EndpointId, ReservationId)>,
    pub reservations_on: OrdSet<(HostId, ReservationId)>,
    /// Exited container VMs with a scheduled restart, earliest first.
    pub restarts: OrdSet<(Timestamp, ContainerId)>,
    /// Claimed reservations, each with the container VM that claims it.
    pub claims: OrdMap<ReservationId, ContainerId>,
    /// Container VMs in the state `Pending` or `Waiting`.
    pub unplaced: OrdSet<QueuePosition>,
    pub unplaced_of: OrdMap<EndpointId, OrdSet<QueuePosition>>,
    /// Container VMs that were preempted.
    pub displaced: OrdSet<ContainerId>,
    /// Container VMs that are being removed, and whose files no connected host reaches.
    pub unassigned_removals: OrdSet<ContainerId>,
    /// The container VMs that reference each volume. Unused volumes have no entry.
    pub volume_users: OrdMap<VolumeId, OrdSet<ContainerId>>,
    /// Volumes in the state `Removing`.
    pub removed_volumes: OrdSet<VolumeId>,
    /// Volumes with a job in progress.
    pub busy_volumes: OrdSet<VolumeId>,
    /// Space charged to volumes, by endpoint and volume store label. Has no zero entries.
    pub store_usage: OrdMap<(EndpointId, String), Bytes>,
    pub containers: OrdSet<(EndpointId, ContainerId)>,
    pub images: OrdSet<(EndpointId, ImageId)>,
    /// The number of container VMs of each image. Has no zero entries.
    pub image_users: OrdMap<ImageId, u32>,
    /// For each endpoint that is limited to some clusters, the placement rule that enforces the
    /// limit.
    pub endpoint_scopes: OrdMap<EndpointId, RuleMatch>,
    /// Host ports that endpoints have reserved.
    pub port_ranges: OrdMap<PortRange, EndpointId>,
    /// The number of published ports, keyed by the set of clusters that serves them.
    pub port_scopes: OrdMap<ServingClusters, u32>,
    pub networks: OrdSet<(EndpointId, NetworkId)>,
    /// Networks by network number.
    pub numbers: OrdMap<u32, NetworkId>,
    /// The shared volumes, each of which has a storage network between its file server and the
    /// containers that mount it.
    pub shared_volumes: OrdSet<VolumeId>,
    /// Addresses and MACs on networks, with the container VMs that hold or request them; see
    /// `leases`.
    pub leases: OrdSet<(NetworkId, AddressLease, ContainerId)>,
    /// For each network, a lower bound on the first free address. Only a search hint: replicas
    /// allocate the same address whatever its value is.
    pub free: OrdMap<NetworkId, u32>,
    /// Host ports that container VMs hold; see `ports`.
    pub published: OrdMap<HostPort, Arc<PublishedPorts>>,
    /// For each protocol, a lower bound on the first host port that is free on all addresses. Only
    /// a search hint: replicas allocate the same port whatever its value is.
    pub free_ports: OrdMap<(Protocol, u16), u16>,
    /// The container VMs that are running or starting on each network, by address.
    pub neighbours: OrdMap<(NetworkId, Ipv4Addr), Arc<Neighbour>>,
    pub directory: DirectoryIndex,
    pub services: ServiceIndex,
    /// The cluster and switch address of each host.
    pub switches: OrdMap<HostId, (ClusterId, SwitchAddress)>,
    pub switch_keys: OrdSet<([u8; 32], HostId)>,
    pub host_addresses: OrdMap<HostId, Arc<HostAddresses>>,
    /// The IP addresses of all hosts: a reverse index of `host_addresses`, ordered by address.
    pub addresses: OrdSet<(IpAddr, HostId)>,
    /// Ports that hosts use for their own services.
    pub own_ports: OrdSet<(u16, HostId)>,
    /// Resource usage by endpoint. Has no zero entries.
    pub usage: OrdMap<EndpointId, Usage>,
    pub loads: OrdMap<ClusterId, ClusterLoad>,
    /// Number of container VMs in each state, in the order of `VmState::NAMES`.
    pub counts: [u64; VmState::NAMES.len()],
    pub hosts: HostCounts,
    /// Hosts, ordered by the last log index at which their assignment may have changed.
    pub host_changes: OrdSet<(u64, HostId)>,
    pub opportunity: u64,
    /// The log index of the last change to hosts, policies or rules, and a counter of such changes,
    /// which distinguishes several changes at one log index.
    pub topology: (u64, u64),
}

/// A host and its container VMs. Its allocations are in the host load table.
///
/// `Eq` lets the diff of two fleets recognise a shared record by its pointer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct HostRecord {
    pub host: Host,
    /// The container VMs in the host's assignment.
    pub vms: OrdSet<ContainerId>,
    /// The last log index at which the host's assignment may have changed.
    pub changed: u64,
}

impl HostRecord {
    pub fn new(host: Host) -> Self {
        Self { host, vms: OrdSet::new(), changed: 0 }
    }
}

impl Deref for HostRecord {
    type Target = Host;
    fn deref(&self) -> &Host {
        &self.host
    }
}

impl DerefMut for HostRecord {
    fn deref_mut(&mut self) -> &mut Host {
        &mut self.host
    }
}

/// A reservation with its cached hash, which is subtracted from the state hash when the reservation
/// ends.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ReservationRecord {
    held: Reservation,
    pub hash: u64,
    /// The row of the reservation's host in the host load table.
    pub row: u32,
}

impl ReservationRecord {
    /// Wraps a reservation and computes its hash. `spec_hash` is the precomputed hash of the
    /// reservation's spec.
    pub fn new(held: Reservation, spec_hash: u64) -> Self {
        let hash = hash::reservation(&held, spec_hash);
        Self { held, hash, row: u32::MAX }
    }
}

impl Deref for ReservationRecord {
    type Target = Reservation;
    fn deref(&self) -> &Reservation {
        &self.held
    }
}

/// The number of hosts in each state. A host in maintenance also counts as connected or silent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HostCounts {
    pub connected: u64,
    /// Number of unresponsive hosts.
    pub silent: u64,
    pub maintenance: u64,
}

/// Sums over the hosts of a cluster that are connected and not in maintenance.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClusterLoad {
    pub hosts: u32,
    /// Total allocatable CPU and memory.
    pub limit: Resources,
    pub charged: Resources,
}

impl HostCounts {
    fn of(host: &Host) -> HostCounts {
        let (connected, silent) = match host.state {
            HostState::Connected { .. } => (1, 0),
            HostState::Silent { .. } => (0, 1),
        };
        HostCounts { connected, silent, maintenance: u64::from(host.maintenance) }
    }

    pub(super) fn add(&mut self, host: &Host) {
        let one = HostCounts::of(host);
        self.connected += one.connected;
        self.silent += one.silent;
        self.maintenance += one.maintenance;
    }

    pub(super) fn take(&mut self, host: &Host) {
        let one = HostCounts::of(host);
        self.connected -= one.connected;
        self.silent -= one.silent;
        self.maintenance -= one.maintenance;
    }
}

impl Indexes {
    pub fn add_host(&mut self, host: &Host) {
        self.hosts.add(host);
        for (name, _) in host.facts.datastore_faults().filter(|it| it.1 != DatastoreFault::Slow) {
            self.datastore_faults.entry(name.to_owned()).or_default().insert(host.id);
        }
    }

    pub fn take_host(&mut self, host: &Host) {
        self.hosts.take(host);
        for (name, _) in host.facts.datastore_faults() {
            let Some(hosts) = self.datastore_faults.get_mut(name) else { continue };
            hosts.remove(&host.id);
            if hosts.is_empty() {
                self.datastore_faults.remove(name);
            }
        }
    }

    pub fn add_reservation(&mut self, held: &Reservation) {
        self.reservations_of.insert((held.meta.endpoint, held.id));
        self.reservations_on.insert((held.place.host, held.id));
        if let Some(until) = held.expires_at {
            self.expiries.insert((until, held.id));
        }
    }

    pub fn take_reservation(&mut self, held: &Reservation) {
        self.reservations_of.remove(&(held.meta.endpoint, held.id));
        self.reservations_on.remove(&(held.place.host, held.id));
        if let Some(until) = held.expires_at {
            self.expiries.remove(&(until, held.id));
        }
    }

    /// Indexes a container VM by its endpoint, image and volumes. A volume is never removed from an
    /// existing VM.
    pub fn add_user(&mut self, vm: &ContainerVm) {
        self.containers.insert((vm.endpoint(), vm.id));
        *self.image_users.entry(vm.spec.image).or_default() += 1;
        for id in vm.spec.all_volumes() {
            self.volume_users.entry(id).or_default().insert(vm.id);
        }
    }

    pub fn take_user(&mut self, vm: &ContainerVm) {
        self.containers.remove(&(vm.endpoint(), vm.id));
        if let Some(count) = self.image_users.remove(&vm.spec.image).filter(|count| *count > 1) {
            self.image_users.insert(vm.spec.image, count - 1);
        }
        for id in vm.spec.all_volumes() {
            let Some(users) = self.volume_users.get_mut(&id) else { continue };
            users.remove(&vm.id);
            if users.is_empty() {
                self.volume_users.remove(&id);
            }
        }
    }

    pub fn add_volume(&mut self, volume: &Volume) {
        if volume.state == VolumeState::Removing {
            self.removed_volumes.insert(volume.id);
        }
        if volume.work().is_some() {
            self.busy_volumes.insert(volume.id);
        }
        let charge = volume.charge();
        if charge > Bytes::ZERO {
            let store = (volume.endpoint(), volume.store.clone());
            *self.store_usage.entry(store).or_default() += charge;
        }
    }

    pub fn take_volume(&mut self, volume: &Volume) {
        self.busy_volumes.remove(&volume.id);
        self.removed_volumes.remove(&volume.id);
        let store = (volume.endpoint(), volume.store.clone());
        let Some(usage) = self.store_usage.get_mut(&store) else { return };
        *usage -= volume.charge();
        if *usage == Bytes::ZERO {
            self.store_usage.remove(&store);
        }
    }

    fn add_container(&mut self, vm: &ContainerVm) {
        if let Some(due) = vm.restarts.due {
            self.restarts.insert((due, vm.id));
        }
        if waits_for_place(&vm.state) {
            self.unplaced.insert(queue_position(vm));
            self.unplaced_of.entry(vm.endpoint()).or_default().insert(queue_position(vm));
        }
        if is_unassigned_removal(&vm.state) {
            self.unassigned_removals.insert(vm.id);
        }
        if vm.displaced {
            self.displaced.insert(vm.id);
        }
        self.counts[usize::from(state_code(&vm.state))] += 1;
    }

    fn take_container(&mut self, vm: &ContainerVm) {
        if let Some(due) = vm.restarts.due {
            self.restarts.remove(&(due, vm.id));
        }
        if waits_for_place(&vm.state) {
            self.unplaced.remove(&queue_position(vm));
            if let Some(waiting) = self.unplaced_of.get_mut(&vm.endpoint()) {
                waiting.remove(&queue_position(vm));
                if waiting.is_empty() {
                    self.unplaced_of.remove(&vm.endpoint());
                }
            }
        }
        if is_unassigned_removal(&vm.state) {
            self.unassigned_removals.remove(&vm.id);
        }
        if vm.displaced {
            self.displaced.remove(&vm.id);
        }
        self.counts[usize::from(state_code(&vm.state))] -= 1;
    }
}

/// Returns the host whose assignment includes the container VM.
pub(super) fn assigned_host(state: &VmState) -> Option<HostId> {
    match state {
        VmState::Starting { host, .. } | VmState::Running { host, .. } => Some(*host),
        VmState::Removing { host, .. } => *host,
        VmState::Pending { .. }
        | VmState::Created
        | VmState::Waiting { .. }
        | VmState::Exited { .. } => None,
    }
}

/// Returns the datastore and size of each disk of a reservation.
pub(super) fn disks_of(held: &Reservation) -> impl Iterator<Item = (DatastoreId, Bytes)> {
    let (demand, place) = (&held.wish.demand, &held.place);
    let delta = place.delta.map(|delta| (delta, demand.disk));
    let others = place.disks.iter().copied().zip(demand.disks.iter().map(|disk| disk.size));
    delta.into_iter().chain(others)
}

fn queue_position(vm: &ContainerVm) -> QueuePosition {
    (-i32::from(vm.spec.demand.priority), vm.meta.created, vm.id)
}

fn is_unassigned_removal(state: &VmState) -> bool {
    matches!(state, VmState::Removing { host: None, .. })
}

impl Fleet {
    /// Records that the host's assignment may have changed at log index `index`.
    pub(super) fn mark_host(&mut self, id: HostId, index: u64) {
        let Some(record) = self.hosts.get_mut(&id) else { return };
        if record.changed == index {
            return;
        }
        let record = Arc::make_mut(record);
        self.indexes.host_changes.remove(&(record.changed, id));
        record.changed = index;
        self.indexes.host_changes.insert((index, id));
    }

    /// Adds `vm` to the indexes. `before` is the version of the VM that was just removed from them.
    pub(super) fn index_container(
        &mut self,
        index: u64,
        vm: &ContainerVm,
        before: Option<&ContainerVm>,
    ) {
        self.indexes.add_container(vm);
        self.index_task(vm);
        if !before.is_some_and(|before| has_same_entries(before, vm)) {
            self.announce(vm);
        }
        let Some(host) = assigned_host(&vm.state) else { return };
        if let Some(record) = self.hosts.get_mut(&host).filter(|it| !it.vms.contains(&vm.id)) {
            Arc::make_mut(record).vms.insert(vm.id);
        }
        self.mark_host(host, index);
    }

    /// Removes `vm` from the indexes. `after` is the new version of the VM, if the caller indexes
    /// that next.
    pub(super) fn unindex_container(
        &mut self,
        index: u64,
        vm: &ContainerVm,
        after: Option<&ContainerVm>,
    ) {
        self.indexes.take_container(vm);
        if after.is_none() {
            self.unindex_task(vm);
        }
        if !after.is_some_and(|after| has_same_entries(vm, after)) {
            self.withdraw(vm);
        }
        let Some(host) = assigned_host(&vm.state) else { return };
        if after.is_some_and(|after| assigned_host(&after.state) == Some(host)) {
            return;
        }
        if let Some(record) = self.hosts.get_mut(&host) {
            Arc::make_mut(record).vms.remove(&vm.id);
        }
        self.mark_host(host, index);
    }

    /// Rebuilds names, indexes, counts and the hash from the objects of a snapshot. Marks every
    /// host as changed and every refused placement for a retry, because a replica that loads a
    /// snapshot does not know which of them changed recently.
    pub(super) fn rebuild(&mut self) {
        self.indexes =
            Indexes { opportunity: self.index, topology: (self.index, 0), ..Indexes::default() };
        self.levels = Levels::default();
        self.host_loads = HostLoadTable::default();
        let hosts: Vec<Arc<HostRecord>> = self.hosts.values().cloned().collect();
        for host in &hosts {
            let row = self.host_loads.add_host(host.id);
            let bare = Host { held: HostAllocations::default(), row, ..host.host.clone() };
            let record = HostRecord { changed: self.index, ..HostRecord::new(bare) };
            self.hosts.insert(host.id, Arc::new(record));
            self.indexes.add_host(host);
            self.indexes.put_switch(host, None);
            self.indexes.host_changes.insert((self.index, host.id));
            self.levels.put(host.id, HostPosition::of(host, false));
        }
        for host in &hosts {
            if self.is_reserved_for_failover(host) {
                self.levels.put(host.id, HostPosition::of(host, true));
            }
        }
        let clusters: Vec<ClusterId> = self.clusters.keys().copied().collect();
        for cluster in clusters {
            self.reload_cluster(cluster);
        }
        for network in self.networks.values() {
            self.indexes.add_network(network);
        }
        self.indexes.images = self.images.keys().map(|(id, owner)| (*owner, *id)).collect();
        for id in self.endpoints.clone().keys() {
            self.index_policy(*id);
        }
        let containers: Vec<Arc<ContainerVm>> = self.containers.values().cloned().collect();
        for vm in containers {
            self.index_container(self.index, &vm, None);
            self.indexes.add_user(&vm);
            self.indexes.add_leases(&vm);
            if let Some(id) = vm.reservation.filter(|id| self.reservations.contains_key(id)) {
                self.indexes.claims.insert(id, vm.id);
            }
            self.rebuild_usage(vm.endpoint(), usage_of(&vm));
        }
        for service in self.services.clone().values() {
            self.index_service(service);
        }
        let reservations: Vec<_> = self.reservations.values().cloned().collect();
        for held in reservations {
            self.indexes.add_reservation(&held);
            let claimed = self.indexes.claims.contains_key(&held.id);
            self.rebuild_usage(held.meta.endpoint, usage_of_reservation(&held, claimed));
        }
        let volumes: Vec<_> = self.volumes.values().cloned().collect();
        for volume in volumes {
            self.indexes.add_volume(&volume);
            let usage = Usage { disk: volume.charge(), ..Usage::default() };
            self.rebuild_usage(volume.endpoint(), usage);
        }
        self.rebuild_host_loads();
        self.rebuild_names();
        self.recount_all();
        self.hash = self.fresh_hash();
    }

    fn rebuild_usage(&mut self, endpoint: EndpointId, more: Usage) {
        if more == Usage::default() {
            return;
        }
        let usage = self.indexes.usage.entry(endpoint).or_default();
        usage.cpu += more.cpu;
        usage.memory += more.memory;
        usage.disk += more.disk;
        usage.containers += more.containers;
    }
}

fn usage_of(vm: &ContainerVm) -> Usage {
    let charge: Resources =
        vm.state.charged().map(|(_, it)| it).or(vm.extension.quota_claim()).unwrap_or_default();
    Usage { cpu: charge.cpu, memory: charge.memory, ..super::accounting::usage_at_rest(vm) }
}

/// Returns a reservation's contribution to its endpoint's quota usage. A claimed reservation adds
/// only CPU and memory, because the claiming container VM already counts for disk space and as a
/// container.
fn usage_of_reservation(held: &Reservation, claimed: bool) -> Usage {
    if held.is_for_migration() {
        return Usage::default();
    }
    let Resources { cpu, memory } = held.charge;
    if claimed {
        return Usage { cpu, memory, ..Usage::default() };
    }
    Usage { cpu, memory, disk: held.wish.demand.disk_total(), containers: 1 }
}
