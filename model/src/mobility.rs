//! The fleet's records of migrations and host drains, and the reasons to refuse a migration.
//!
//! The orders for the two nodes of a live migration are in [`crate::migration`].

use crate::availability::ShutdownPolicy;
use crate::ids::{ClusterId, ContainerId, DatastoreId, EndpointId, Epoch, HostId};
use crate::migration::{Copies, MigrationCost, MigrationNumber, MigrationOrder, Progress};
use crate::placement::explanation::{Explanation, PlacementRefusal};
use crate::units::{Bytes, Timestamp};
use serde::{Deserialize, Serialize};

#[doc(hidden)]
pub use crate::compat::in_mobility::*;

/// A request to migrate one container VM to another host. `manner` selects live or cold migration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Move {
    pub container: ContainerId,
    pub to: HostId,
    pub manner: MigrationMode,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "kebab-case")]
// Generated clients name their type after the schema.
#[schemars(rename = "Manner")]
pub enum MigrationMode {
    /// The container VM keeps running.
    Live,
    /// The container VM is stopped, and started on the target. Of a container VM that is not running, only
    /// the disks move.
    Cold,
}

/// A request that a migration takes a container VM's disks to one datastore.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskMove {
    pub container: ContainerId,
    pub to: DatastoreId,
    /// Whether the disk volumes move along with the delta disk.
    pub with_volumes: bool,
}

/// Why a migration was started.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MigrationReason {
    pub cause: Cause,
    /// A human-readable explanation, truncated to [`MigrationReason::TEXT_MAX`] characters.
    pub text: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Cause {
    Operator,
    /// The container VM's host is being drained.
    Drain,
    Balance,
    /// The container VM violates a required placement rule on its current host.
    Rule,
    /// The container VM returns to a host that its placement rules prefer, or that it left because
    /// of maintenance.
    MoveBack,
    /// After a restore, the cell found the container VM already on another host. This cause cannot
    /// be requested.
    Found,
}

/// The record of one migration. `manner` is live or cold, and `since` is the start time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Migration {
    pub number: MigrationNumber,
    pub container: ContainerId,
    /// The container's name at the time of the migration. The migration record outlives the
    /// container VM.
    pub name: String,
    pub endpoint: EndpointId,
    /// The epoch of the run on the source host.
    pub epoch: Epoch,
    pub cluster: ClusterId,
    pub from: HostId,
    pub to: HostId,
    pub manner: MigrationMode,
    pub reason: MigrationReason,
    pub since: Timestamp,
    /// `address:port` of the target node's stream listener. This field, `bandwidth` and `seconds`
    /// keep the values that they had when the migration started. See [`MigrationOrder`].
    pub address: String,
    pub bandwidth: Option<Bytes>,
    pub seconds: u32,
    pub copies: Copies,
    /// The progress that the source last reported.
    pub progress: Option<Progress>,
    /// Set if cancellation of the migration was requested, with the reason. A live migration still
    /// completes if its nodes have already handed the VM over to the target.
    pub cancelled: Option<String>,
    /// The end time and outcome. `None` while the migration is in progress.
    pub ended: Option<(Timestamp, MigrationOutcome)>,
}

/// How a migration ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MigrationOutcome {
    /// The VM has moved to the target host. For a cold migration, the cost holds only the duration,
    /// measured from the migration's start until the VM was placed on the target.
    Moved(MigrationCost),
    Failed {
        why: String,
    },
    Cancelled {
        why: String,
    },
}

/// The drain of a host, which is in maintenance while its VMs are moved away.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Drain {
    pub since: Timestamp,
    /// Set if the host is drained because it is about to be powered off. The drain then ends
    /// automatically when the host reconnects after the shutdown.
    pub shutdown: Option<Shutdown>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shutdown {
    /// The policy for the host's VMs in this shutdown: migrate them, fail them over, or stop them
    /// until the host is back. Never `Conditional`, which is resolved to another policy when the
    /// shutdown begins.
    pub policy: ShutdownPolicy,
    /// The host's boot ID before the shutdown. The shutdown is over once the host reports a
    /// different boot ID, or reconnects after being unresponsive.
    pub boot_id: String,
    /// Whether the host was in maintenance before the shutdown was requested, and so stays in
    /// maintenance after it restarts.
    pub keeps_maintenance: bool,
}

/// Why a container VM cannot be migrated, and what to do instead.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum MigrationBlocker {
    #[error("it is not running; a host is chosen again at its next start")]
    NotRunning,
    #[error("it is starting; wait until it is running")]
    Starting,
    #[error("it is being stopped; a host is chosen again at its next start")]
    Stopping,
    #[error("it is already being migrated; wait for the migration to finish, or cancel it")]
    Moving,
    #[error("its host is unresponsive; wait until the host reconnects or the container fails over")]
    SourceSilent,
    #[error("it is being restarted after a host failure; wait for the restart to finish")]
    Recovering,
    #[error("it is pinned to its host; run `berth unpin`, or stop it")]
    Pinned,
    #[error("it has the label berth.ha.move=never; migrate it by name, or stop it")]
    Never,
    #[error("it is paused; unpause it, or use a cold migration")]
    Paused,
    #[error("its volume {volume} has a running job; wait for the job to finish, or cancel it")]
    VolumeBusy { volume: String },
    #[error("it is already on {host}")]
    AlreadyThere { host: String },
    #[error(
        "{host} cannot receive live migrations from its host: their berth.migrates labels are \
         missing or differ, or their CPU vendors differ; use a cold migration, or install the same \
         berth and hypervisor on both"
    )]
    Unlike { host: String },
    #[error("{host} cannot reach {datastore}, and {why}")]
    DiskStays { host: String, datastore: String, why: String },
    #[error("{host} cannot run it: {refusal}; choose another host, or let berth choose")]
    Refused { host: String, refusal: PlacementRefusal },
    #[error(
        "rule {rule} would be violated for the containers that stay; migrate them too, or change \
         the rule"
    )]
    LeavesBehind { rule: String },
    #[error("no other host can run it ({0}); free some capacity, relax its rules, or stop it")]
    Nowhere(Explanation),
    #[error(
        "{what} is at its limit of {most} concurrent migrations; wait for them to finish, or raise \
         the limit"
    )]
    Limit { what: String, most: u32 },
    #[error("its cluster is disarmed or braked, so only an operator can start a migration")]
    Disarmed,
    #[error(
        "an earlier copy of its delta disk is still being deleted from a datastore of {host}; \
             wait for the deletion to finish"
    )]
    Clearing { host: String },
    #[error(
        "cluster {to} runs guests on the CPU model {theirs}, which lacks features of {own}; use a \
     cold migration, or give both clusters the same CPU model"
    )]
    OtherCpuModel { to: String, own: String, theirs: String },
    #[error(
        "it is pinned to its cluster; migrate it by name with --to-cluster, or drain the cluster \
     with --move-pinned"
    )]
    PinnedToCluster,
    #[error(
        "its endpoint may not use cluster {cluster}; add it with `berth endpoint set --cluster`"
    )]
    ClusterNotAllowed { cluster: String },
    #[error("{why}")]
    DiskCannotMove { why: String },
    #[error(
        "stopping it would leave service {service} below its minimum of {minimum} ready replicas; \
         wait for the other replicas, add replicas, or lower berth.min-ready"
    )]
    MinimumReady { service: String, minimum: u32, replicas: u32 },
}

impl MigrationBlocker {
    /// Whether the obstacle goes away without an operator's action.
    pub const fn is_transient(&self) -> bool {
        match self {
            MigrationBlocker::NotRunning
            | MigrationBlocker::Starting
            | MigrationBlocker::Stopping
            | MigrationBlocker::Moving
            | MigrationBlocker::Recovering
            | MigrationBlocker::VolumeBusy { .. }
            | MigrationBlocker::Clearing { .. }
            | MigrationBlocker::Limit { .. } => true,
            MigrationBlocker::MinimumReady { minimum, replicas, .. } => *minimum < *replicas,
            MigrationBlocker::SourceSilent
            | MigrationBlocker::Pinned
            | MigrationBlocker::OtherCpuModel { .. }
            | MigrationBlocker::PinnedToCluster
            | MigrationBlocker::ClusterNotAllowed { .. }
            | MigrationBlocker::Never
            | MigrationBlocker::Paused
            | MigrationBlocker::AlreadyThere { .. }
            | MigrationBlocker::Unlike { .. }
            | MigrationBlocker::DiskStays { .. }
            | MigrationBlocker::Refused { .. }
            | MigrationBlocker::LeavesBehind { .. }
            | MigrationBlocker::Nowhere(_)
            | MigrationBlocker::DiskCannotMove { .. }
            | MigrationBlocker::Disarmed => false,
        }
    }
}

impl MigrationMode {
    /// Returns the name used in the API, metrics and logs.
    pub const fn name(self) -> &'static str {
        match self {
            MigrationMode::Live => "live",
            MigrationMode::Cold => "cold",
        }
    }
}

impl MigrationReason {
    pub const TEXT_MAX: usize = 500;

    pub fn new(cause: Cause, text: impl Into<String>) -> MigrationReason {
        MigrationReason { cause, text: text.into() }
    }
}

impl Cause {
    /// Returns the name used in the API, metrics and logs.
    pub const fn name(self) -> &'static str {
        match self {
            Cause::Operator => "operator",
            Cause::Drain => "drain",
            Cause::Balance => "balance",
            Cause::Rule => "rule",
            Cause::MoveBack => "move-back",
            Cause::Found => "found",
        }
    }
}

impl Migration {
    /// Maximum number of migrations that one command may start.
    pub const AT_ONCE_MAX: usize = 256;

    /// Returns the instructions for the source and target nodes of a live migration.
    pub fn order(&self) -> MigrationOrder {
        MigrationOrder {
            number: self.number,
            from: self.from,
            to: self.to,
            address: self.address.clone(),
            bandwidth: self.bandwidth,
            seconds: self.seconds,
            cancelled: self.cancelled.is_some(),
            copies: self.copies.clone(),
        }
    }

    pub fn outcome(&self) -> Option<&MigrationOutcome> {
        self.ended.as_ref().map(|(_, outcome)| outcome)
    }
}

impl MigrationOutcome {
    /// Returns the name used in the API, metrics and logs.
    pub const fn name(&self) -> &'static str {
        match self {
            MigrationOutcome::Moved(_) => "moved",
            MigrationOutcome::Failed { .. } => "failed",
            MigrationOutcome::Cancelled { .. } => "cancelled",
        }
    }

    /// Returns the reason for a failure or cancellation.
    pub fn why(&self) -> Option<&str> {
        match self {
            MigrationOutcome::Moved(_) => None,
            MigrationOutcome::Failed { why } | MigrationOutcome::Cancelled { why } => Some(why),
        }
    }
}

impl Drain {
    /// Whether the host's VMs are migrated rather than stopped.
    pub fn migrates(&self) -> bool {
        self.shutdown.as_ref().is_none_or(|shutdown| shutdown.policy == ShutdownPolicy::Migrate)
    }
}
