//! Lists and changes the cell's Raft membership through any replica.

use super::handle::Scheduler;
use crate::replicas::{Group, GroupError, MembershipChange};
use std::time::Duration;

/// Timeout for reaching the leader.
const GROUP_TIMEOUT: Duration = Duration::from_secs(5);

impl Scheduler {
    /// Returns the leader's view of the replicas, or the local view if there is no leader.
    pub async fn group(&self) -> Group {
        self.raft().group(GROUP_TIMEOUT).await
    }

    /// Watches this replica's own view of the members.
    pub fn members(&self) -> tokio::sync::watch::Receiver<berth_raft::Members> {
        self.raft().members()
    }

    /// Starts a Raft membership change, which continues in the background. Without `wait`, returns
    /// the replicas as of the start of the change. With `wait`, waits up to that long for the
    /// change to finish, and returns the replicas at that time.
    pub async fn change_group(
        &self,
        change: MembershipChange,
        wait: Option<Duration>,
    ) -> Result<Group, GroupError> {
        let initial_group = self.raft().begin(change, GROUP_TIMEOUT).await?;
        let Some(wait) = wait else { return Ok(initial_group) };
        match self.raft().change(change, wait).await {
            Ok(()) | Err(GroupError::Unfinished | GroupError::NoLeader) => Ok(self.group().await),
            Err(error) => Err(error),
        }
    }
}
