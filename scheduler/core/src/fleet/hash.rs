//! The state hash, which is updated incrementally.
//!
//! Guarantees: the state hash is the sum of the hashes of all objects, so replacing an object costs
//! only two object hashes. Two fleets that reach the same state by different paths have the same
//! hash. `invariants` compares it with a hash computed from scratch. Replicas compare it to detect
//! divergence. It detects bugs, but is not cryptographically secure.
//!
//! Totals over other objects (charges) are hashed as numbers, and everything else by its encoding.
//! Hosts and reservations change most often, so they have dedicated fast paths. The mixing step is
//! a folded 64-bit multiplication, as in wyhash (Wang Yi, 2019).

use super::{Fleet, HostLoad};
use berth_model::{
    Bytes, Cluster, ContainerVm, Datastore, DatastoreId, Endpoint, EndpointId, EndpointPolicy,
    Event, Extension, Host, HostAllocations, Image, Network, PlacementSpec, Record, Reservation,
    Rule, Subject, Volume, VolumeSchedule, VolumeStore,
};
use berth_wire::codec;
use serde::Serialize;
use std::sync::Arc;

/// The sum of the hashes of all objects.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct HashSum(u64);

impl HashSum {
    pub fn get(self) -> u64 {
        self.0
    }

    pub fn add(&mut self, hash: u64) {
        self.0 = self.0.wrapping_add(hash);
    }

    pub fn take(&mut self, hash: u64) {
        self.0 = self.0.wrapping_sub(hash);
    }
}

/// A tag that is hashed with each object, so that objects of different types with the same encoding
/// get different hashes.
#[derive(Clone, Copy)]
enum HashedKind {
    Cluster = 1,
    Endpoint,
    Host,
    HostCharge,
    Datastore,
    DatastoreCharge,
    Image,
    ContainerCreation,
    ContainerState,
    Reservation,
    Spec,
    Rule,
    Event,
    AuxiliaryEntry,
    State,
    Volume,
    VolumeStore,
    DatastoreMaintenance,
    VolumeSchedule,
    Network,
    Extension,
}

struct Mixer(u64);

impl Mixer {
    fn new(kind: HashedKind) -> Self {
        Self(fold(kind as u64 ^ 0x9e37_79b9_7f4a_7c15, 0xa076_1d64_78bd_642f))
    }

    fn number(mut self, number: u64) -> Self {
        self.0 = fold(self.0 ^ number, 0xe703_7ed1_a0b4_28db);
        self
    }

    fn bytes(mut self, bytes: &[u8]) -> Self {
        let (words, rest) = bytes.as_chunks::<8>();
        for word in words {
            self = self.number(u64::from_le_bytes(*word));
        }
        if !rest.is_empty() {
            let mut word = [0; 8];
            word[..rest.len()].copy_from_slice(rest);
            self = self.number(u64::from_le_bytes(word));
        }
        self.number(bytes.len() as u64)
    }

    fn id(self, id: &[u8; 16]) -> Self {
        let (low, high) = id.split_at(8);
        let word = |half: &[u8]| u64::from_le_bytes(half.try_into().unwrap_or_default());
        self.number(word(low)).number(word(high))
    }

    fn optional(self, number: Option<u64>) -> Self {
        match number {
            None => self.number(0),
            Some(number) => self.number(1).number(number),
        }
    }

    fn end(self) -> u64 {
        fold(self.0, 0x8ebc_6af0_9c88_c6e3)
    }
}

fn fold(a: u64, b: u64) -> u64 {
    let product = u128::from(a ^ 0x5895_0f15_97d1_3a6b) * u128::from(b);
    (product as u64) ^ ((product >> 64) as u64)
}

fn encoded(kind: HashedKind, value: &impl Serialize) -> u64 {
    Mixer::new(kind).bytes(&codec::encode(value)).end()
}

/// Adds an extension to its record's hash. An empty extension keeps the hash of earlier releases.
fn extended(hash: u64, extension: &Extension) -> u64 {
    if extension.is_empty() { hash } else { encoded(HashedKind::Extension, &(hash, extension)) }
}

/// Hashes an entry of the fleet's table of extensions.
pub(super) fn extension(record: &Record, extension: &Extension) -> u64 {
    encoded(HashedKind::Extension, &(record, extension))
}

pub(super) fn cluster(cluster: &Cluster) -> u64 {
    let hash = encoded(HashedKind::Cluster, cluster);
    match (&cluster.failover_clusters, &cluster.drain) {
        (None, None) => hash,
        extras => encoded(HashedKind::Cluster, &(hash, extras)),
    }
}

pub(super) fn endpoint(endpoint: &Endpoint) -> u64 {
    let hash = extended(encoded(HashedKind::Endpoint, endpoint), &endpoint.extension);
    // Hash `policy` and `deleting` only if either is set, so that the hash otherwise matches
    // earlier releases.
    match endpoint.deleting || endpoint.policy != EndpointPolicy::default() {
        true => encoded(HashedKind::Endpoint, &(hash, &endpoint.policy, endpoint.deleting)),
        false => hash,
    }
}

/// Hashes a host without its allocated resources, which [`host_charge`] covers.
pub(super) fn host(host: &Host) -> u64 {
    let bare = Host { held: HostAllocations::default(), ..Host::clone(host) };
    encoded(HashedKind::Host, &bare)
}

pub(super) fn host_charge(host: &Host, load: HostLoad) -> u64 {
    let mixer = Mixer::new(HashedKind::HostCharge)
        .id(host.id.as_bytes())
        .number(load.charged.cpu.0)
        .number(load.charged.memory.0)
        .number(load.placed.into())
        .number(load.reserved.0);
    let bound = host.held.numa.iter();
    bound.fold(mixer, |mixer, bound| mixer.number(bound.cpu.0).number(bound.memory.0)).end()
}

/// Hashes a datastore without its allocated space, which [`datastore_charge`] covers, and without
/// its host list. The list may have thousands of entries, and the hosts' facts hold the same
/// information.
pub(super) fn datastore(datastore: &Datastore) -> u64 {
    let bare =
        Datastore { charged: Bytes::ZERO, hosts: Arc::default(), ..Datastore::clone(datastore) };
    encoded(HashedKind::Datastore, &bare)
}

pub(super) fn datastore_charge(datastore: &Datastore) -> u64 {
    Mixer::new(HashedKind::DatastoreCharge)
        .id(datastore.id.as_bytes())
        .number(datastore.charged.0)
        .end()
}

/// An additional hash for a datastore in maintenance. It is separate so that a cell with no such
/// datastore has the same state hash as in the first release.
pub(super) fn datastore_maintenance(id: DatastoreId) -> u64 {
    Mixer::new(HashedKind::DatastoreMaintenance).id(id.as_bytes()).end()
}

pub(super) fn volume(volume: &Volume) -> u64 {
    encoded(HashedKind::Volume, volume)
}

pub(super) fn volume_store(key: &(EndpointId, String), store: &VolumeStore) -> u64 {
    encoded(HashedKind::VolumeStore, &(key, store))
}

pub(super) fn volume_schedule(key: &(EndpointId, String), schedule: &VolumeSchedule) -> u64 {
    encoded(HashedKind::VolumeSchedule, &(key, schedule))
}

pub(super) fn network(network: &Network) -> u64 {
    encoded(HashedKind::Network, network)
}

pub(super) fn image(image: &Image) -> u64 {
    encoded(HashedKind::Image, image)
}

/// Hashes the fields of a container VM that are set at creation: id, name, spec and metadata. Code
/// that changes one of them must replace this value in the fleet's hash sum.
pub(super) fn container_creation(vm: &ContainerVm) -> u64 {
    let meta = &vm.meta;
    encoded(
        HashedKind::ContainerCreation,
        &(&vm.id, &vm.name, &vm.spec, meta.endpoint, meta.created, meta.created_at, &meta.labels),
    )
}

pub(super) fn container_state(vm: &ContainerVm) -> u64 {
    let state = encoded(
        HashedKind::ContainerState,
        &(
            &vm.id,
            &vm.state,
            vm.epoch,
            vm.datastore,
            vm.last_host,
            vm.numa,
            vm.reservation,
            vm.displaced,
            vm.paused,
            (vm.restarts, vm.health, vm.visited),
            vm.meta.modified,
        ),
    );
    let state =
        vm.relocated_from.map_or(state, |from| encoded(HashedKind::ContainerState, &(state, from)));
    let state = extended(state, &vm.extension);
    // Hash these three fields only if any is set, so that the hash otherwise matches the first
    // release.
    match (vm.comes_back, vm.ended_before, &*vm.failed_on) {
        (false, None, []) => state,
        extras => encoded(HashedKind::ContainerState, &(state, extras)),
    }
}

pub(super) fn placement_spec(spec: &PlacementSpec) -> u64 {
    encoded(HashedKind::Spec, spec)
}

/// Hashes a reservation. The caller passes the hash of the reservation's spec as `spec_hash`,
/// because many reservations share one spec.
pub(super) fn reservation(held: &Reservation, spec_hash: u64) -> u64 {
    let place = &held.place;
    let zero = [0; 16];
    let mut mixer = Mixer::new(HashedKind::Reservation)
        .id(held.id.as_bytes())
        .number(spec_hash)
        .id(held.gang.as_ref().map_or(&zero, |gang| gang.as_bytes()))
        .id(place.host.as_bytes())
        .number(place.numa.0.into())
        .number(u64::from(place.delta.is_some()))
        .id(place.delta.as_ref().map_or(&zero, |delta| delta.as_bytes()));
    for disk in &place.disks {
        mixer = mixer.id(disk.as_bytes());
    }
    mixer
        .number(held.charge.cpu.0)
        .number(held.charge.memory.0)
        .optional(held.expires_at.map(|at| at.0))
        .id(held.meta.endpoint.as_bytes())
        .number(held.meta.created)
        .number(held.meta.modified)
        .number(held.meta.created_at.0)
        .end()
}

pub(super) fn rule(rule: &Rule) -> u64 {
    encoded(HashedKind::Rule, rule)
}

pub(super) fn event(event: &Event) -> u64 {
    let mixer = Mixer::new(HashedKind::Event)
        .number(event.index)
        .number(event.at.0)
        .id(event.endpoint.as_bytes());
    let mixer = match &event.subject {
        Subject::Cluster(id) => mixer.id(id.as_bytes()),
        Subject::Host(id) => mixer.id(id.as_bytes()),
        Subject::Datastore(id) => mixer.id(id.as_bytes()),
        Subject::Endpoint(id) => mixer.id(id.as_bytes()),
        Subject::Image(id) => mixer.bytes(id.as_bytes()),
        Subject::ContainerVm(id) => mixer.bytes(id.as_bytes()),
        Subject::Reservation(id) => mixer.id(id.as_bytes()),
        Subject::Rule(id) => mixer.id(id.as_bytes()),
        Subject::Volume(id) => mixer.id(id.as_bytes()),
    };
    mixer.number(super::events::code(event.what)).end()
}

/// Hashes an auxiliary entry, such as an idempotency key, a removed container VM's exit, a token or
/// a replica.
pub(super) fn auxiliary_entry(entry: &impl Serialize) -> u64 {
    encoded(HashedKind::AuxiliaryEntry, entry)
}

impl Fleet {
    /// Returns the hash of the replicated state, which is equal on all replicas at a given log
    /// index. The cost does not depend on the fleet's size.
    pub fn state_hash(&self) -> u64 {
        let cell = self.cell.map(|cell| *cell.as_bytes()).unwrap_or_default();
        let awaited = self.roll_call.iter().flat_map(|call| &call.awaited);
        let mixer =
            awaited.fold(Mixer::new(HashedKind::State), |mixer, host| mixer.id(host.as_bytes()));
        let mixer = self
            .api_addresses
            .iter()
            .fold(mixer, |mixer, entry| mixer.number(auxiliary_entry(&entry)));
        self.replica_infos
            .iter()
            .fold(mixer, |mixer, speaker| mixer.number(auxiliary_entry(&speaker)))
            .number(self.index)
            .number(self.time.0)
            .id(&cell)
            .number(self.incarnation.0.into())
            .number(self.feature_level.0.into())
            .number(
                self.hash
                    .0
                    .wrapping_add(self.availability.hash())
                    .wrapping_add(self.migrations.hash())
                    .wrapping_add(self.events.reserve.hash().0)
                    .wrapping_add(self.docker_events.reserve.hash().0),
            )
            .number(self.keys.hash().0)
            .number(self.departed.hash().0)
            .number(self.events.hash().0)
            .number(self.events.dropped())
            .number(self.docker_events.hash().0)
            .number(self.tokens.hash().0)
            .number(self.revoked.hash())
            .end()
    }

    /// Recomputes the sum of all object hashes from scratch.
    pub(super) fn fresh_hash(&self) -> HashSum {
        let mut sum = HashSum::default();
        self.clusters().for_each(|one| sum.add(cluster(one)));
        self.endpoints().for_each(|one| sum.add(endpoint(one)));
        for one in self.hosts() {
            sum.add(host(one));
            sum.add(host_charge(one, self.load_of_host(one)));
        }
        for one in self.datastores() {
            sum.add(datastore(one));
            sum.add(datastore_charge(one));
            if one.maintenance {
                sum.add(datastore_maintenance(one.id));
            }
        }
        self.volumes().for_each(|one| sum.add(volume(one)));
        self.volume_stores.iter().for_each(|(key, one)| sum.add(volume_store(key, one)));
        self.volume_schedules.iter().for_each(|(key, one)| sum.add(volume_schedule(key, one)));
        self.networks.values().for_each(|one| sum.add(network(one)));
        self.swarms.values().for_each(|one| sum.add(auxiliary_entry(one)));
        self.services.values().for_each(|one| sum.add(auxiliary_entry(one)));
        self.secrets.values().for_each(|one| sum.add(auxiliary_entry(one)));
        self.images.values().for_each(|one| sum.add(image(one)));
        for one in self.containers() {
            sum.add(container_creation(one));
            sum.add(container_state(one));
        }
        self.reservations().for_each(|one| sum.add(reservation(one, placement_spec(&one.wish))));
        self.rules().for_each(|one| sum.add(rule(one)));
        self.extensions.iter().for_each(|(record, one)| sum.add(extension(record, one)));
        self.last_placements.iter().for_each(|promise| sum.add(auxiliary_entry(&promise)));
        sum
    }
}
