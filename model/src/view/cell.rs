//! The cell and the responding replica.

use crate::revision::OpaqueRevision;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct CellView {
    pub cell: String,
    pub revision: OpaqueRevision,
    pub incarnation: u32,
    pub replica: ReplicaView,
    /// Number of container VMs by phase. Those on a dead host count as `lost` instead, and those on
    /// a host that may be dead as `unknown`.
    pub container_vms: BTreeMap<String, u64>,
    /// Number of reservations.
    pub placements: u64,
    pub build: String,
    /// Determines which commands the log may contain. Increases once every replica runs a release
    /// that supports a higher level.
    pub feature_level: u16,
    /// Present while a restored cell collects the running container VMs from its hosts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub roll_call: Option<RollCallView>,
}

/// A roll call: the resync after a restore. Nothing is started, stopped or deleted until each host
/// has reported its VMs or the cell has stopped waiting for it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RollCallView {
    pub since_ms: u64,
    /// Number of hosts that have not responded.
    pub awaited: u64,
    /// Names of the hosts that have not responded, at most 100.
    pub hosts: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ReplicaView {
    pub id: u64,
    /// `leader`, `follower`, `candidate` or `learner`.
    pub role: String,
    pub term: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub leader: Option<u64>,
    pub commit: u64,
    pub applied: u64,
}

/// The response of `/readyz`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ReadinessView {
    pub ready: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub leader: Option<u64>,
    /// Number of committed commands that this replica has not applied yet.
    pub lag: u64,
}
