//! Planner decisions, as carried by `Place` and `Reserve`. `apply` checks each item again.

use crate::cluster::host::NumaNodes;
use crate::ids::{ContainerId, DatastoreId, EndpointId, Epoch, GangId, HostId, ReservationId};
use crate::placement::explanation::Explanation;
use crate::placement::reservation::{Placement, PlacementSpec, Victim};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// Identifies the state on which a planner based its decisions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Planned {
    /// The log index up to which the fleet state had been applied when the planner made its
    /// decisions.
    pub at: u64,
    /// Random ID of the planner that made the decisions. They account for the fleet state at log
    /// index `at`, and for all earlier decisions of the same planner.
    pub by: u64,
}

/// Decisions on placement requests that become reservations.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reserve {
    pub planned: Planned,
    /// The distinct placement specs. `ReserveItem::wish` is an index into this list.
    pub wishes: Vec<Arc<PlacementSpec>>,
    pub items: Vec<ReserveItem>,
    /// If set, the reservations in `items` form a gang with this ID: all of them are created, or
    /// none.
    pub gang: Option<GangId>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReserveItem {
    pub id: ReservationId,
    /// Index of the item's placement spec in [`Reserve::wishes`].
    pub wish: u32,
    /// The owner of the reservation. A `SYSTEM` command may reserve for any endpoint, and other
    /// commands only for their own endpoint.
    pub endpoint: EndpointId,
    /// The host and datastores to reserve.
    pub place: Placement,
    /// Lifetime of the reservation, counted from the leader's timestamp on this command. With
    /// `None`, the reservation lasts until it is released.
    pub hold_ms: Option<u64>,
    /// Lower-priority reservations to preempt. A reservation never preempts container VMs.
    pub victims: Vec<Victim>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlaceItem {
    pub container: ContainerId,
    pub decision: Decision,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Decision {
    /// Places the delta disk of a pending container VM on this datastore.
    Datastore(DatastoreId),
    /// Places a waiting container VM on this host, with this epoch.
    Host { host: HostId, epoch: Epoch },
    /// Like `Host`, and also binds the VM to NUMA nodes.
    Bound { host: HostId, epoch: Epoch, numa: NumaNodes },
    /// Preempts `victims` on `host` to free capacity for a waiting container VM. That VM keeps
    /// waiting until the victims have left the host.
    Displace { host: HostId, victims: Vec<Victim> },
    /// No placement was found for a pending or waiting container VM, for this reason.
    Nowhere(Explanation),
}
