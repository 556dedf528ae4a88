//! Reads and changes the group's membership through any replica.
//!
//! Guarantees: a started change continues across leader changes, whether or not a caller waits for
//! it. Repeating a request is harmless. A refusal says what to do instead.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, sleep, timeout};

use crate::core::CoreInput;
use crate::core::members::GroupRequest;
use crate::handle::ReplicaHandle;
use crate::members::{Members, MembershipChange, MembershipRefusal};
use crate::message::Granted;
use crate::options::ReplicaId;
use crate::status::StopReason;

/// Timeout of one attempt at a membership request, after which the request is sent again to the
/// current leader.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);
/// Delay before retrying after a transient error.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// The members of a Raft group and their replication progress.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Group {
    pub leader: Option<ReplicaId>,
    pub commit: u64,
    pub members: Members,
    /// The leader's view of each replica. Empty if no leader responded.
    pub seen: BTreeMap<ReplicaId, PeerProgress>,
}

/// The leader's view of one replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerProgress {
    /// Whether the leader is connected to the replica.
    pub runs: bool,
    /// Highest index at which the replica's log matches the leader's.
    pub matched: u64,
}

/// An error from reading or changing the group's membership.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum GroupError {
    #[error(transparent)]
    Refused(#[from] MembershipRefusal),
    #[error("the group has no leader at the moment; try again")]
    NoLeader,
    #[error(
        "the change has started but is not complete; it continues in the background, list the \
         replicas to see its progress"
    )]
    Unfinished,
    #[error("replica is stopping; try another replica")]
    Stopped,
}

impl GroupError {
    /// Returns whether the error is transient, so that a retry may succeed.
    pub fn is_transient(&self) -> bool {
        matches!(self, GroupError::NoLeader | GroupError::Refused(MembershipRefusal::Underway))
    }
}

impl Granted {
    pub(crate) fn outcome(self) -> Result<Group, GroupError> {
        match self {
            Granted::Group(group) => Ok(*group),
            Granted::Refused(refusal) => Err(refusal.into()),
            Granted::NoLeader => Err(GroupError::NoLeader),
        }
    }
}

impl ReplicaHandle {
    /// Returns a watch receiver for the membership that this replica has applied.
    pub fn members(&self) -> watch::Receiver<Members> {
        self.members.clone()
    }

    /// Returns the leader's view of the group, or the local view if no leader responds in time.
    pub async fn group(&self, time_limit: Duration) -> Group {
        match self.request_with_retry(None, Instant::now() + time_limit).await {
            Ok(group) => group,
            Err(_) => self.local_group(),
        }
    }

    /// Starts a membership change. Returns the group once the leader has accepted the change.
    pub async fn begin(
        &self,
        change: MembershipChange,
        time_limit: Duration,
    ) -> Result<Group, GroupError> {
        self.request_with_retry(Some(change), Instant::now() + time_limit).await
    }

    /// Starts a membership change and waits until it is complete.
    pub async fn change(
        &self,
        change: MembershipChange,
        time_limit: Duration,
    ) -> Result<(), GroupError> {
        let deadline = Instant::now() + time_limit;
        loop {
            // Request the membership change again on each iteration, because the change may be lost
            // if the leader that accepted it fails.
            self.request_with_retry(Some(change), deadline).await?;
            let remaining = deadline.saturating_duration_since(Instant::now());
            if self.wait_until_complete(change, remaining.min(ATTEMPT_TIMEOUT)).await {
                return Ok(());
            }
            if Instant::now() >= deadline {
                return Err(GroupError::Unfinished);
            }
        }
    }

    async fn wait_until_complete(&self, change: MembershipChange, time_limit: Duration) -> bool {
        let (mut members, mut status) = (self.members.clone(), self.status.clone());
        let complete = async {
            loop {
                let leader = status.borrow_and_update().leader;
                if change.is_complete(&members.borrow_and_update(), leader) {
                    return true;
                }
                let changed = tokio::select! {
                    changed = members.changed() => changed,
                    changed = status.changed() => changed,
                };
                if changed.is_err() {
                    let removed = self.stopped().await == StopReason::Removed;
                    return removed && change.removes(status.borrow().id);
                }
            }
        };
        timeout(time_limit, complete).await.unwrap_or(false)
    }

    /// Sends a membership request, and retries transient errors until `deadline`.
    async fn request_with_retry(
        &self,
        change: Option<MembershipChange>,
        deadline: Instant,
    ) -> Result<Group, GroupError> {
        loop {
            let (reply, answer) = oneshot::channel();
            let request = GroupRequest { change, reply };
            self.inbox.offer(CoreInput::Group(request)).map_err(|_| GroupError::Stopped)?;
            let remaining = deadline.saturating_duration_since(Instant::now());
            let outcome = match timeout(remaining.min(ATTEMPT_TIMEOUT), answer).await {
                Ok(Ok(granted)) => granted.outcome(),
                // The Raft loop exited without answering the membership request.
                Ok(Err(_)) => Err(GroupError::Stopped),
                Err(_) => Err(GroupError::NoLeader),
            };
            let is_transient = outcome.as_ref().is_err_and(GroupError::is_transient);
            if !is_transient || Instant::now() + RETRY_DELAY >= deadline {
                return outcome;
            }
            sleep(RETRY_DELAY).await;
        }
    }

    fn local_group(&self) -> Group {
        let status = self.status.borrow().clone();
        let members = self.members.borrow().clone();
        Group { leader: status.leader, commit: status.commit, members, seen: BTreeMap::new() }
    }
}
