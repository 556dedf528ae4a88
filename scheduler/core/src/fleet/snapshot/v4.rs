//! Version 4 of the snapshot, frozen once it is released. Stores the `model` objects grouped by
//! kind, each kind in id order. Earlier versions were never released.

use super::super::events::EventLog;
use super::super::format::FormatError;
use super::super::indexes::{HostRecord, ReservationRecord};
use super::super::keys::{IdempotencyKeys, KeyRecord};
use super::super::rules::RuleIndex;
use super::super::{Fleet, HostLoad, ReplicaInfo, RollCall, hash};
use crate::fleet::auth::revocations::RevocationList;
use crate::fleet::auth::tokens::Tokens;
use crate::fleet::cluster::placement_conflicts::LastPlacement;
use crate::fleet::container::departed::{Departed, DepartedLog};
use crate::fleet::container::docker_events::DockerEventLog;
use berth_model::auth::certificate::Revocations;
use berth_model::{
    Bytes, CellId, Cluster, ClusterId, ContainerId, ContainerVm, Datastore, DockerEvent, Endpoint,
    Event, FeatureLevel, GangId, Host, HostAllocations, HostFacts, HostId, HostState,
    IdempotencyKey, Image, Incarnation, Meta, Placement, PlacementSpec, Reservation, ReservationId,
    Resources, Rule, Timestamp, Token,
};
use berth_wire::codec;
use imbl::OrdMap;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

pub(super) const VERSION: u16 = 4;

/// A fleet snapshot that borrows its data, for encoding. The order of the fields defines the stored
/// format. `SnapshotIn` has the same fields, owned.
#[derive(Serialize)]
struct SnapshotOut<'a> {
    index: u64,
    time: Timestamp,
    cell: Option<CellId>,
    incarnation: Incarnation,
    clusters: Vec<&'a Cluster>,
    endpoints: Vec<&'a Endpoint>,
    hosts: Vec<HostOut<'a>>,
    datastores: Vec<&'a Datastore>,
    images: Vec<&'a Image>,
    containers: Vec<&'a ContainerVm>,
    wishes: Vec<&'a PlacementSpec>,
    reservations: Vec<StoredReservation>,
    rules: Vec<&'a Rule>,
    departed: Vec<(&'a ContainerId, &'a Departed)>,
    keys: Vec<(&'a IdempotencyKey, &'a KeyRecord)>,
    events_dropped: u64,
    events: Vec<&'a Event>,
    happenings_dropped: u64,
    happenings: Vec<&'a DockerEvent>,
    promises: Vec<(&'a ClusterId, &'a LastPlacement)>,
    roll_call: Option<(Timestamp, Vec<HostId>)>,
    feature_level: FeatureLevel,
    speakers: Vec<(u64, ReplicaInfo)>,
    tokens: Vec<&'a Token>,
    revoked: &'a Revocations,
}

/// A decoded fleet snapshot: the fields of `SnapshotOut`, with owned data.
#[derive(Deserialize)]
pub(super) struct SnapshotIn {
    index: u64,
    time: Timestamp,
    cell: Option<CellId>,
    incarnation: Incarnation,
    clusters: Vec<Cluster>,
    endpoints: Vec<Endpoint>,
    hosts: Vec<HostIn>,
    datastores: Vec<Datastore>,
    images: Vec<Image>,
    containers: Vec<Arc<ContainerVm>>,
    wishes: Vec<Arc<PlacementSpec>>,
    reservations: Vec<StoredReservation>,
    rules: Vec<Rule>,
    departed: Vec<(ContainerId, Departed)>,
    keys: Vec<(IdempotencyKey, KeyRecord)>,
    events_dropped: u64,
    events: Vec<Event>,
    happenings_dropped: u64,
    happenings: Vec<DockerEvent>,
    promises: Vec<(ClusterId, LastPlacement)>,
    roll_call: Option<(Timestamp, Vec<HostId>)>,
    feature_level: FeatureLevel,
    speakers: Vec<(u64, ReplicaInfo)>,
    tokens: Vec<Token>,
    revoked: Revocations,
}

/// A host with its allocation totals.
#[derive(Serialize)]
struct HostOut<'a> {
    id: HostId,
    cluster: ClusterId,
    state: &'a HostState,
    maintenance: bool,
    facts: &'a HostFacts,
    charged: Resources,
    held: HeldOut<'a>,
    placed: u32,
    meta: &'a Meta,
}

#[derive(Serialize)]
struct HeldOut<'a> {
    reserved: Bytes,
    resources: &'a BTreeMap<String, u64>,
    numa: &'a [Resources],
}

/// A host as decoded from a snapshot. Its stored allocation totals are ignored, and recomputed from
/// the placements.
#[derive(Deserialize)]
struct HostIn {
    id: HostId,
    cluster: ClusterId,
    state: HostState,
    maintenance: bool,
    facts: Arc<HostFacts>,
    _charged: Resources,
    _held: HeldIn,
    _placed: u32,
    meta: Meta,
}

#[derive(Deserialize)]
struct HeldIn {
    _reserved: Bytes,
    _resources: BTreeMap<String, u64>,
    _numa: Vec<Resources>,
}

impl<'a> HostOut<'a> {
    fn of(fleet: &Fleet, host: &'a Host) -> Self {
        let HostLoad { charged, reserved, placed } = fleet.load_of_host(host);
        Self {
            id: host.id,
            cluster: host.cluster,
            state: &host.state,
            maintenance: host.maintenance,
            facts: &host.facts,
            charged,
            held: HeldOut { reserved, resources: &host.held.resources, numa: &host.held.numa },
            placed,
            meta: &host.meta,
        }
    }
}

impl From<HostIn> for HostRecord {
    fn from(read: HostIn) -> Self {
        let HostIn { id, cluster, state, maintenance, facts, meta, .. } = read;
        let held = HostAllocations::default();
        HostRecord::new(Host { id, cluster, state, maintenance, facts, held, row: 0, meta })
    }
}

/// A reservation in a snapshot. It refers to its spec by a position in the snapshot's list of
/// specs, because many reservations share one spec.
#[derive(Serialize, Deserialize)]
struct StoredReservation {
    id: ReservationId,
    wish: u32,
    gang: Option<GangId>,
    place: Placement,
    charge: Resources,
    expires_at: Option<Timestamp>,
    meta: Meta,
}

/// Returns the distinct specs in order of first use, and the reservations that refer to them by
/// index.
fn shared_specs(fleet: &Fleet) -> (Vec<&PlacementSpec>, Vec<StoredReservation>) {
    let mut specs = Vec::new();
    let mut positions = BTreeMap::new();
    let mut records = Vec::with_capacity(fleet.reservations.len());
    for held in fleet.reservations() {
        let shape = (&held.wish.demand, &held.wish.labels);
        let spec_index = *positions.entry(shape).or_insert_with(|| {
            specs.push(held.wish.as_ref());
            u32::try_from(specs.len() - 1).unwrap_or(u32::MAX)
        });
        records.push(StoredReservation {
            id: held.id,
            wish: spec_index,
            gang: held.gang,
            place: held.place.clone(),
            charge: held.charge,
            expires_at: held.expires_at,
            meta: held.meta.clone(),
        });
    }
    (specs, records)
}

impl StoredReservation {
    fn into_record(self, specs: &[(Arc<PlacementSpec>, u64)]) -> Option<ReservationRecord> {
        let (spec, hash) = specs.get(usize::try_from(self.wish).ok()?)?;
        let held = Reservation {
            id: self.id,
            wish: Arc::clone(spec),
            gang: self.gang,
            place: self.place,
            charge: self.charge,
            expires_at: self.expires_at,
            meta: self.meta,
        };
        Some(ReservationRecord::new(held, *hash))
    }
}

pub(super) fn encode(fleet: &Fleet) -> Vec<u8> {
    let (specs, reservations) = shared_specs(fleet);
    codec::encode(&SnapshotOut {
        index: fleet.index,
        time: fleet.time,
        cell: fleet.cell,
        incarnation: fleet.incarnation,
        clusters: fleet.clusters().collect(),
        endpoints: fleet.endpoints().collect(),
        hosts: fleet.hosts().map(|host| HostOut::of(fleet, host)).collect(),
        datastores: fleet.datastores().collect(),
        images: fleet.images.values().map(AsRef::as_ref).collect(),
        containers: fleet.containers().collect(),
        wishes: specs,
        reservations,
        rules: fleet.rules().map(AsRef::as_ref).collect(),
        departed: fleet.departed.iter().collect(),
        keys: fleet.keys.iter().collect(),
        events_dropped: fleet.events.dropped(),
        events: fleet.events.iter().collect(),
        happenings_dropped: fleet.docker_events.dropped(),
        happenings: fleet.docker_events.iter().collect(),
        promises: fleet.last_placements.iter().collect(),
        roll_call: fleet
            .roll_call
            .as_ref()
            .map(|call| (call.since, call.awaited.iter().copied().collect())),
        feature_level: fleet.feature_level,
        speakers: fleet.replica_infos.iter().map(|(replica, info)| (*replica, *info)).collect(),
        tokens: fleet.tokens.stored().collect(),
        revoked: fleet.revocations(),
    })
}

/// Decodes a fleet, without rebuilding its names and indexes.
pub(super) fn decode(payload: &[u8]) -> Result<Fleet, FormatError> {
    fleet_of(codec::decode(payload, payload.len())?)
}

pub(super) fn fleet_of(read: SnapshotIn) -> Result<Fleet, FormatError> {
    if read.feature_level > FeatureLevel::NEWEST {
        return Err(FormatError::FeatureLevel {
            found: read.feature_level,
            newest: FeatureLevel::NEWEST,
        });
    }
    let mut departed = DepartedLog::default();
    for (id, record) in read.departed {
        departed.add(id, record);
    }
    let mut keys = IdempotencyKeys::default();
    for (key, key_record) in read.keys {
        keys.put(key, key_record);
    }
    let mut rules = RuleIndex::default();
    for rule in read.rules {
        rules.put(Arc::new(rule));
    }
    let mut tokens = Tokens::default();
    for token in read.tokens {
        tokens.put(token);
    }
    let specs: Vec<_> =
        read.wishes.into_iter().map(|spec| (spec.clone(), hash::placement_spec(&spec))).collect();
    let mut reservations = OrdMap::new();
    for record in read.reservations {
        let id = record.id;
        let held = record.into_record(&specs).ok_or_else(|| {
            FormatError::Contradiction(format!("{id} refers to a missing placement spec"))
        })?;
        reservations.insert(id, Arc::new(held));
    }
    Ok(Fleet {
        index: read.index,
        time: read.time,
        cell: read.cell,
        incarnation: read.incarnation,
        clusters: read.clusters.into_iter().map(|o| (o.id, Arc::new(o))).collect(),
        endpoints: read.endpoints.into_iter().map(|o| (o.id, Arc::new(o))).collect(),
        hosts: read.hosts.into_iter().map(|o| (o.id, Arc::new(o.into()))).collect(),
        datastores: read.datastores.into_iter().map(|o| (o.id, Arc::new(o))).collect(),
        images: read.images.into_iter().map(|o| ((o.id, o.meta.endpoint), Arc::new(o))).collect(),
        containers: read.containers.into_iter().map(|o| (o.id, o)).collect(),
        reservations,
        rules,
        departed,
        keys,
        events: EventLog::from_parts(read.events, read.events_dropped),
        docker_events: DockerEventLog::from_parts(read.happenings, read.happenings_dropped),
        last_placements: read.promises.into_iter().collect(),
        roll_call: read
            .roll_call
            .map(|(since, awaited)| RollCall { since, awaited: awaited.into_iter().collect() }),
        feature_level: read.feature_level,
        replica_infos: read.speakers.into_iter().collect(),
        tokens,
        revoked: RevocationList::new(read.revoked),
        ..Fleet::default()
    })
}
