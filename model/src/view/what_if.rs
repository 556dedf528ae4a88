//! Simulations of host failures and drains.

use super::{ExplanationView, PlaceView, bounds};
use crate::revision::OpaqueRevision;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The part of [`WhatIfOptions`] that concerns hosts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(extend("oneOf" = [{"required": ["lose"]}, {"required": ["drain"]}]))]
pub struct WhatIfRequest {
    /// Names or ids of hosts that fail together.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "bounds::some_hosts")]
    pub lose: Option<Vec<String>>,
    /// Name or id of a host to drain.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(
        with = "String",
        length(min = 1, max = bounds::NAME_MAX),
        regex(pattern = bounds::NAME)
    )]
    pub drain: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct WhatIfView {
    pub cell: String,
    pub revision: OpaqueRevision,
    /// The container VMs and reservations on the failed or drained hosts, in placement order.
    pub moves: Vec<MoveView>,
    pub placed: u32,
    pub refused: u32,
    /// Names of the clusters whose failover is disarmed, or whose HA circuit breaker (brake) this
    /// failure would trip. Their moves happen only after an operator arms the cluster or releases
    /// the brake.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub suspended: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct MoveView {
    /// `container-vm` or `placement`.
    pub kind: String,
    pub id: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// Name of the current host of the container VM or reservation.
    pub from: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<PlaceView>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub explanation: Option<ExplanationView>,
}

/// The body of `POST /v1/what-if`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
#[schemars(rename = "WhatIfRequest")]
#[schemars(extend("oneOf" = [{"required": ["lose"]}, {"required": ["drain"]}, {"required": ["lose_cluster"]}, {"required": ["drain_hosts"]}]))]
pub struct WhatIfOptions {
    /// Selectors of the hosts that fail together, such as `h1` or `rack=r1`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "bounds::host_selectors")]
    pub lose: Option<Vec<String>>,
    /// Selector of the hosts that are drained together, such as `h1,h2` or `rack=r1`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String", length(min = 1, max = bounds::NAME_MAX), regex(pattern = bounds::HOSTS))]
    pub drain: Option<String>,
    /// Name or id of a cluster whose hosts all fail.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String", length(min = 1, max = bounds::NAME_MAX), regex(pattern = bounds::NAME))]
    pub lose_cluster: Option<String>,
    /// Like `drain`, with several selectors.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "bounds::host_selectors")]
    pub drain_hosts: Option<Vec<String>>,
}
