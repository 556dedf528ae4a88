//! Placement requests and their responses.

use berth_model::command::Principal;
use berth_model::{
    EndpointId, Explanation, GangId, Placement, PlacementSpec, Rejection, RequestId, ReservationId,
    Victim,
};
use std::sync::Arc;

/// A request for one or more placements, decided together or independently.
#[derive(Clone, Debug)]
pub struct PlaceBatch {
    pub principal: Principal,
    pub request_id: RequestId,
    /// W3C trace context, if the client sent one.
    pub traceparent: Option<String>,
    /// The distinct placement specs. Items refer to them by position.
    pub wishes: Vec<Arc<PlacementSpec>>,
    pub items: Vec<PlaceItemRequest>,
    /// If set, either all items are placed or none is.
    pub gang: Option<GangId>,
    pub mode: PlaceMode,
    /// Maximum number of hosts for which the explanation of a refusal lists an individual reason.
    pub explain_hosts: usize,
}

/// One item of a placement request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PlaceItemRequest {
    /// Position of the item's spec in `wishes`.
    pub wish: u32,
    pub endpoint: EndpointId,
    /// Id of the reservation, if one is created. A retried request must use the same id.
    pub id: ReservationId,
}

/// Whether a request is a dry run or reserves its placements.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PlaceMode {
    /// A dry run: returns the placement without reserving it.
    Decide,
    /// Reserves the placement for `hold_ms` from the commit, or until it is released if `None`.
    Hold { hold_ms: Option<u64> },
}

/// The placement of one item, proposed or reserved.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlacedItem {
    /// The chosen host and datastores.
    pub place: Placement,
    /// The reservation that holds the placement. `None` for a dry run.
    pub reservation: Option<ReservationId>,
    /// The victims that the placement preempts, or would preempt in a dry run.
    pub victims: Vec<Victim>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlaceAnswer {
    /// Raft log index at which the response is valid: that of the fleet state on which the items
    /// were decided, or of the request's last committed `Reserve` command.
    pub revision_index: u64,
    /// One result per item, in request order.
    pub items: Vec<Result<PlacedItem, Box<Explanation>>>,
    /// For a gang that does not fit, the first item that cannot be placed after the earlier items.
    /// All items then carry that item's explanation.
    pub blocker: Option<u32>,
}

/// The reason why a placement request failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PlaceFailure {
    /// The request was rejected for a reason that more capacity would not fix.
    Rejected(Rejection),
    /// The request was not decided before its deadline.
    Full,
    NoLeader,
    /// Some items may be reserved. Repeat the request with the same ids to find out.
    Unknown,
    TooLarge,
    Stopped,
    /// The schedulers' disk is nearly full.
    LowSpace,
}
