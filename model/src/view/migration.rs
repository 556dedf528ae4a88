//! Moves of container VMs: those that are asked for and made, those that empty a host, those that are advised.

use super::bounds;
use crate::availability::{BalancingGoal, BalancingMode, ShutdownPolicy};
use crate::mobility::{Cause, Manner};
use crate::revision::OpaqueRevision;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The body of `POST /v1/container-vms/{container}/migrate`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct MigrationRequest {
    /// Name or id of a host; the best that takes it if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = bounds::NAME_MAX), regex(pattern = bounds::NAME))]
    pub to: Option<String>,
    /// By a stop and a start.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub cold: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct MigrationView {
    pub cell: String,
    /// From 1, in the cell.
    pub number: u64,
    /// Id of the container VM.
    pub container: String,
    /// Its name at the time.
    pub name: String,
    pub endpoint: String,
    pub from: String,
    pub to: String,
    pub manner: Manner,
    pub cause: Cause,
    /// The same for people.
    pub reason: String,
    /// `going` or `cancelling` while it is open; then `moved`, `failed` or `cancelled`.
    pub state: String,
    /// Why it did not move, or is not to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub why: Option<String>,
    pub began_at_ms: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended_at_ms: Option<u64>,
    /// Of a live one that moved: how long its guest stood still.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub downtime_ms: Option<u64>,
    /// Of the same: what of its memory went from host to host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sent_bytes: Option<u64>,
    /// Of one that is open, after its first seconds: what of its memory and its disks has yet to go.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub left_bytes: Option<u64>,
    /// Of the same: all of that. Both grow by what is written meanwhile.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub total_bytes: Option<u64>,
}

/// That of one container VM, and those of all that rules keep with it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct MigrationsView {
    pub migrations: Vec<MigrationView>,
}

/// The body of `POST /v1/hosts/{host}/shutdown`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ShutdownRequest {
    /// It will be back soon.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub reboot: bool,
    /// The cluster's if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub policy: Option<ShutdownPolicy>,
}

/// What is left on a host; of one that is not drained, how that would go.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct HostDrainView {
    pub cell: String,
    pub revision: OpaqueRevision,
    pub host: String,
    /// Absent while it is neither drained nor shut down.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub since_ms: Option<u64>,
    /// What is done because it is about to be switched off.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shutdown: Option<ShutdownPolicy>,
    /// In the order in which they leave.
    pub left: Vec<LeavingView>,
    /// Names of container VMs that were stopped for its shutdown, and start there again.
    pub frozen: Vec<String>,
    /// Ids of places that clients hold there. Nothing moves them.
    pub placements: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LeavingView {
    /// Of the container VM.
    pub id: String,
    pub name: String,
    pub state: LeavingState,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub manner: Option<Manner>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub why: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum LeavingState {
    Moving,
    /// For its turn, or for something that passes by itself.
    Waiting,
    /// Its last migration did not move it; it is tried again.
    Failed,
    /// It stays until somebody changes something.
    Held,
}

/// What should move in a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct AdviceView {
    pub cell: String,
    pub revision: OpaqueRevision,
    pub cluster: String,
    pub mode: BalancingMode,
    /// The cluster's; but `reservations` for `use` where the asked replica has no measurements.
    pub goal: BalancingGoal,
    /// Once what is under way has arrived.
    pub before: ImbalanceView,
    /// Once all proposals have, too.
    pub after: ImbalanceView,
    /// In their order.
    pub proposals: Vec<ProposalView>,
    /// Hosts in use that could all be emptied, and switched off.
    pub could_be_emptied: Vec<String>,
}

/// Standard deviations over the hosts of the share of each that is taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ImbalanceView {
    pub cpu_millionths: u64,
    pub memory_millionths: u64,
}

/// Moves that begin together.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ProposalView {
    pub cause: Cause,
    pub reason: String,
    pub moves: Vec<ProposedMoveView>,
    /// Numbers of the migrations that this request began for it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub begun: Vec<u64>,
    /// Why this request could not; those after it were not tried.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub refused: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ProposedMoveView {
    /// Of the container VM.
    pub id: String,
    pub name: String,
    pub from: String,
    pub to: String,
    pub manner: Manner,
}
