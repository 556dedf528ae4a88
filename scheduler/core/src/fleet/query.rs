//! Read-only queries on a fleet.

use super::{ClusterLoad, Departed, Fleet, HostCounts, HostLoad};
use berth_model::{
    CellId, Cluster, ClusterId, ContainerId, ContainerVm, Datastore, DatastoreId, Endpoint,
    EndpointId, Host, HostId, Image, ImageId, Incarnation, Reservation, ReservationId, Revision,
    Rule, RuleId, Timestamp, Usage, VmState,
};
use imbl::OrdSet;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The result of a lookup by id prefix.
#[derive(Clone, Copy, Debug)]
pub enum Prefixed<'a, T> {
    None,
    One(&'a T),
    Many,
}

impl<'a, T> Prefixed<'a, T> {
    fn of(mut found: impl Iterator<Item = &'a T>) -> Self {
        match (found.next(), found.next()) {
            (None, _) => Prefixed::None,
            (Some(one), None) => Prefixed::One(one),
            (Some(_), Some(_)) => Prefixed::Many,
        }
    }
}

/// An index from each host to its reservations, valid for one state of the fleet.
#[derive(Debug)]
pub struct ReservationsByHost<'a> {
    by_row: Vec<Vec<&'a Reservation>>,
}

impl<'a> ReservationsByHost<'a> {
    /// The host's reservations, ordered by id.
    pub fn on(&self, host: &Host) -> &[&'a Reservation] {
        self.by_row.get(host.row as usize).map_or(&[], Vec::as_slice)
    }
}

impl Fleet {
    /// The index of the last applied log entry.
    pub fn index(&self) -> u64 {
        self.index
    }

    /// The leader's timestamp on the last applied command.
    pub fn time(&self) -> Timestamp {
        self.time
    }

    /// The time of the next timed action: a reservation's expiry, the restart of an exited
    /// container VM, or the end of the brake's window.
    pub fn next_expiry(&self) -> Option<Timestamp> {
        let reservation = self.indexes.expiries.get_min().map(|(until, _)| *until);
        let restart = self.indexes.restarts.get_min().map(|(due, _)| *due);
        let drain = self.indexes.services.drains.get_min().map(|(until, _)| *until);
        reservation
            .into_iter()
            .chain(drain)
            .chain(self.brake_window_end())
            .chain(restart.filter(|_| self.roll_call.is_none()))
            .min()
    }

    /// The cell's id, or `None` until the first leader has set the cell up.
    pub fn cell(&self) -> Option<CellId> {
        self.cell
    }

    pub fn incarnation(&self) -> Incarnation {
        self.incarnation
    }

    /// The revision that identifies this state to clients. `None` until the cell is set up.
    pub fn revision(&self) -> Option<Revision> {
        self.revision_at(self.index)
    }

    /// The revision for log index `index`, as shown in an object's `created` and `modified` fields.
    pub fn revision_at(&self, index: u64) -> Option<Revision> {
        Some(Revision { cell: self.cell?, incarnation: self.incarnation, index })
    }

    pub fn clusters(&self) -> impl ExactSizeIterator<Item = &Cluster> {
        self.clusters.values().map(AsRef::as_ref)
    }

    pub fn cluster(&self, id: ClusterId) -> Option<&Cluster> {
        self.clusters.get(&id).map(AsRef::as_ref)
    }

    pub fn cluster_named(&self, name: &str) -> Option<&Cluster> {
        self.cluster(*self.names.clusters.get(name)?)
    }

    pub fn endpoints(&self) -> impl ExactSizeIterator<Item = &Endpoint> {
        self.endpoints.values().map(AsRef::as_ref)
    }

    pub fn endpoint(&self, id: EndpointId) -> Option<&Endpoint> {
        self.endpoints.get(&id).map(AsRef::as_ref)
    }

    pub fn endpoint_named(&self, name: &str) -> Option<&Endpoint> {
        self.endpoint(*self.names.endpoints.get(name)?)
    }

    pub fn hosts(&self) -> impl ExactSizeIterator<Item = &Host> {
        self.hosts.values().inspect(|_| super::visit()).map(|record| &record.host)
    }

    pub fn host(&self, id: HostId) -> Option<&Host> {
        super::visit();
        self.hosts.get(&id).map(|record| &record.host)
    }

    /// The resources allocated on a host, which must belong to this fleet.
    pub fn load_of_host(&self, host: &Host) -> HostLoad {
        self.load_of_row(host.row)
    }

    pub(crate) fn load_of_row(&self, row: u32) -> HostLoad {
        self.host_loads.load(row)
    }

    pub fn host_named(&self, name: &str) -> Option<&Host> {
        self.host(*self.names.hosts.get(name)?)
    }

    pub fn datastores(&self) -> impl ExactSizeIterator<Item = &Datastore> {
        self.datastores.values().map(AsRef::as_ref)
    }

    pub fn datastore(&self, id: DatastoreId) -> Option<&Datastore> {
        self.datastores.get(&id).map(AsRef::as_ref)
    }

    /// Whether every host of the cell reaches the datastore.
    pub fn is_reached_by_all(&self, id: DatastoreId) -> bool {
        self.datastore(id).is_some_and(|datastore| datastore.hosts.len() == self.hosts.len())
    }

    pub fn datastore_named(&self, name: &str) -> Option<&Datastore> {
        self.datastore(*self.names.datastores.get(name)?)
    }

    /// The images that are visible to `endpoint`. `EndpointId::SYSTEM` gets every endpoint's
    /// images, with one record per owner.
    pub fn images_of(&self, endpoint: EndpointId) -> impl Iterator<Item = &Image> {
        let all = || self.images.values().map(AsRef::as_ref);
        all_or_own(endpoint, all, self.owned_images(endpoint)).filter(|image| !image.removed)
    }

    /// The images of `owner`, including removed images that container VMs still use.
    pub(super) fn owned_images(&self, owner: EndpointId) -> impl Iterator<Item = &Image> {
        let [first, last] = [0, u8::MAX].map(|byte| (owner, ImageId::from_bytes([byte; 32])));
        let ids = self.indexes.images.range(first..=last);
        ids.filter_map(move |(_, id)| self.images.get(&(*id, owner))).map(AsRef::as_ref)
    }

    /// Returns `endpoint`'s record of an image, even if the image was removed and is kept only
    /// because container VMs still use it. If `EndpointId::SYSTEM` has no record, returns that of
    /// the first endpoint that has one.
    pub fn image(&self, endpoint: EndpointId, id: ImageId) -> Option<&Image> {
        let own = self.images.get(&(id, endpoint)).map(AsRef::as_ref);
        if own.is_some() || endpoint != EndpointId::SYSTEM {
            return own;
        }
        let first = self.images.range((id, EndpointId::SYSTEM)..).next();
        first.filter(|((found, _), _)| *found == id).map(|(_, image)| image.as_ref())
    }

    /// Returns the image that `name:tag` refers to in `endpoint`. For `EndpointId::SYSTEM`, falls
    /// back to the first endpoint with that reference.
    pub fn image_by_reference(&self, endpoint: EndpointId, reference: &str) -> Option<&Image> {
        if let Some(id) = self.names.references.get(&(endpoint, reference.to_owned())) {
            return self.image(endpoint, *id);
        }
        if endpoint != EndpointId::SYSTEM {
            return None;
        }
        self.endpoints.keys().find_map(|owner| {
            let id = self.names.references.get(&(*owner, reference.to_owned()))?;
            self.image(*owner, *id)
        })
    }

    /// The image of `endpoint` whose id in hex starts with `prefix`.
    pub fn image_by_prefix(&self, endpoint: EndpointId, prefix: &str) -> Prefixed<'_, Image> {
        let Some(first) = first_id(prefix) else { return Prefixed::None };
        let start = (ImageId::from_bytes(first), EndpointId::SYSTEM);
        let mut last = None;
        Prefixed::of(
            self.images
                .range(start..)
                .take_while(|((id, _), _)| id.to_string().starts_with(prefix))
                .filter(|((_, owner), _)| endpoint == EndpointId::SYSTEM || *owner == endpoint)
                .filter(|(_, image)| !image.removed)
                // Count an image once, even if several endpoints have a record of it.
                .filter(move |((id, _), _)| last.replace(*id) != Some(*id))
                .map(|(_, image)| image.as_ref()),
        )
    }

    /// All container VMs, including VMs that are being removed, ordered by id.
    pub fn containers(&self) -> impl ExactSizeIterator<Item = &ContainerVm> {
        self.containers.values().inspect(|_| super::visit()).map(AsRef::as_ref)
    }

    /// An endpoint's container VMs, or all VMs for `EndpointId::SYSTEM`. Omits VMs that are being
    /// removed.
    pub fn containers_of(&self, endpoint: EndpointId) -> impl Iterator<Item = &ContainerVm> {
        self.containers_under(endpoint).filter(move |vm| is_visible_to(vm, endpoint))
    }

    /// Like [`Self::containers_of`], but includes VMs that are being removed.
    pub fn containers_under(&self, endpoint: EndpointId) -> impl Iterator<Item = &ContainerVm> {
        all_or_own(endpoint, || self.containers(), self.owned_containers(endpoint))
    }

    /// The container VMs that `owner` owns, including VMs that are being removed, ordered by id.
    pub(super) fn owned_containers(&self, owner: EndpointId) -> impl Iterator<Item = &ContainerVm> {
        let [first, last] = [0, u8::MAX].map(|byte| (owner, ContainerId::from_bytes([byte; 32])));
        self.indexes.containers.range(first..=last).filter_map(|(_, id)| self.container(*id))
    }

    /// The endpoint's own rules, in the order of their names.
    pub fn rules_of(&self, owner: EndpointId) -> impl Iterator<Item = &Rule> {
        let names = self.names.rules.range((owner, String::new())..);
        names.take_while(move |((it, _), _)| *it == owner).filter_map(|(_, id)| self.rule(*id))
    }

    /// Looks up a container VM, even if it is being removed, because waiting clients need its exit
    /// status.
    pub fn container(&self, id: ContainerId) -> Option<&ContainerVm> {
        super::visit();
        self.containers.get(&id).map(AsRef::as_ref)
    }

    pub fn container_named(&self, endpoint: EndpointId, name: &str) -> Option<&ContainerVm> {
        self.container(*self.names.containers.get(&(endpoint, name.to_owned()))?)
    }

    /// The container VM of `endpoint`, not being removed, whose id in hex starts with `prefix`.
    pub fn container_by_prefix(
        &self,
        endpoint: EndpointId,
        prefix: &str,
    ) -> Prefixed<'_, ContainerVm> {
        let Some(first) = first_id(prefix) else { return Prefixed::None };
        Prefixed::of(
            self.containers
                .range(ContainerId::from_bytes(first)..)
                .take_while(|(id, _)| id.to_string().starts_with(prefix))
                .map(|(_, vm)| vm.as_ref())
                .filter(|vm| is_visible_to(vm, endpoint)),
        )
    }

    /// The container VMs that a host is starting, running or discarding, ordered by id.
    pub fn containers_on(&self, host: HostId) -> impl Iterator<Item = &ContainerVm> {
        let vms = self.hosts.get(&host).map(|record| &record.vms);
        vms.into_iter().flatten().filter_map(|id| self.container(*id))
    }

    pub fn reservation(&self, id: ReservationId) -> Option<&Reservation> {
        self.reservations.get(&id).map(|record| &***record)
    }

    /// All reservations, in the order of their ids.
    pub fn reservations(&self) -> impl ExactSizeIterator<Item = &Reservation> {
        self.reservations.values().inspect(|_| super::visit()).map(|record| &***record)
    }

    /// An endpoint's reservations, or all reservations for `EndpointId::SYSTEM`. Omits the
    /// reservations of migrations.
    pub fn reservations_of(&self, endpoint: EndpointId) -> impl Iterator<Item = &Reservation> {
        let own = self.reservations_under(&self.indexes.reservations_of, endpoint);
        all_or_own(endpoint, || self.reservations(), own).filter(|held| !held.is_for_migration())
    }

    fn reservations_under<'a, K: Ord + Copy>(
        &'a self,
        index: &'a OrdSet<(K, ReservationId)>,
        key: K,
    ) -> impl Iterator<Item = &'a Reservation> {
        let [first, last] = [0, u8::MAX].map(|byte| (key, ReservationId::from_bytes([byte; 16])));
        index
            .range(first..=last)
            .inspect(|_| super::visit())
            .filter_map(|(_, id)| self.reservation(*id))
    }

    /// The container VM that was created to use the reservation `id`, if there is one.
    pub fn claimant(&self, id: ReservationId) -> Option<&ContainerVm> {
        self.container(*self.indexes.claims.get(&id)?)
    }

    /// The container VMs that hold cpu and memory on a host.
    pub fn placed_on(&self, host: HostId) -> impl Iterator<Item = &ContainerVm> {
        self.containers_on(host).filter(|vm| vm.state.charged().is_some())
    }

    /// The reservations on a host, ordered by id.
    pub fn reservations_on(&self, host: HostId) -> impl Iterator<Item = &Reservation> {
        self.reservations_under(&self.indexes.reservations_on, host)
    }

    /// All reservations, grouped by host.
    pub fn reservations_by_host(&self) -> ReservationsByHost<'_> {
        let mut by_row = vec![Vec::new(); self.host_loads.rows()];
        for record in self.reservations.values() {
            if let Some(here) = by_row.get_mut(record.row as usize) {
                here.push(&***record);
            }
        }
        ReservationsByHost { by_row }
    }

    /// All rules, in the order of their ids.
    pub fn rules(&self) -> impl ExactSizeIterator<Item = &Arc<Rule>> {
        self.rules.rules.values()
    }

    pub fn rule(&self, id: RuleId) -> Option<&Rule> {
        self.rules.rules.get(&id).map(AsRef::as_ref)
    }

    pub fn rule_named(&self, endpoint: EndpointId, name: &str) -> Option<&Rule> {
        self.rule(*self.names.rules.get(&(endpoint, name.to_owned()))?)
    }

    /// The resources that count against an endpoint's quota.
    pub fn usage(&self, endpoint: EndpointId) -> Usage {
        self.indexes.usage.get(&endpoint).copied().unwrap_or_default()
    }

    /// The allocatable and allocated resources of a cluster's hosts that are connected and not in
    /// maintenance.
    pub fn load_of_cluster(&self, cluster: ClusterId) -> ClusterLoad {
        self.indexes.loads.get(&cluster).copied().unwrap_or_default()
    }

    /// The names of the external networks (uplinks) that hosts report, each with the hosts that
    /// reach it.
    pub fn networks(&self) -> BTreeMap<String, BTreeSet<HostId>> {
        let mut networks: BTreeMap<String, BTreeSet<HostId>> = BTreeMap::new();
        for host in self.hosts() {
            for name in &host.facts.supply.networks {
                networks.entry(name.clone()).or_default().insert(host.id);
            }
        }
        networks
    }

    /// The volumes that were removed, but whose disks are not deleted yet.
    pub fn removed_volumes(&self) -> impl Iterator<Item = &berth_model::Volume> {
        self.indexes.removed_volumes.iter().filter_map(|id| self.volume(*id))
    }

    /// The container VMs that were preempted.
    pub(crate) fn displaced(&self) -> impl Iterator<Item = ContainerId> {
        self.indexes.displaced.iter().copied()
    }

    /// The pending and waiting container VMs, by descending priority and then oldest first.
    pub fn unplaced(&self) -> impl Iterator<Item = &ContainerVm> {
        self.indexes.unplaced.iter().filter_map(|(_, _, id)| self.container(*id))
    }

    /// Like [`Self::unplaced`], but grouped by endpoint, for round-robin placement across
    /// endpoints.
    pub fn unplaced_by_endpoint(
        &self,
    ) -> impl Iterator<Item = (EndpointId, impl Iterator<Item = &ContainerVm>)> {
        self.indexes.unplaced_of.iter().map(|(endpoint, waiting)| {
            let waiting = waiting.iter().filter_map(|(_, _, id)| self.container(*id));
            (*endpoint, waiting)
        })
    }

    /// The number of pending or waiting container VMs.
    pub fn unplaced_count(&self) -> usize {
        self.indexes.unplaced.len()
    }

    /// How many container VMs are in each state, in the order of `VmState::NAMES`.
    pub fn counts(&self) -> [u64; VmState::NAMES.len()] {
        self.indexes.counts
    }

    pub fn host_counts(&self) -> HostCounts {
        self.indexes.hosts
    }

    /// The exit status of a container VM that was removed within the last few minutes.
    pub fn departed(&self, id: ContainerId) -> Option<&Departed> {
        self.departed.get(id)
    }

    /// Hosts whose assignment may have changed after `index`.
    pub fn hosts_changed_since(&self, index: u64) -> impl Iterator<Item = HostId> {
        self.indexes
            .host_changes
            .range((index + 1, HostId::from_bytes([0; 16]))..)
            .map(|(_, host)| *host)
    }

    /// The last log index at which the host's container VMs may have changed.
    pub(crate) fn last_change_of(&self, host: HostId) -> u64 {
        self.hosts.get(&host).map_or(self.index, |record| record.changed)
    }

    /// Log index of the last command that may have freed capacity. A container VM whose placement
    /// was refused before this index is worth another attempt.
    pub fn opportunity(&self) -> u64 {
        self.indexes.opportunity
    }
}

/// Selects the objects that an endpoint may list: `all` objects for `EndpointId::SYSTEM`, otherwise
/// the endpoint's `own`.
pub(super) fn all_or_own<T, All: Iterator<Item = T>>(
    endpoint: EndpointId,
    all: impl FnOnce() -> All,
    own: impl Iterator<Item = T>,
) -> impl Iterator<Item = T> {
    let is_all = endpoint == EndpointId::SYSTEM;
    is_all.then(all).into_iter().flatten().chain((!is_all).then_some(own).into_iter().flatten())
}

fn is_visible_to(vm: &ContainerVm, endpoint: EndpointId) -> bool {
    (endpoint == EndpointId::SYSTEM || vm.endpoint() == endpoint)
        && !matches!(vm.state, VmState::Removing { .. })
}

/// Returns the lowest possible id whose hex form starts with `prefix`, or `None` if the prefix is
/// invalid.
fn first_id(prefix: &str) -> Option<[u8; 32]> {
    if prefix.is_empty() || prefix.len() > 64 {
        return None;
    }
    let mut bytes = [0; 32];
    for (position, digit) in prefix.bytes().enumerate() {
        let value = match digit {
            b'0'..=b'9' => digit - b'0',
            b'a'..=b'f' => digit - b'a' + 10,
            _ => return None,
        };
        bytes[position / 2] |= if position % 2 == 0 { value << 4 } else { value };
    }
    Some(bytes)
}
