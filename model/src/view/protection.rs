//! The protection of workloads, the risks of a cell, and previews of planned operations.

use super::{ClusterDrainRequest, MoveView, RollingRequest, ShutdownRequest, bounds};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RisksView {
    pub cell: String,
    /// The time of the assessment, in milliseconds since the Unix epoch. A large cell reuses assessments.
    pub assessed_at_ms: u64,
    /// Open risks come first.
    pub items: Vec<RiskView>,
}

/// One cause for which a failure would stop workloads or lose data.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RiskView {
    /// The cause, the object that has it, and the loss, joined by `/`.
    pub id: String,
    pub cause: String,
    /// `host`, `cluster`, or `domain:LEVEL`. Absent if the risk is not about a loss of hosts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub loss: Option<String>,
    pub summary: String,
    /// The command or change that removes the risk.
    pub remedy: String,
    /// Number of container VMs, services or volumes at risk. 0 for a risk of a cluster or the cell.
    pub count: u64,
    /// The first 100 of them, as `endpoint/name`.
    pub affected: Vec<String>,
    pub accepted: bool,
}

/// The body of `POST /v1/risks/acceptance`, and its response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RiskAcceptance {
    #[schemars(length(min = 1, max = 1024), regex(pattern = bounds::TEXT))]
    pub id: String,
    pub accepted: bool,
}

/// The failures that a container VM or service would survive.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ProtectionView {
    pub assessed_at_ms: u64,
    /// Empty if it did not run on a connected host at the time of the assessment.
    pub losses: Vec<LossOutcomeView>,
    /// The datastores without any one of which it stops.
    pub datastores: Vec<String>,
    pub volumes: Vec<VolumeProtectionView>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LossOutcomeView {
    /// `host`, `cluster`, or `domain:LEVEL`.
    pub loss: String,
    /// `serves`, `restarts`, `waits` for an operator, or `stays-down`.
    pub outcome: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct VolumeProtectionView {
    pub name: String,
    /// The start of its newest backup that berth has not deleted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backed_up_at_ms: Option<u64>,
}

/// The body of `POST /v1/previews`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "kind", rename_all = "kebab-case", deny_unknown_fields)]
#[non_exhaustive]
pub enum PreviewRequest {
    Drain {
        /// Selectors of the hosts, such as `h1` or `rack=r1`.
        #[schemars(schema_with = "bounds::host_selectors")]
        hosts: Vec<String>,
    },
    Shutdown {
        #[schemars(length(min = 1, max = bounds::NAME_MAX), regex(pattern = bounds::NAME))]
        host: String,
        options: ShutdownRequest,
    },
    ClusterDrain {
        #[schemars(length(min = 1, max = bounds::NAME_MAX), regex(pattern = bounds::NAME))]
        cluster: String,
        options: ClusterDrainRequest,
    },
    RollingMaintenance {
        #[schemars(length(min = 1, max = bounds::NAME_MAX), regex(pattern = bounds::NAME))]
        cluster: String,
        options: RollingRequest,
    },
    Balance {
        /// Absent for the plan of the whole cell.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        #[schemars(length(min = 1, max = bounds::NAME_MAX), regex(pattern = bounds::NAME))]
        cluster: Option<String>,
    },
    /// The hosts enter maintenance, and keep their container VMs.
    Maintenance {
        #[schemars(schema_with = "bounds::host_selectors")]
        hosts: Vec<String>,
    },
    DatastoreDrain {
        #[schemars(length(min = 1, max = bounds::NAME_MAX), regex(pattern = bounds::NAME))]
        datastore: String,
        options: super::DrainRequest,
    },
    Migration {
        #[schemars(length(min = 1, max = 1024))]
        container: String,
        options: super::MigrationOptions,
    },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PreviewView {
    /// The running container VMs and the reservations on the hosts.
    pub moves: Vec<MoveView>,
    /// The risks that the operation would add, each with only the workloads that are newly at risk.
    pub risks: Vec<RiskView>,
    /// The reasons why the operation may not finish as `moves` predicts.
    #[serde(default)]
    pub obstacles: Vec<String>,
    #[serde(default)]
    pub disks: Vec<DiskMoveView>,
}

impl PreviewView {
    /// The start of the obstacle of hosts that must not be powered off.
    pub const NEEDS_SCHEDULER: &str = "the cell has no leader without";
}

/// A disk that would move from one datastore to another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DiskMoveView {
    /// `delta-disk` or `volume`.
    pub kind: String,
    /// The container VM or volume, as `endpoint/name`.
    pub name: String,
    pub from: String,
    pub to: String,
}
