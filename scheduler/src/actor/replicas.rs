//! The cell's replicas, looked at and changed through any of them.

use super::handle::Scheduler;
use crate::replicas::{Group, GroupError, MembershipChange};
use std::time::Duration;

/// A leader is found within this time, or there is none.
const GROUP_TIMEOUT: Duration = Duration::from_secs(5);

impl Scheduler {
    /// The replicas as the leader sees them, or what is known here if there is none.
    pub async fn group(&self) -> Group {
        self.raft().group(GROUP_TIMEOUT).await
    }

    /// Begins a change, which goes on by itself; answers the replicas as they were then. With
    /// `wait`, answers those of a complete change, if it is complete by then.
    pub async fn change_group(
        &self,
        change: MembershipChange,
        wait: Option<Duration>,
    ) -> Result<Group, GroupError> {
        let begun = self.raft().begin(change, GROUP_TIMEOUT).await?;
        let Some(wait) = wait else { return Ok(begun) };
        match self.raft().change(change, wait).await {
            Ok(()) | Err(GroupError::Unfinished | GroupError::NoLeader) => Ok(self.group().await),
            Err(error) => Err(error),
        }
    }
}
