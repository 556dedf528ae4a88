//! A replica's status, as published to other threads.

use crate::options::ReplicaId;

/// A replica's role in its group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    Leader,
    Follower,
    Candidate,
    /// A replica that receives the log but cannot vote.
    Learner,
}

impl Role {
    pub fn as_str(self) -> &'static str {
        match self {
            Role::Leader => "leader",
            Role::Follower => "follower",
            Role::Candidate => "candidate",
            Role::Learner => "learner",
        }
    }
}

/// A replica's local view of its group, which may be stale.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    pub id: ReplicaId,
    pub role: Role,
    pub term: u64,
    pub leader: Option<ReplicaId>,
    pub commit: u64,
    pub applied: u64,
    /// Whether this replica is the leader and has applied all entries committed by earlier leaders.
    /// Until then its state may be stale and must not be used for decisions.
    pub settled: bool,
}

/// The reason why a replica stopped.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StopReason {
    /// The replica's owner requested the stop.
    Asked,
    /// The replica's state after log entry `index` differs from the majority's, or from the
    /// leader's if no state has a majority. The replica's data must not be used again, but remove
    /// its directory only after the other replicas have been checked.
    Diverged { index: u64 },
    /// The replica acknowledged entries to the leader that are missing from its disk.
    LostLog { last: u64, acknowledged: u64 },
    /// The log contains an entry that this build cannot read. Run a newer build.
    UnreadableEntry { index: u64, detail: String },
    /// The replica was removed from its group.
    Removed,
    /// A snapshot could not be restored.
    UnusableSnapshot { index: u64, detail: String },
}

impl std::fmt::Display for StopReason {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            StopReason::Asked => write!(f, "stopped on request"),
            StopReason::Diverged { index } => write!(
                f,
                "state after index {index} differs from that of the other replicas; replace this \
                 replica with a new one, see docs/replicas.md"
            ),
            StopReason::LostLog { last, acknowledged } => write!(
                f,
                "log ends at {last} but {acknowledged} had been acknowledged: the disk lost data; \
                 replace this replica with a new one, see docs/replicas.md"
            ),
            StopReason::Removed => write!(
                f,
                "this replica was removed from its group; delete its directory, and add it again \
                 with an unused id"
            ),
            StopReason::UnreadableEntry { index, detail } => {
                write!(f, "cannot read entry {index}: {detail}")
            }
            StopReason::UnusableSnapshot { index, detail } => {
                write!(f, "cannot use the snapshot at index {index}: {detail}")
            }
        }
    }
}
