//! Planner decisions, as carried by `Placement` and `Reserve`. `apply` checks each item again.

use crate::cluster::host::NumaNodes;
use crate::ids::{ContainerId, DatastoreId, EndpointId, Epoch, GangId, HostId, ReservationId};
use crate::placement::explanation::Explanation;
use crate::placement::reservation::{Placement, PlacementSpec, Victim};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// What decisions were made on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Planned {
    /// Index of the fleet.
    pub at: u64,
    /// Names the planner, which also knew of all that it had decided itself. Random.
    pub by: u64,
}

/// Decisions on placement requests that are to be held.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reserve {
    pub planned: Planned,
    /// Each shape once; `ReserveItem::wish` is a position in it.
    pub wishes: Vec<Arc<PlacementSpec>>,
    pub items: Vec<ReserveItem>,
    /// Set: all items are taken, or none.
    pub gang: Option<GangId>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReserveItem {
    pub id: ReservationId,
    pub wish: u32,
    /// Owner; a command of `SYSTEM` may hold for any endpoint, others for their own only.
    pub endpoint: EndpointId,
    pub place: Placement,
    /// Counted from the leader's stamp; `None` holds until it is released.
    pub hold_ms: Option<u64>,
    /// Reservations that give way, of a lower priority; never container VMs.
    pub victims: Vec<Victim>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlaceItem {
    pub container: ContainerId,
    pub decision: Decision,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Decision {
    /// For a pending one: where its delta disk goes.
    Datastore(DatastoreId),
    /// For a waiting one: where it runs, under which epoch.
    Host { host: HostId, epoch: Epoch },
    /// The same, bound to NUMA nodes.
    Bound { host: HostId, epoch: Epoch, numa: NumaNodes },
    /// For a waiting one: these are to give way on the host; it goes on waiting until they have.
    Displace { host: HostId, victims: Vec<Victim> },
    /// For either: nowhere, and why.
    Nowhere(Explanation),
}
