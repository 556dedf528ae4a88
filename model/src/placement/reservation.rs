//! Reservations: placements that a request asked to keep.
//!
//! A reservation uses capacity on its host and datastores like a running container VM. It ends when
//! it is released, when it expires, or when a container VM is created on it.

use crate::cluster::host::NumaNodes;
use crate::ids::{ContainerId, DatastoreId, GangId, HostId, ReservationId};
use crate::meta::Meta;
use crate::placement::demand::Demand;
use crate::units::{Resources, Timestamp};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reservation {
    pub id: ReservationId,
    pub wish: Arc<PlacementSpec>,
    pub gang: Option<GangId>,
    pub place: Placement,
    /// What is charged on the host.
    pub charge: Resources,
    /// `None` holds until it is released.
    pub expires_at: Option<Timestamp>,
    /// The labels of the request are stored in the placement spec.
    pub meta: Meta,
}

impl Reservation {
    /// Label in its `meta` of one that holds room for a migration: the id of the container VM.
    pub const MIGRATION_OF: &str = "berth.migration-of";

    /// Such a one is no client's: it is not shown, released or charged to a quota.
    pub fn is_for_migration(&self) -> bool {
        self.meta.labels.contains_key(Self::MIGRATION_OF)
    }
}

/// The demand and labels of a placement request. Identical requests share one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlacementSpec {
    pub demand: Demand,
    /// What rules select by.
    pub labels: BTreeMap<String, String>,
}

impl PlacementSpec {
    /// Completes the demand and labels of a container VM that is created on a reservation of this
    /// spec. Its own values take precedence. The caller fills in CPU, memory, disk and priority,
    /// because a `Demand` cannot leave them unset.
    pub fn pass_on(&self, demand: &mut Demand, labels: &mut BTreeMap<String, String>) {
        fn fill<T: Clone>(own: &mut BTreeMap<String, T>, reserved: &BTreeMap<String, T>) {
            for (name, value) in reserved {
                own.entry(name.clone()).or_insert_with(|| value.clone());
            }
        }
        let reserved = &self.demand;
        fill(labels, &self.labels);
        fill(&mut demand.resources, &reserved.resources);
        fill(&mut demand.host_labels, &reserved.host_labels);
        fill(&mut demand.datastore_labels, &reserved.datastore_labels);
        demand.networks.extend(reserved.networks.iter().cloned());
        if demand.memory_reservation == crate::Bytes::ZERO {
            demand.memory_reservation = reserved.memory_reservation.min(demand.memory_class());
        }
        demand.shares.cpu = demand.shares.cpu.or(reserved.shares.cpu);
        demand.shares.memory = demand.shares.memory.or(reserved.shares.memory);
        demand.numa = demand.numa.or(reserved.numa);
        demand.cluster = demand.cluster.or(reserved.cluster);
        demand.host = demand.host.or(reserved.host);
        demand.datastore = demand.datastore.or(reserved.datastore);
    }
}

/// A placement: a host and datastores, chosen together.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Placement {
    pub host: HostId,
    /// Bound to these, if the demand names a width.
    pub numa: NumaNodes,
    /// For the delta, if the demand has one.
    pub delta: Option<DatastoreId>,
    /// For each of the demand's other disks, in order.
    pub disks: Vec<DatastoreId>,
}

/// What has to give way for a placement.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Victim {
    ContainerVm(ContainerId),
    Reservation(ReservationId),
}
