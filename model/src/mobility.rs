//! What the fleet keeps of migrations and of hosts that are being emptied, and why one is refused.
//!
//! What the two nodes of a live migration are told stands in [`crate::migration`].

use crate::availability::ShutdownPolicy;
use crate::ids::{ClusterId, ContainerId, EndpointId, Epoch, HostId};
use crate::migration::{Copies, MigrationCost, MigrationNumber, MigrationOrder, Progress};
use crate::placement::explanation::{Explanation, Refusal};
use crate::units::{Bytes, Timestamp};
use serde::{Deserialize, Serialize};

/// One container VM that is to go to another host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Move {
    pub container: ContainerId,
    pub to: HostId,
    pub manner: Manner,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Manner {
    /// The run goes on.
    Live,
    /// The run is stopped, and the next starts on the target.
    Cold,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reason {
    pub cause: Cause,
    /// For people; the first [`Reason::TEXT_MAX`] characters are kept.
    pub text: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Cause {
    Operator,
    /// Its host is being emptied.
    Drain,
    Balance,
    /// A required rule is broken where it is.
    Rule,
    /// To a host that its rules prefer, or that it left for a maintenance.
    MoveBack,
    /// It had moved when a restored cell found it. Nobody can ask for this.
    Found,
}

/// The record of one move.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Migration {
    pub number: MigrationNumber,
    pub container: ContainerId,
    /// As it was then: the record outlives the container VM.
    pub name: String,
    pub endpoint: EndpointId,
    /// Of the run that leaves.
    pub epoch: Epoch,
    pub cluster: ClusterId,
    pub from: HostId,
    pub to: HostId,
    pub manner: Manner,
    pub reason: Reason,
    pub since: Timestamp,
    /// These three as they were when it began, see [`MigrationOrder`].
    pub address: String,
    pub bandwidth: Option<Bytes>,
    pub seconds: u32,
    pub copies: Copies,
    /// As its source told last.
    pub progress: Option<Progress>,
    /// Why it is to be given up. A live one may be decided already, and then moves all the same.
    pub cancelled: Option<String>,
    /// `None` while it is open.
    pub ended: Option<(Timestamp, Outcome)>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// Of a cold one only the time is known, from its beginning until it was placed on the target.
    Moved(MigrationCost),
    Failed {
        why: String,
    },
    Cancelled {
        why: String,
    },
}

/// A host that is in maintenance and is being emptied.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Drain {
    pub since: Timestamp,
    /// It is about to be switched off; the drain then ends by itself when it is back.
    pub shutdown: Option<Shutdown>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shutdown {
    /// Never `Conditional`: what that came to.
    pub policy: ShutdownPolicy,
    /// The host is back once it tells of another, or is heard after a silence.
    pub boot_id: String,
    /// It was in maintenance before, and stays so.
    pub keeps_maintenance: bool,
}

/// Why a container VM cannot be moved, and what to do instead.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Obstacle {
    #[error("it does not run; its next start chooses a host anew")]
    NotRunning,
    #[error("it is starting; wait until it runs")]
    Starting,
    #[error("it is being stopped; its next start chooses a host anew")]
    Stopping,
    #[error("it is being moved already; wait for that, or cancel it")]
    Moving,
    #[error("its host is silent; wait until that is back, or until it is started elsewhere")]
    SourceSilent,
    #[error("it was lost with its host and is being started again; wait for that")]
    Recovering,
    #[error("it asked for its host; stop it, or make it anew without that")]
    Pinned,
    #[error("it has the label berth.ha.move=never; move it by name, or stop it")]
    Never,
    #[error("it is paused; unpause it, or move it cold")]
    Paused,
    #[error("a job of its volume {volume} goes on; wait for that, or cancel it")]
    VolumeBusy { volume: String },
    #[error("it is on {host} already")]
    AlreadyThere { host: String },
    #[error(
        "{host} cannot take over running machines of its host, for their labels berth.migrates are \
         missing or differ, or their CPUs are of different vendors; move it cold, or give both the same berth and hypervisor"
    )]
    Unlike { host: String },
    #[error("{host} does not reach {datastore}, and {why}")]
    DiskStays { host: String, datastore: String, why: String },
    #[error("{host} will not do: {refusal}; choose another host, or name none")]
    Refused { host: String, refusal: Refusal },
    #[error(
        "rule {rule} would be broken for those that stay; move them with it, or change the rule"
    )]
    LeavesBehind { rule: String },
    #[error("no other host takes it ({0}); make room, or stop it")]
    Nowhere(Explanation),
    #[error(
        "{what} has {most} migrations at a time at most; wait for those under way, or raise the limit"
    )]
    Limit { what: String, most: u32 },
    #[error("its cluster is disarmed or braked, and nothing moves there unless an operator asks")]
    Disarmed,
    #[error("an earlier delta of it is still being deleted where {host} reaches; wait for that")]
    Clearing { host: String },
}

impl Manner {
    /// As the API, metrics and logs name it.
    pub const fn name(self) -> &'static str {
        match self {
            Manner::Live => "live",
            Manner::Cold => "cold",
        }
    }
}

impl Reason {
    pub const TEXT_MAX: usize = 500;

    pub fn new(cause: Cause, text: impl Into<String>) -> Reason {
        Reason { cause, text: text.into() }
    }
}

impl Cause {
    /// As the API, metrics and logs name it.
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
    /// Most that one command begins.
    pub const AT_ONCE_MAX: usize = 256;

    /// What the nodes of a live one are told.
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

    pub fn outcome(&self) -> Option<&Outcome> {
        self.ended.as_ref().map(|(_, outcome)| outcome)
    }
}

impl Outcome {
    /// As the API, metrics and logs name it.
    pub const fn name(&self) -> &'static str {
        match self {
            Outcome::Moved(_) => "moved",
            Outcome::Failed { .. } => "failed",
            Outcome::Cancelled { .. } => "cancelled",
        }
    }

    /// Of one that did not move.
    pub fn why(&self) -> Option<&str> {
        match self {
            Outcome::Moved(_) => None,
            Outcome::Failed { why } | Outcome::Cancelled { why } => Some(why),
        }
    }
}

impl Drain {
    /// Whether what runs there is moved, rather than stopped.
    pub fn migrates(&self) -> bool {
        self.shutdown.as_ref().is_none_or(|shutdown| shutdown.policy == ShutdownPolicy::Migrate)
    }
}
