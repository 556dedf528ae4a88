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
    /// Each shape once.
    pub wishes: Vec<Arc<PlacementSpec>>,
    pub items: Vec<PlaceItemRequest>,
    /// Set: all have a place, or none is held.
    pub gang: Option<GangId>,
    pub mode: PlaceMode,
    /// Of how many hosts an explanation gives each one's own reason.
    pub explain_hosts: usize,
}

/// One item of a placement request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PlaceItemRequest {
    /// Position in `wishes`.
    pub wish: u32,
    pub endpoint: EndpointId,
    /// The reservation's id, if one is held. A request that is repeated repeats it.
    pub id: ReservationId,
}

/// What becomes of a decision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PlaceMode {
    /// It is told and forgotten.
    Decide,
    /// The place is held, from its commit on; `None` holds until it is released.
    Hold { hold_ms: Option<u64> },
}

/// The placement of one item, proposed or reserved.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlacedItem {
    pub place: Placement,
    /// What holds it.
    pub reservation: Option<ReservationId>,
    /// What has to give way, or had to.
    pub victims: Vec<Victim>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlaceAnswer {
    /// Of the fleet that this is true of: the decision's, or the last commit's.
    pub revision_index: u64,
    /// In the order of the request.
    pub items: Vec<Result<PlacedItem, Box<Explanation>>>,
    /// Of a gang without a place: the first that has none, beside those before it. Every item then
    /// carries this one's explanation.
    pub blocker: Option<u32>,
}

/// The reason why a placement request failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PlaceFailure {
    /// The request cannot stand, whatever room there is.
    Rejected(Rejection),
    /// It was not decided in time.
    Full,
    NoLeader,
    /// Some of it may be held; asking again with the same ids tells.
    Unknown,
    TooLarge,
    Stopped,
    /// The schedulers' disk is nearly full.
    LowSpace,
}
