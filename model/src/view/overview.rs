//! Summaries whose size does not depend on the number of container VMs.

use super::ResourcesView;
use crate::Access;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The caller of a request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct CallerView {
    pub cell: String,
    /// The name of the token, the subject of the certificate, or `local`.
    pub name: String,
    pub role: Access,
    /// The endpoint to which its access is limited. Absent for the whole cell.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub endpoint: Option<String>,
}

/// The health and capacity of the cell. A tenant sees only its own container VMs and problems.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct OverviewView {
    pub cell: String,
    /// Number of hosts by condition.
    pub hosts: BTreeMap<String, u64>,
    /// Number of container VMs by phase. Those on a dead host count as `lost` instead, and those on
    /// a host that may be dead as `unknown`.
    pub container_vms: BTreeMap<String, u64>,
    /// Number of migrations in progress.
    pub migrations: u64,
    /// In name order.
    pub clusters: Vec<ClusterSummaryView>,
    /// Critical problems first. At most 10 of each kind.
    pub attention: Vec<AttentionView>,
    /// Number of problems that `attention` omits.
    pub attention_omitted: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ClusterSummaryView {
    pub name: String,
    /// Number of hosts by condition.
    pub hosts: BTreeMap<String, u64>,
    /// Number of container VMs and reservations on its hosts.
    pub placed: u32,
    /// Allocatable capacity of the hosts that are connected and not in maintenance, after
    /// overcommit and reserves.
    pub allocatable: ResourcesView,
    pub allocated: ResourcesView,
    /// Absent for fewer than two hosts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub headroom: Option<HeadroomView>,
}

/// The capacity left after the loss of the largest host, or of as many hosts as admission control
/// tolerates. Negative if the load would not fit. It ignores fragmentation and rules.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct HeadroomView {
    pub cpu_millis: i64,
    pub memory_bytes: i64,
}

/// A problem that needs attention.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct AttentionView {
    /// Whether container VMs are down or the cell cannot work. Otherwise it is a warning.
    pub critical: bool,
    /// `cell`, `cluster`, `host`, `datastore`, `endpoint`, `rule` or `container-vm`.
    pub kind: String,
    /// The name of the object, or `endpoint/name` for a container VM or a rule.
    pub name: String,
    pub summary: String,
}

/// A host with the container VMs on it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct MapHostView {
    pub name: String,
    /// The host's condition, with the same values as in `GET /v1/hosts`.
    pub condition: String,
    /// Allocatable capacity, after overcommit and reserves.
    pub allocatable: ResourcesView,
    pub allocated: ResourcesView,
    /// At most 48. Those that are migrating or recovering are included first.
    pub container_vms: Vec<MapVmView>,
    /// Number of container VMs that `container_vms` omits.
    pub omitted: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct MapVmView {
    pub name: String,
    pub endpoint: String,
    /// `starting`, `running`, `leaving` or `arriving` in a migration, `unknown` on an unresponsive
    /// host, `lost` on a dead host, or `recovering` after a failover.
    pub state: String,
    /// The other host of its migration.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub peer: Option<String>,
}
