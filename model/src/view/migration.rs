//! Migrations, host drains and balancing proposals.

use super::bounds;
use crate::availability::{BalancingGoal, BalancingMode, ShutdownPolicy};
use crate::mobility::{Cause, MigrationMode};
use crate::revision::OpaqueRevision;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The body of `POST /v1/container-vms/{container}/migrate`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct MigrationRequest {
    /// Name or id of the target host. Defaults to the best host that fits.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = bounds::NAME_MAX), regex(pattern = bounds::NAME))]
    pub to: Option<String>,
    /// Stop the container VM and start it on the target, instead of migrating it live.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub cold: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct MigrationView {
    pub cell: String,
    /// Migration number in the cell, starting at 1.
    pub number: u64,
    /// Id of the container VM.
    pub container: String,
    /// The container VM's name at the time of the migration.
    pub name: String,
    pub endpoint: String,
    pub from: String,
    pub to: String,
    pub manner: MigrationMode,
    pub cause: Cause,
    /// A human-readable description of the cause.
    pub reason: String,
    /// `going` or `cancelling` while the migration is in progress, then `moved`, `failed` or
    /// `cancelled`.
    pub state: String,
    /// Why the migration failed or was cancelled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub why: Option<String>,
    pub began_at_ms: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended_at_ms: Option<u64>,
    /// For a completed live migration: how long the guest was paused.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub downtime_ms: Option<u64>,
    /// For a completed migration: the amount of memory (live) or disk data (cold) transferred.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sent_bytes: Option<u64>,
    /// Memory and disk data still to transfer. Present for a migration in progress, after its first
    /// seconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub left_bytes: Option<u64>,
    /// Total memory and disk data of a migration in progress. This value and `left_bytes` grow as
    /// the guest writes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub total_bytes: Option<u64>,
}

/// The migrations of one container VM and of the VMs that affinity rules require to move with it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct MigrationsView {
    pub migrations: Vec<MigrationView>,
}

/// The body of `POST /v1/hosts/{host}/shutdown`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ShutdownRequest {
    /// Whether the host reboots and returns soon.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub reboot: bool,
    /// Defaults to the cluster's shutdown policy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub policy: Option<ShutdownPolicy>,
}

/// The container VMs left on a host. For a host that is not being drained, a preview of the drain.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct HostDrainView {
    pub cell: String,
    pub revision: OpaqueRevision,
    pub host: String,
    /// When the drain started. Absent if the host is not being drained or shut down.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub since_ms: Option<u64>,
    /// The shutdown policy in effect, if the host is about to be powered off.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shutdown: Option<ShutdownPolicy>,
    /// The remaining container VMs, in the order in which they leave.
    pub left: Vec<LeavingView>,
    /// Names of container VMs that were stopped for the shutdown and restart on this host.
    pub frozen: Vec<String>,
    /// Ids of client reservations on the host. The drain moves each as soon as another host has room.
    pub placements: Vec<String>,
}

/// The stored objects that no other host or cluster can reach. Only the drain of a cluster moves them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct StrandedView {
    pub items: Vec<StrandedItemView>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct StrandedItemView {
    /// `volume`, `container-vm` (the delta disk of a stopped container VM) or `image`.
    pub kind: String,
    pub name: String,
    pub endpoint: String,
    pub datastore: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LeavingView {
    /// Id of the container VM.
    pub id: String,
    pub name: String,
    pub state: LeavingState,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub manner: Option<MigrationMode>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub why: Option<String>,
}

/// A stored object that a cluster's drain has yet to move.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LeavingStorageView {
    /// `container-vm` (the disks of a stopped container VM), `volume` or `image`.
    pub kind: String,
    /// The object, as `endpoint/name`.
    pub name: String,
    pub state: LeavingState,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub why: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum LeavingState {
    Moving,
    /// The container VM is waiting for its turn to move, or for a temporary condition to clear.
    Waiting,
    /// The container VM's last migration failed and will be retried.
    Failed,
    /// The container VM cannot move until an operator intervenes.
    Held,
}

/// Balancing proposals for a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct AdviceView {
    pub cell: String,
    pub revision: OpaqueRevision,
    pub cluster: String,
    pub mode: BalancingMode,
    /// The cluster's balancing goal. `reservations` replaces `use` if the responding replica has no
    /// usage measurements.
    pub goal: BalancingGoal,
    /// The imbalance after the migrations in progress have finished.
    pub before: ImbalanceView,
    /// The imbalance after the migrations in progress and all proposed migrations have finished.
    pub after: ImbalanceView,
    /// The proposals, in execution order.
    pub proposals: Vec<ProposalView>,
    /// Hosts in use that could all be emptied and powered off.
    pub could_be_emptied: Vec<String>,
}

/// Standard deviation of utilization across the hosts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ImbalanceView {
    pub cpu_millionths: u64,
    pub memory_millionths: u64,
}

/// Migrations that start together.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ProposalView {
    pub cause: Cause,
    pub reason: String,
    pub moves: Vec<ProposedMoveView>,
    /// Numbers of the migrations that this request started for the proposal.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub begun: Vec<u64>,
    /// Why this request could not start the proposal. Later proposals were not tried.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub refused: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ProposedMoveView {
    /// Id of the container VM.
    pub id: String,
    pub name: String,
    pub from: String,
    pub to: String,
    pub manner: MigrationMode,
}

/// The body of `POST /v1/container-vms/{container}/migrate`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
#[schemars(rename = "MigrationRequest")]
pub struct MigrationOptions {
    /// Name or id of the target host, in any cluster. Defaults to the best host that fits.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = bounds::NAME_MAX), regex(pattern = bounds::NAME))]
    pub to: Option<String>,
    /// Name or id of the target cluster. Defaults to the container VM's current cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = bounds::NAME_MAX), regex(pattern = bounds::NAME))]
    pub to_cluster: Option<String>,
    /// Stop the container VM and start it on the target, instead of migrating it live.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub cold: bool,
    /// Name or id of a datastore to which the migration moves the delta disk and the disk volumes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = bounds::NAME_MAX), regex(pattern = bounds::NAME))]
    pub datastore: Option<String>,
    /// Migrate cold if a live migration is refused.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub allow_cold: bool,
}

/// The drains of several hosts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct HostDrainsView {
    pub items: Vec<HostDrainView>,
}
