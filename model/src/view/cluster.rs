//! Clusters: hosts that share datastores, networks and policies.

use super::{MetaView, PolicyRequest, PolicyView, ResourcesView, RollingState, bounds};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ClusterView {
    pub id: String,
    pub name: String,
    #[serde(flatten)]
    pub meta: MetaView,
    pub policy: PolicyView,
    pub hosts: u32,
    /// Number of container VMs and reservations with allocations on the cluster's hosts.
    pub placed: u32,
    pub capacity: ResourcesView,
    pub charged: ResourcesView,
    /// Names of the other clusters to which this cluster's container VMs may fail over. Absent
    /// means any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failover_clusters: Option<Vec<String>>,
    /// Whether the whole cluster is being drained.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub draining: bool,
    /// The state of the cluster's current or last rolling maintenance.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rolling_maintenance: Option<RollingState>,
    #[serde(default)]
    pub cell_balancing: super::CellBalancingView,
}

/// The body of `POST /v1/clusters`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ClusterRequest {
    #[schemars(length(min = 1, max = bounds::NAME_MAX), regex(pattern = bounds::NAME))]
    pub name: String,
    /// Omitted fields take their default.
    #[serde(default)]
    pub policy: PolicyRequest,
}

/// The body of `PUT /v1/clusters/{cluster}/failover`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct FailoverRequest {
    /// Names or ids of the other clusters to which this cluster's container VMs may fail over. An
    /// empty list keeps the VMs in this cluster. If omitted, any cluster is allowed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Vec<String>", length(max = 1024), inner(length(min = 1, max = bounds::NAME_MAX), regex(pattern = bounds::NAME)))]
    pub clusters: Option<Vec<String>>,
}

/// The body of `POST /v1/clusters/{cluster}/drain`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct ClusterDrainRequest {
    /// Name or id of the target cluster. Defaults to the best host of any other cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = bounds::NAME_MAX), regex(pattern = bounds::NAME))]
    pub to_cluster: Option<String>,
    /// Also move container VMs that are pinned to the cluster, and pin them to their new cluster.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub move_pinned: bool,
}

/// The state of a cluster drain, with the container VMs that remain in the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ClusterDrainView {
    pub cell: String,
    pub cluster: String,
    pub draining: bool,
    /// The container VMs that still run in the cluster.
    pub left: Vec<super::LeavingView>,
    /// The number of stopped containers whose disks no other cluster reaches.
    pub stopped: u32,
    /// The stopped container VMs, unused volumes and images that only this cluster can reach.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub stored: Vec<super::LeavingStorageView>,
}

/// Why a container VM is in its cluster, and which clusters could take it now.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ClusterChoiceView {
    pub cell: String,
    /// The container VM's cluster. Absent before the first start, if the VM could start in several
    /// clusters.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster: Option<String>,
    pub reason: String,
    /// The clusters that the container VM's endpoint may use.
    pub clusters: Vec<ClusterFitView>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ClusterFitView {
    pub name: String,
    /// Whether a host in this cluster has capacity for the container VM and satisfies its placement
    /// rules.
    pub fits: bool,
    /// Why no host in this cluster fits the container VM.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub why: Option<String>,
}
