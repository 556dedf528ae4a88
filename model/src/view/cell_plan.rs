//! The balancing plan for the whole cell, and a cluster's settings for it.

use crate::availability::BalancingMode;
use crate::cell_balancing::CellBalancing;
use crate::revision::OpaqueRevision;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A cluster's settings for balancing between clusters and between datastores. A move needs the mode
/// of every cluster that it concerns.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct CellBalancingView {
    /// The mode for moves into and out of the cluster.
    pub clusters: BalancingMode,
    /// The mode for the datastores that the cluster's hosts reach.
    pub storage: BalancingMode,
    /// Storage balancing keeps the used space of a datastore below this percentage.
    #[schemars(range(min = CellBalancing::THRESHOLD_MIN, max = CellBalancing::THRESHOLD_MAX))]
    pub space_threshold_percent: u8,
}

impl Default for CellBalancingView {
    fn default() -> Self {
        CellBalancing::DEFAULT.into()
    }
}

impl From<CellBalancing> for CellBalancingView {
    fn from(CellBalancing { clusters, storage, space_threshold }: CellBalancing) -> Self {
        CellBalancingView { clusters, storage, space_threshold_percent: space_threshold }
    }
}

impl From<CellBalancingView> for CellBalancing {
    fn from(view: CellBalancingView) -> Self {
        let CellBalancingView { clusters, storage, space_threshold_percent } = view;
        CellBalancing { clusters, storage, space_threshold: space_threshold_percent }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct CellPlanView {
    pub cell: String,
    pub revision: OpaqueRevision,
    /// In execution order.
    pub moves: Vec<PlannedMoveView>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PlannedMoveView {
    pub kind: PlannedMoveKind,
    /// The container VM or volume, as `endpoint/name`.
    pub name: String,
    /// A cluster, host or datastore, according to `kind`.
    pub from: String,
    pub to: String,
    pub reason: String,
    /// The cost: an estimate of the memory and disk contents to copy.
    pub bytes: u64,
    /// The gain: the load of `from` before the move, and after it.
    pub load_before_millionths: u64,
    pub load_after_millionths: u64,
    /// Whether this request started the move.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub started: bool,
    /// Numbers of the migrations that this request started for the move.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub migrations: Vec<u64>,
    /// Why this request could not start the move.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub refused: Option<String>,
}

/// A container VM moves to another `cluster`, or to another `host` of its cluster. A `delta-disk`
/// or `volume` moves to another datastore.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum PlannedMoveKind {
    Cluster,
    Host,
    DeltaDisk,
    Volume,
}
