//! The rolling maintenance of a cluster: the cell drains its hosts in turn, and a tool works on each.
//!
//! ```text
//!             leader      leader       tool       tool          leader
//!  pending ─► draining ─► drained ─► working ─► returning ─► done
//!                └───────────┴──────────┴───────────┴─► failed, which stops the maintenance
//! ```
//!
//! The order of the fields and variants is the stored format.

use crate::ids::HostId;
use crate::units::Timestamp;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RollingMaintenance {
    pub options: RollingOptions,
    pub state: RollingState,
    /// The reason for the state `Stopped`, and otherwise empty.
    pub reason: String,
    pub started_at: Timestamp,
    /// The time of the start or of the last resume. A host that was unresponsive by then does not
    /// stop the maintenance.
    pub resumed_at: Timestamp,
    /// In the order in which they are drained, as far as each can be drained in its turn.
    pub hosts: Vec<RollingHost>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RollingOptions {
    /// Maximum number of hosts that are out of service at once.
    pub parallel: u32,
    /// Maximum time for a host to drain, and again to return.
    pub timeout_seconds: u32,
    /// Time for which a host must stay connected after the work. A host that has begun to reboot
    /// still appears connected for some seconds.
    pub settle_seconds: u32,
    /// Whether one host at a time may be drained even if the cluster then lacks its failover capacity.
    pub uses_failover_capacity: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum RollingState {
    #[default]
    Running,
    /// No further host is drained or claimed. Hosts that a tool has claimed still return to service.
    Paused,
    /// Like `paused`, because of a failure.
    Stopped,
    Done,
    Cancelled,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RollingHost {
    pub id: HostId,
    pub phase: HostPhase,
    /// The start of the phase.
    pub since: Timestamp,
    /// Whether the host stays in maintenance afterwards. Its drain clears this if it is in service.
    pub keeps_maintenance: bool,
    /// The tool that has claimed the host, or empty.
    pub worker: String,
    /// The reason for the phase `Failed`, and otherwise empty.
    pub reason: String,
}

#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum HostPhase {
    #[default]
    Pending,
    Draining,
    /// The host is empty, and waits for a tool to claim it.
    Drained,
    Working,
    /// The work is finished, and the host must stay connected for the settle time.
    Returning,
    Done,
    Skipped,
    Failed,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RollingStep {
    /// Replaces a maintenance that has ended. With `reopens_first`, the first host returns to service
    /// even if it is in maintenance now.
    Start {
        hosts: Vec<HostId>,
        options: RollingOptions,
        reopens_first: bool,
    },
    /// `None` keeps a setting. Unpausing also ends a stop, and retries the failed hosts.
    Change {
        paused: Option<bool>,
        parallel: Option<u32>,
    },
    /// Returns the hosts that no tool has claimed to service.
    Cancel,
    Stop {
        reason: String,
    },
    Host {
        host: HostId,
        step: HostStep,
    },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HostStep {
    Drain,
    /// Records that the host is empty.
    Offer,
    Claim {
        worker: String,
    },
    Finish {
        worker: String,
    },
    /// Returns the host to service.
    Release,
    /// `worker` is `None` if the leader found the failure.
    Fail {
        worker: Option<String>,
        reason: String,
    },
    /// Offers a failed host again, or the host of a tool that is gone.
    Retry,
    /// Leaves the host out. It stays in maintenance if a tool has claimed it.
    Skip,
}

impl RollingMaintenance {
    /// Maximum length of a reason, in characters.
    pub const REASON_MAX: usize = 500;

    pub fn has_ended(&self) -> bool {
        matches!(self.state, RollingState::Done | RollingState::Cancelled)
    }

    pub fn host(&self, id: HostId) -> Option<&RollingHost> {
        self.hosts.iter().find(|host| host.id == id)
    }

    /// Returns the hosts that count against `parallel`.
    pub fn active(&self) -> impl Iterator<Item = &RollingHost> {
        self.hosts.iter().filter(|host| host.phase.is_active())
    }
}

impl RollingOptions {
    pub const PARALLEL_MAX: u32 = 1000;
    /// Maximum of both times: a week.
    pub const SECONDS_MAX: u32 = 7 * 86_400;
    pub const DEFAULT: RollingOptions = RollingOptions {
        parallel: 10,
        timeout_seconds: 3600,
        settle_seconds: 30,
        uses_failover_capacity: false,
    };
}

impl RollingState {
    pub const ALL: [RollingState; 5] =
        [Self::Running, Self::Paused, Self::Stopped, Self::Done, Self::Cancelled];

    pub const fn name(self) -> &'static str {
        match self {
            Self::Running => "running",
            Self::Paused => "paused",
            Self::Stopped => "stopped",
            Self::Done => "done",
            Self::Cancelled => "cancelled",
        }
    }
}

impl HostPhase {
    /// Whether the maintenance has taken the host out of service, and will return it.
    pub const fn is_active(self) -> bool {
        matches!(self, Self::Draining | Self::Drained | Self::Working | Self::Returning)
    }

    /// Whether a tool may have switched the host off.
    pub const fn is_claimed(self) -> bool {
        matches!(self, Self::Working | Self::Returning)
    }

    pub const fn has_ended(self) -> bool {
        matches!(self, Self::Done | Self::Skipped)
    }

    pub const fn name(self) -> &'static str {
        match self {
            Self::Pending => "pending",
            Self::Draining => "draining",
            Self::Drained => "drained",
            Self::Working => "working",
            Self::Returning => "returning",
            Self::Done => "done",
            Self::Skipped => "skipped",
            Self::Failed => "failed",
        }
    }
}
