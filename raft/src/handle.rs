//! The handle through which the rest of the process uses a replica.
//!
//! Guarantees: no call blocks a thread, and every call ends by its deadline. A command that is not
//! known to have failed is reported as `Unknown`, never as refused.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::Sender;
use std::time::Duration;

use berth_metrics::raft::RaftMetrics;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::sync::{oneshot, watch};

use crate::clock;
use crate::core::CoreInput;
use crate::core::proposals::PendingProposal;
use crate::core::reads::PendingRead;
use crate::members::Members;
use crate::options::ReplicaId;
use crate::status::{Role, Status, StopReason};

/// Extra time to wait for the Raft loop's response after a request's deadline. If none arrives by
/// then, a proposed command's outcome is reported as unknown.
const GRACE: Duration = Duration::from_secs(1);

/// The result of an applied command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Applied {
    /// Index of the log entry that contained the command.
    pub index: u64,
    /// The state machine's response.
    pub answer: Vec<u8>,
}

/// An error from proposing a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    #[error("too many commands are in flight; try again later")]
    Full,
    #[error("no leader accepted the command in time; it was not applied")]
    NoLeader,
    /// The command may or may not have been applied. Retry with the same idempotency key.
    #[error("command may or may not have been applied")]
    Unknown,
    #[error("command exceeds the size limit of the log")]
    TooLarge,
    #[error("replica is stopping; the command was not applied")]
    Stopped,
    /// Disk space is low. Returned only for commands with [`Urgency::Wish`].
    #[error("disk space for the log is low; the command was not applied")]
    LowSpace,
}

/// The priority of a command when disk or queue space is low.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Urgency {
    /// A command that can wait. It is refused while this replica or the leader is low on disk
    /// space.
    Wish,
    /// A command that the cell needs or that frees space. It is accepted even if disk space is low.
    Need,
    /// A command that goes ahead of all others and has reserved queue space. Used for fencing and
    /// node reports.
    Urgent,
}

/// An error from requesting a read index.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    #[error("too many reads are pending; try again later")]
    Full,
    #[error("no leader confirmed the read in time")]
    NoLeader,
    #[error("replica is stopping")]
    Stopped,
}

/// The Raft loop's input queue. Sending never blocks. The channel also carries internal inputs that
/// must not be lost, so a separate counter limits the inputs from clients and peers.
#[derive(Clone)]
pub(crate) struct Inbox {
    queue: Sender<CoreInput>,
    depth: Arc<AtomicUsize>,
}

/// Number of inputs queued for the Raft loop at which further inputs from clients and peers are
/// refused.
const INBOX_CAPACITY: usize = 16_384;

impl Inbox {
    pub(crate) fn new(queue: Sender<CoreInput>) -> Self {
        Self { queue, depth: Arc::new(AtomicUsize::new(0)) }
    }

    /// Queues an input for the Raft loop even if the inbox is full. Use it for inputs that must not
    /// be lost and whose number is inherently bounded.
    pub(crate) fn push(&self, input: CoreInput) -> Result<(), InboxRefusal> {
        self.depth.fetch_add(1, Ordering::Relaxed);
        self.queue.send(input).map_err(|_| InboxRefusal::Gone)
    }

    /// Queues an input unless the inbox is full. Use it for inputs whose rate clients or peers
    /// control.
    pub(crate) fn offer(&self, input: CoreInput) -> Result<(), InboxRefusal> {
        if self.depth.load(Ordering::Relaxed) >= INBOX_CAPACITY {
            return Err(InboxRefusal::Full);
        }
        self.push(input)
    }

    /// Records that the loop dequeued one input.
    pub(crate) fn record_dequeued(&self) {
        self.depth.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The reason why the inbox did not accept an input.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum InboxRefusal {
    Full,
    Gone,
}

/// The channel for a response to a caller in this process.
pub(crate) type ReplyTo<T> = oneshot::Sender<T>;

/// The recipient of a command's outcome.
pub(crate) enum ProposalReply {
    Local(ReplyTo<Result<Applied, ProposeError>>),
    Remote { peer: ReplicaId, request: u64 },
}

/// A handle to a running replica. Cheap to clone. The replica keeps running after all handles are
/// dropped.
#[derive(Clone)]
pub struct ReplicaHandle {
    pub(crate) inbox: Inbox,
    pub(crate) status: watch::Receiver<Status>,
    pub(crate) stopped: watch::Receiver<Option<StopReason>>,
    pub(crate) members: watch::Receiver<Members>,
    pub(crate) metrics: RaftMetrics,
    pub(crate) command_limit: usize,
}

impl ReplicaHandle {
    /// Proposes a command and waits until it is applied. A follower forwards the command to the
    /// leader.
    pub async fn propose(
        &self,
        command: Vec<u8>,
        deadline: Duration,
    ) -> Result<Applied, ProposeError> {
        self.propose_as(Urgency::Need, command, deadline).await
    }

    /// Informs the replica whether its log's disk is nearly full. While it is, this replica refuses
    /// commands that can wait. All replicas refuse such commands if this replica is the leader, or
    /// if the other voters could not form a quorum without it.
    pub fn set_low_space(&self, low: bool) {
        // Ignore a push error. It means that the replica has stopped, so it accepts no commands
        // whatever its disk space.
        let _ = self.inbox.push(CoreInput::LowSpace(low));
    }

    /// Waits until this replica has applied every command that any replica had acknowledged before
    /// the call. Returns the read index.
    pub async fn read_index(&self, deadline: Duration) -> Result<u64, ReadError> {
        let (reply, answer) = oneshot::channel();
        let read = PendingRead { deadline: clock::now() + deadline, reply };
        self.inbox.offer(CoreInput::Read(read)).map_err(|refused| match refused {
            InboxRefusal::Full => ReadError::Full,
            InboxRefusal::Gone => ReadError::Stopped,
        })?;
        let outcome = match tokio::time::timeout(deadline + GRACE, answer).await {
            Ok(Ok(outcome)) => outcome,
            Ok(Err(_)) => Err(ReadError::Stopped),
            Err(_) => Err(ReadError::NoLeader),
        };
        match &outcome {
            Ok(_) => self.metrics.reads_confirmed.inc(),
            Err(_) => self.metrics.reads_failed.inc(),
        }
        outcome
    }

    /// Returns a watch receiver for this replica's status.
    pub fn status(&self) -> watch::Receiver<Status> {
        self.status.clone()
    }

    /// Transfers leadership and waits until this replica sees the new leader, for at most about one
    /// election timeout. Does nothing unless this replica is the leader.
    pub async fn transfer_leader(&self, to: ReplicaId) {
        let mut status = self.status.clone();
        if status.borrow_and_update().role != Role::Leader {
            return;
        }
        if self.inbox.push(CoreInput::Transfer(to)).is_err() {
            return;
        }
        let changed =
            status.wait_for(|status| status.role != Role::Leader && status.leader.is_some());
        // Ignore the result of the wait: the caller can see from `status` whether leadership moved.
        // An error from `wait_for` only means that the replica stopped.
        let _ = tokio::time::timeout(Duration::from_secs(2), changed).await;
    }

    /// Stops the replica gracefully: transfers leadership if it is the leader, and flushes pending
    /// writes.
    pub async fn shutdown(self) {
        if self.inbox.push(CoreInput::Stop).is_ok() {
            self.stopped().await;
        }
    }

    /// Waits until the replica has stopped and returns the reason. The process should then exit.
    pub async fn stopped(&self) -> StopReason {
        let mut stopped = self.stopped.clone();
        match stopped.wait_for(Option::is_some).await.map(|reason| reason.clone()) {
            Ok(Some(reason)) => reason,
            Ok(None) | Err(_) => StopReason::Asked,
        }
    }

    /// Simulates a crash: stops without transferring leadership or flushing pending writes.
    #[doc(hidden)]
    pub async fn crash(self) {
        if self.inbox.push(CoreInput::Crash).is_ok() {
            self.stopped().await;
        }
    }

    /// Like [`Self::propose`], but with an explicit urgency instead of [`Urgency::Need`].
    pub async fn propose_as(
        &self,
        urgency: Urgency,
        command: Vec<u8>,
        deadline: Duration,
    ) -> Result<Applied, ProposeError> {
        let outcome = self.propose_once(command, deadline, urgency).await;
        match &outcome {
            Ok(_) => self.metrics.proposals_applied.inc(),
            Err(ProposeError::Full) => self.metrics.proposals_full.inc(),
            Err(ProposeError::NoLeader) => self.metrics.proposals_no_leader.inc(),
            Err(ProposeError::Unknown) => self.metrics.proposals_unknown.inc(),
            Err(ProposeError::TooLarge) => self.metrics.proposals_too_large.inc(),
            Err(ProposeError::Stopped) => self.metrics.proposals_stopped.inc(),
            Err(ProposeError::LowSpace) => self.metrics.proposals_low_space.inc(),
        }
        outcome
    }

    async fn propose_once(
        &self,
        command: Vec<u8>,
        deadline: Duration,
        urgency: Urgency,
    ) -> Result<Applied, ProposeError> {
        if command.len() > self.command_limit {
            return Err(ProposeError::TooLarge);
        }
        let (reply, answer) = oneshot::channel();
        let proposal = PendingProposal {
            command: Bytes::from(command),
            deadline: clock::now() + deadline,
            urgency,
            reply: ProposalReply::Local(reply),
        };
        self.inbox.offer(CoreInput::Propose(proposal)).map_err(|refused| match refused {
            InboxRefusal::Full => ProposeError::Full,
            InboxRefusal::Gone => ProposeError::Stopped,
        })?;
        match tokio::time::timeout(deadline + GRACE, answer).await {
            Ok(Ok(outcome)) => outcome,
            Ok(Err(_)) | Err(_) => Err(ProposeError::Unknown),
        }
    }
}
