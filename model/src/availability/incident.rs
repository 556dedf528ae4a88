//! Incident records. Each covers one period in which a host was unresponsive or had lost
//! datastores: the diagnosis, the actions taken, and their times.

use crate::ids::{ClusterId, ContainerId, DatastoreId, Epoch, HostId};
use crate::revision::Incarnation;
use crate::units::Timestamp;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Incident {
    /// From 1, in the cell.
    pub number: u64,
    pub host: HostId,
    /// As it was then: the record outlives the host.
    pub host_name: String,
    pub cluster: ClusterId,
    /// When the host was called silent, or told of its loss.
    pub began: Timestamp,
    pub finding: Finding,
    pub found_at: Timestamp,
    pub evidence: Vec<Evidence>,
    /// The host is known to be off, by a fence command or an operator.
    pub off: Option<Proof>,
    /// The newest; it names all runs that are [`RecoveryState::Fenced`].
    pub fence: Option<FenceNumber>,
    pub casualties: BTreeMap<ContainerId, AffectedVm>,
    /// When the host was heard again, or removed; of a lost datastore, when nothing there waited for it any more.
    pub ended: Option<Timestamp>,
    /// What happened to the host, oldest first; the newest 64.
    pub timeline: Vec<(Timestamp, Milestone)>,
}

/// The diagnosis of a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Finding {
    /// Not diagnosed yet.
    Suspect,
    /// The keeper is alive, but the node is not. Container VMs keep running.
    AgentDown,
    /// The host is alive and reaches other machines, but no leader. Container VMs keep running.
    Partitioned,
    /// The host is alive, but reaches no other machine.
    Isolated,
    /// The host's leases have expired, or it came back without its VMs.
    Dead,
    /// The host has been unresponsive for a long time, and its leases are unreadable.
    Unheard,
    /// The host is connected, but has lost a datastore with disks of its runs. An incident has this
    /// diagnosis either throughout or never.
    DatastoreLost,
}

/// The status of the affected host's lease, as read by a witness.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Evidence {
    pub witness: HostId,
    pub datastore: DatastoreId,
    pub lease: super::witness::LeaseStatus,
}

/// Names one fence among all that a cell ever ordered, in whatever incarnation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct FenceNumber {
    pub incarnation: Incarnation,
    /// From 1, in the incarnation.
    pub count: u64,
}

/// The evidence that fenced runs have stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Proof {
    /// The host's lease there had ended after the fence was written there. It holds for what has a disk on that
    /// datastore, and for what is at-least-one.
    LeaseEnded(DatastoreId),
    /// The host's keeper says that it ended them.
    Obeyed,
    /// The host's fence command succeeded.
    Command,
    /// An operator says that the host is off.
    Operator,
    /// None but the time that has passed; it holds for what is at-least-one.
    Timer,
    /// The host came back and told of the end itself.
    Reported,
}

/// An affected VM: a run that was on the host when the host was fenced.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AffectedVm {
    /// As it was then.
    pub name: String,
    pub epoch: Epoch,
    /// How long it may take to stop by itself; 0 cuts its power.
    pub grace_seconds: u32,
    pub fate: RecoveryState,
    /// Since when that is so.
    pub since: Timestamp,
    /// Once there is one, and when it came.
    pub proof: Option<(Proof, Timestamp)>,
    /// Its delta was lost with the host, and replaced by an empty one.
    pub fresh_delta: bool,
    /// It had been given up without proof and went on until then, by its host's clock.
    pub overlapped_until: Option<Timestamp>,
    /// When it was ordered to end.
    pub decided: Timestamp,
    /// Its last start failed because a disk was locked.
    pub is_locked_out: bool,
}

/// The recovery state of an affected VM.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RecoveryState {
    /// It is to end, and may still run.
    Fenced,
    /// It has ended; the container VM waits for its turn.
    Queued,
    /// The container VM waits for a place, starts, or is tried again after so many starts that failed.
    Restarting { failures: u32 },
    /// The container VM runs again.
    Restarted { host: HostId },
    /// It has ended and is not started again: it was stopped or removed.
    Ended,
}

/// Why a run on a lost host does not fail over.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FailoverBlocker {
    #[error("its host may still be running it")]
    HostLives,
    #[error("its isolation response is to leave it running")]
    Leave,
    #[error("it has the label berth.ha=off")]
    Off,
    #[error(
        "it is exactly-one, and there is no proof that it has stopped; if its host is off, run \
             `berth host fence`"
    )]
    NoProof,
    #[error("it is pinned to this host")]
    Pinned,
    #[error("it is being migrated, and the other host has not yet reported where it runs")]
    Moving,
    #[error("one of its volumes is not reachable from any other host")]
    VolumeLost,
    #[error("its image is not reachable from any other host")]
    ImageLost,
    #[error(
        "its delta disk is not reachable from any other host; berth.ha.delta=expendable would \
             allow an empty one"
    )]
    DeltaLost,
    #[error("no datastore has free capacity for a new delta disk")]
    NoDatastore,
    #[error("its host can still reach all of its disks")]
    Unharmed,
    #[error("no other host has seen its host's lease on the lost datastore expire")]
    LeaseLasts,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Milestone {
    Found(Finding),
    /// So many runs more are to end.
    Fenced {
        runs: u32,
    },
    /// So many have.
    Proved {
        proof: Proof,
        runs: u32,
    },
    /// The last of them runs again, or stays down for good.
    Recovered,
    Returned,
    Removed,
    DatastoreLost(DatastoreId),
    /// No run on the host has a disk on a datastore that it has lost.
    Cleared,
    /// The host that had lost a datastore is silent, which is another incident.
    FellSilent,
}

impl Finding {
    /// As the API, metrics and logs name it.
    pub const fn name(self) -> &'static str {
        match self {
            Finding::Suspect => "suspect",
            Finding::AgentDown => "agent-down",
            Finding::Partitioned => "partitioned",
            Finding::Isolated => "isolated",
            Finding::Dead => "dead",
            Finding::Unheard => "unheard",
            Finding::DatastoreLost => "datastore-lost",
        }
    }

    pub const ALL: [Finding; 7] = [
        Finding::Suspect,
        Finding::AgentDown,
        Finding::Partitioned,
        Finding::Isolated,
        Finding::Dead,
        Finding::Unheard,
        Finding::DatastoreLost,
    ];
}

impl Proof {
    /// As the API, metrics and logs name it.
    pub const fn name(self) -> &'static str {
        match self {
            Proof::LeaseEnded(_) => "lease-ended",
            Proof::Obeyed => "obeyed",
            Proof::Command => "command",
            Proof::Operator => "operator",
            Proof::Timer => "timer",
            Proof::Reported => "reported",
        }
    }
}

impl RecoveryState {
    /// Whether more is to come of it.
    pub const fn is_open(self) -> bool {
        match self {
            RecoveryState::Fenced | RecoveryState::Queued | RecoveryState::Restarting { .. } => {
                true
            }
            RecoveryState::Restarted { .. } | RecoveryState::Ended => false,
        }
    }
}

impl Evidence {
    /// Whether a lease in this state is a reason for the diagnosis.
    pub fn supports(&self, finding: Finding) -> bool {
        use super::witness::{HostConnectivity, LeaseStatus};
        let renewed = |says| self.lease == LeaseStatus::Renewed(says);
        match finding {
            Finding::Suspect => true,
            Finding::AgentDown => renewed(HostConnectivity::AgentDown),
            Finding::Partitioned => renewed(HostConnectivity::Partitioned),
            Finding::Isolated => renewed(HostConnectivity::Isolated),
            Finding::Dead | Finding::DatastoreLost => self.lease == LeaseStatus::Ended,
            Finding::Unheard => matches!(self.lease, LeaseStatus::Missing | LeaseStatus::Stale),
        }
    }
}

impl Incident {
    /// The most severe diagnosis so far that can lead to a failover, and its time. The incident ends
    /// with it, because a host that boots is seen as `AgentDown` before it reconnects.
    pub fn worst_finding(&self) -> Option<(Finding, Timestamp)> {
        [Finding::Dead, Finding::Isolated, Finding::Unheard].into_iter().find_map(|finding| {
            let mut milestones = self.timeline.iter().rev();
            let (at, _) = milestones.find(|(_, what)| *what == Milestone::Found(finding))?;
            Some((finding, *at))
        })
    }

    /// Whether the host is still silent, or one of its container VMs still on its way.
    pub fn is_open(&self) -> bool {
        self.ended.is_none() || self.casualties.values().any(|casualty| casualty.fate.is_open())
    }
}

/// Fit for the name of a file.
impl fmt::Display for FenceNumber {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.incarnation.0, self.count)
    }
}
