//! Clusters: hosts that share datastores, networks and policies.

use super::{MetaView, PolicyRequest, PolicyView, ResourcesView, bounds};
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
    /// Number of container VMs and reservations with allocations on its hosts.
    pub placed: u32,
    pub capacity: ResourcesView,
    pub charged: ResourcesView,
    /// Names of the other clusters to which its container VMs may fail over. Absent means any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failover_clusters: Option<Vec<String>>,
    /// Whether the whole cluster is being drained.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub draining: bool,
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
    /// Names or ids of the other clusters to which its container VMs may fail over. An empty list
    /// keeps them in the cluster. If omitted, any cluster is allowed.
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

/// What is left in a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ClusterDrainView {
    pub cell: String,
    pub cluster: String,
    pub draining: bool,
    /// The container VMs that still run in it.
    pub left: Vec<super::LeavingView>,
    /// The number of stopped containers whose disks no other cluster reaches. A drain leaves them.
    pub stopped: u32,
}

/// Why a container VM is in its cluster, and which clusters could take it now.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ClusterChoiceView {
    pub cell: String,
    /// Absent before its first start, if it could start in several.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster: Option<String>,
    pub reason: String,
    /// The clusters of its endpoint.
    pub clusters: Vec<ClusterFitView>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ClusterFitView {
    pub name: String,
    /// Whether a host there has the capacity for it, and satisfies its rules.
    pub fits: bool,
    /// Why no host does.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub why: Option<String>,
}
