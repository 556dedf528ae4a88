//! Replicas: the schedulers that store a cell's state.

use super::bounds;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The replicas of a cell, as their leader sees them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ReplicasView {
    /// Absent while there is no leader. The status of the replicas is then unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub leader: Option<u64>,
    pub items: Vec<MemberView>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct MemberView {
    pub id: u64,
    /// Address on which this replica listens for the other replicas.
    pub address: String,
    pub role: MemberRole,
    /// Whether the leader can reach this replica.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub running: Option<bool>,
    /// Number of committed log entries that this replica does not have yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub behind: Option<u64>,
    /// The replica that is removed once this one has caught up.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replaces: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum MemberRole {
    Leader,
    Voter,
    /// The replica is catching up with the log, and then becomes a voter.
    Learner,
    /// The replica is being removed. It remains a voter until the membership change completes.
    Leaving,
}

/// The body of `POST /v1/replicas` and of `…/replace`: a scheduler that was started with an empty
/// disk and without `raft.peers`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ReplicaRequest {
    /// A replica number that the cell has never used.
    #[schemars(range(min = 1, max = bounds::REPLICA_MAX))]
    pub id: u64,
    /// The new scheduler's `raft.listen` address, as the other replicas reach it.
    #[schemars(length(max = bounds::ADDRESS_MAX), regex(pattern = bounds::ADDRESS))]
    pub address: String,
}
