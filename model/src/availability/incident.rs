//! Incident records. Each covers one period in which a host was unresponsive or had lost
//! datastores: the diagnosis (`finding`), the affected VMs (`casualties`), the actions taken, and
//! their times.

use crate::ids::{ClusterId, ContainerId, DatastoreId, Epoch, HostId};
use crate::revision::Incarnation;
use crate::units::Timestamp;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Incident {
    /// The incident's sequence number within the cell, starting at 1.
    pub number: u64,
    pub host: HostId,
    /// The host's name at the time of the incident. The record outlives the host.
    pub host_name: String,
    pub cluster: ClusterId,
    /// When the host was declared unresponsive, or reported a lost datastore.
    pub began: Timestamp,
    /// The diagnosis of the host's failure, such as dead, isolated or partitioned.
    pub finding: Finding,
    pub found_at: Timestamp,
    pub evidence: Vec<Evidence>,
    /// Set if a fence command or an operator has confirmed that the host is powered off.
    pub off: Option<Proof>,
    /// The number of the latest fence issued against the host. That fence covers all of the
    /// incident's runs in the state [`RecoveryState::Fenced`].
    pub fence: Option<FenceNumber>,
    /// The VMs affected by the incident.
    pub casualties: BTreeMap<ContainerId, AffectedVm>,
    /// When the incident ended because the host reconnected or was removed. An incident about a
    /// lost datastore ends when no run on the host depends on that datastore any longer.
    pub ended: Option<Timestamp>,
    /// The last 64 milestones of the incident, oldest first.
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

/// The status of the unresponsive host's lease on one datastore, as read by another host (the
/// witness).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Evidence {
    pub witness: HostId,
    pub datastore: DatastoreId,
    pub lease: super::witness::LeaseStatus,
}

/// Identifies a fence uniquely, even across restores and recoveries of the cell's state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct FenceNumber {
    pub incarnation: Incarnation,
    /// The fence's sequence number since the cell was created, restored or recovered, starting
    /// at 1.
    pub count: u64,
}

/// The evidence that fenced runs have stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Proof {
    /// The host's lease on this datastore expired after the fence was written to the datastore.
    /// Valid for runs with a disk on that datastore, and for at-least-one runs.
    LeaseEnded(DatastoreId),
    /// The host's keeper has confirmed that it stopped the fenced runs.
    Obeyed,
    /// The fence command that is configured to power the host off has succeeded.
    Command,
    /// An operator has confirmed that the host is powered off.
    Operator,
    /// A timeout has passed, but there is no evidence that the runs have stopped. Accepted only for
    /// runs with the at-least-one HA guarantee.
    Timer,
    /// The host reconnected and reported that the run had ended.
    Reported,
}

/// A run that was on the host when the host was fenced. `fate` is its recovery state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AffectedVm {
    /// The container's name at the time of the incident.
    pub name: String,
    pub epoch: Epoch,
    /// Grace period for a clean stop. 0 powers the VM off immediately.
    pub grace_seconds: u32,
    /// The VM's recovery state.
    pub fate: RecoveryState,
    /// When the VM entered its current recovery state.
    pub since: Timestamp,
    /// The proof that the run has stopped, and when that proof was obtained.
    pub proof: Option<(Proof, Timestamp)>,
    /// Whether the delta disk was lost with the host and replaced by an empty disk.
    pub fresh_delta: bool,
    /// Set if the VM was restarted on another host without proof that its old run had stopped, and
    /// the old run had in fact continued. The value is the time at which the old run stopped, by
    /// the old host's clock.
    pub overlapped_until: Option<Timestamp>,
    /// When the run was ordered to stop.
    pub decided: Timestamp,
    /// Whether the VM's last start failed because a disk was locked.
    pub is_locked_out: bool,
}

/// The recovery state of an affected VM.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RecoveryState {
    /// The run has been ordered to stop, but may still be running.
    Fenced,
    /// The run has stopped, and the container VM is queued for a restart.
    Queued,
    /// The container VM is waiting for placement, starting, or being retried. `failures` counts the
    /// failed starts.
    Restarting { failures: u32 },
    /// The container VM is running again, on `host`.
    Restarted { host: HostId },
    /// The run has stopped and is not restarted, because the container was stopped or removed.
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
    #[error("the datastore of its delta disk is unreachable; it restarts when that returns")]
    DatastoreAway,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Milestone {
    Found(Finding),
    /// `runs` additional runs on the host were fenced.
    Fenced {
        runs: u32,
    },
    /// `runs` fenced runs were proven to have stopped.
    Proved {
        proof: Proof,
        runs: u32,
    },
    /// Every affected VM is running again or will stay stopped.
    Recovered,
    Returned,
    Removed,
    DatastoreLost(DatastoreId),
    /// No remaining run on the host has a disk on a lost datastore.
    Cleared,
    /// The host became unresponsive during this incident about a lost datastore. A new incident is
    /// opened for the unresponsive host.
    FellSilent,
}

impl Finding {
    /// Returns the name used in the API, metrics and logs.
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
    /// Returns the name used in the API, metrics and logs.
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
    /// Whether the recovery is still in progress.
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
    /// Whether the observed lease status supports the diagnosis `finding`.
    pub fn supports(&self, finding: Finding) -> bool {
        use super::witness::{HostConnectivity, LeaseStatus};
        let renewed = |connectivity| self.lease == LeaseStatus::Renewed(connectivity);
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
    /// Returns the incident's most severe diagnosis so far among `Dead`, `Isolated` and `Unheard`,
    /// which can lead to a failover, and the time of that diagnosis. A closed incident keeps this
    /// diagnosis instead of the latest, because a dead host that reboots is diagnosed as
    /// `AgentDown` just before it reconnects.
    pub fn worst_finding(&self) -> Option<(Finding, Timestamp)> {
        [Finding::Dead, Finding::Isolated, Finding::Unheard].into_iter().find_map(|finding| {
            let mut milestones = self.timeline.iter().rev();
            let (at, _) = milestones.find(|(_, what)| *what == Milestone::Found(finding))?;
            Some((finding, *at))
        })
    }

    /// Whether the host is still unresponsive, or any affected VM is still being recovered.
    pub fn is_open(&self) -> bool {
        self.ended.is_none() || self.casualties.values().any(|casualty| casualty.fate.is_open())
    }
}

/// The displayed fence number is safe to use in a file name.
impl fmt::Display for FenceNumber {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.incarnation.0, self.count)
    }
}
