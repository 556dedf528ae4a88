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
    /// The endpoint to which the caller's access is limited. Absent if the caller may access the
    /// whole cell.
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
    /// A summary of each cluster, in name order.
    pub clusters: Vec<ClusterSummaryView>,
    /// Problems that need attention, critical problems first. At most 10 for each kind of object.
    pub attention: Vec<AttentionView>,
    /// Number of problems that `attention` omits.
    pub attention_omitted: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ClusterSummaryView {
    pub name: String,
    /// Number of hosts by condition.
    pub hosts: BTreeMap<String, u64>,
    /// Number of container VMs and reservations on the cluster's hosts.
    pub placed: u32,
    /// Allocatable capacity of the hosts that are connected and not in maintenance, after
    /// overcommit and reserves.
    pub allocatable: ResourcesView,
    pub allocated: ResourcesView,
    /// The capacity that would be left after a host failure. Absent if the cluster has fewer than
    /// two hosts.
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
    /// Whether the problem is critical: container VMs are down or the cell cannot work. Other
    /// problems are warnings.
    pub critical: bool,
    /// `cell`, `cluster`, `host`, `datastore`, `endpoint`, `rule`, `container-vm`, `service`, `placement`, `volume`
    /// or `hold`.
    pub kind: String,
    /// The name of the object, `endpoint/name` for a container VM, service, volume or rule, or the ID of a
    /// hold or placement.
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
    /// At most 48 of the host's container VMs. Migrating and recovering VMs are included first.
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
    /// If the container VM is migrating, the other host of the migration.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub peer: Option<String>,
}
