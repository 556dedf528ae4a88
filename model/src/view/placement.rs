//! Placement decisions and reservations.

use super::{
    DemandRequest, DemandView, DiskRequest, ExplanationView, MetaView, ResourcesView, bounds,
};
use crate::revision::OpaqueRevision;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The body of `POST /v1/placements`: one request, a batch, or a gang that is placed all or
/// nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(extend("oneOf" = [
    {"required": ["request"]}, {"required": ["batch"]}, {"required": ["gang"]}
]))]
pub struct PlacementRequest {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "PlacementItem")]
    pub request: Option<PlacementItem>,
    /// Requests that are placed or refused independently.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Vec<PlacementItem>", length(min = 1, max = bounds::BATCH_MAX))]
    pub batch: Option<Vec<PlacementItem>>,
    /// Requests that are placed all or nothing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Vec<PlacementItem>", length(min = 1, max = bounds::BATCH_MAX))]
    pub gang: Option<Vec<PlacementItem>>,
    /// Owning endpoint. Defaults to `system`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = bounds::NAME_MAX), regex(pattern = bounds::NAME))]
    pub endpoint: Option<String>,
    /// Reserve the chosen placements.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub reserve: bool,
    /// With `reserve`: lifetime of the reservations. By default they last until they are released.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = bounds::HOLD_MAX))]
    pub hold_seconds: Option<u64>,
    /// Maximum number of per-host reasons in each refusal. The counts cover all hosts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 0, max = bounds::EXPLAIN_MAX))]
    pub explain_hosts: Option<u32>,
}

/// One placement request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct PlacementItem {
    #[serde(default)]
    pub demand: DemandRequest,
    /// Disks in addition to the delta disk.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = bounds::DISKS_MAX))]
    pub disks: Vec<DiskRequest>,
    /// Names of networks that the host must reach.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(schema_with = "bounds::networks")]
    pub networks: Vec<String>,
    /// Labels that rules select by.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(schema_with = "bounds::labels")]
    pub labels: BTreeMap<String, String>,
}

/// The response to `POST /v1/placements`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PlacementsView {
    pub cell: String,
    /// The revision on which the decisions were based.
    pub revision: OpaqueRevision,
    /// One decision per request, in request order.
    pub items: Vec<DecisionView>,
    pub placed: u32,
    pub refused: u32,
    /// Id of the gang, if it was reserved.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gang: Option<String>,
}

/// The placement of one request, or why there is none.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DecisionView {
    /// Id of the reservation, if one was made.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub place: Option<PlaceView>,
    /// Container VMs and reservations that are, or would be, preempted.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub victims: Vec<VictimView>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub explanation: Option<ExplanationView>,
}

/// A placement: a host and datastores, chosen together.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PlaceView {
    pub cluster: String,
    pub host: String,
    /// Datastore of the delta disk, if there is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub datastore: Option<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub disks: Vec<DiskPlaceView>,
    /// Indexes of the host's NUMA nodes that the placement is bound to.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub numa_nodes: Vec<u16>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DiskPlaceView {
    pub name: String,
    pub datastore: String,
}

/// A preempted container VM or reservation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct VictimView {
    /// `container-vm` or `placement`.
    pub kind: String,
    pub id: String,
}

/// A reservation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ReservationView {
    pub id: String,
    #[serde(flatten)]
    pub meta: MetaView,
    pub place: PlaceView,
    /// Resources allocated on the host.
    pub charged: ResourcesView,
    pub demand: DemandView,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gang: Option<String>,
    /// Milliseconds since 1970 UTC. Absent if the reservation lasts until it is released.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_at_ms: Option<u64>,
}

/// The body of `PATCH /v1/placements/{placement}`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ExtendRequest {
    /// Lifetime from now. If absent, the reservation lasts until it is released.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = bounds::HOLD_MAX))]
    pub hold_seconds: Option<u64>,
}
