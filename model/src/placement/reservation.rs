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
