//! Capacity queries: how many more identical requests fit.

use super::{PlacementItem, bounds};
use crate::revision::OpaqueRevision;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The body of `POST /v1/capacity`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct CapacityRequest {
    pub request: PlacementItem,
    /// Endpoint that would own the placements. Defaults to `system`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = bounds::NAME_MAX), regex(pattern = bounds::NAME))]
    pub endpoint: Option<String>,
    /// Stop counting once this many requests fit. Defaults to 100,000.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = bounds::CAPACITY_MAX))]
    pub most: Option<u64>,
}

/// How many more identical requests fit. Every count is capped at `most`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct CapacityView {
    pub cell: String,
    pub revision: OpaqueRevision,
    pub most: u64,
    pub now: u64,
    /// How many more requests fit in each cluster, considered separately.
    pub clusters: Vec<ClusterCapacityView>,
    /// How many more requests fit after the worst single host failure. Absent if no host is
    /// connected.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub after_loss: Option<AfterLossView>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ClusterCapacityView {
    pub cluster: String,
    pub now: u64,
}

/// The worst failure of a single host, after its container VMs have restarted elsewhere.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct AfterLossView {
    /// The host, or the selectors of the parameter `lose`.
    pub host: String,
    /// How many more requests fit after the failure.
    pub fit: u64,
    /// How many of the host's container VMs could not be placed.
    pub homeless: u64,
    /// How many host failures were simulated. The largest hosts are tried first.
    pub tried: u64,
    /// Whether every host failure was simulated.
    pub exact: bool,
}
