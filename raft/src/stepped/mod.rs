//! A replica without its own threads, clocks, sockets or files, for simulation. The caller supplies
//! the time, delivers its packets and performs its writes, in any order.
//!
//! ```text
//!   deliver, propose, read ─► turn ─► packets to peers
//!                              ▲ └──► writes ── write ──► more packets
//!                              └──────────────────┘
//! ```
//!
//! Guarantees: the same calls give the same replica, bit for bit. The loop, its decisions and its
//! waits are the production code; only the environment differs. Dropping the replica is a crash:
//! unwritten data and uncollected packets are lost.

mod packet;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::ops::Deref;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, channel};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use berth_metrics::raft::RaftMetrics;
use bytes::Bytes;
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::sync::{oneshot, watch};

use crate::background::{self, BackgroundRunner};
use crate::clock::Moment;
use crate::core::members::GroupRequest;
use crate::core::proposals::PendingProposal;
use crate::core::reads::PendingRead;
use crate::core::{Core, CoreInput, LoopExit, ReceivedSnapshot};
use crate::group::{Group, GroupError};
use crate::handle::{Applied, ProposalReply, ProposeError, ReadError, Urgency};
use crate::log::writer::{LogWriter, WriteWorker};
use crate::log::{LogError, LogStore, MemoryLog, SimulatedDisk};
use crate::machine::StateMachine;
use crate::members::{CallerStatus, Members, MembershipChange};
use crate::message::{Granted, PeerMessage, RaftMessage};
use crate::net::SendSnapshot;
use crate::options::{Options, ReplicaId};
use crate::outbox::PeerQueue;
use crate::replica::{CoreChannels, CoreWorkers, OpenedReplica, ReplicaFiles, StartError};
use crate::snapshots::Snapshots;
use crate::status::{Status, StopReason};

use packet::PacketContent;
pub use packet::SteppedPacket;

#[doc(hidden)]
pub use crate::compat::in_stepped::*;

/// A snapshot transfer that is not acknowledged within this time counts as failed.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(10);

/// The durable state that outlives a replica. Clones share it.
#[derive(Clone)]
pub struct SteppedDisk {
    log: Arc<dyn LogStore>,
    snapshots: SimulatedDisk,
}

impl Default for SteppedDisk {
    fn default() -> Self {
        Self::new(MemoryLog::default(), SimulatedDisk::new(0))
    }
}

impl SteppedDisk {
    /// Creates the durable state of a simulated replica. `log` may be stored on the same simulated
    /// disk as `snapshots`.
    pub fn new(log: impl LogStore, snapshots: SimulatedDisk) -> Self {
        Self { log: Arc::new(log), snapshots }
    }
}

/// The reason why a replica has stopped.
#[derive(Debug)]
pub enum SteppedExit {
    Stopped(StopReason),
    /// A log write failed. A real process would have exited, to avoid acknowledging data that is
    /// not on disk.
    LogFailed(Option<LogError>),
}

/// A slot for a response, which the caller polls.
pub type PendingAnswer<T> = oneshot::Receiver<T>;

/// A pending membership change request.
pub struct PendingChange(PendingAnswer<Granted>);

impl PendingChange {
    /// Returns the leader's response, if it has arrived. An accepted change may still be in
    /// progress: see [`MembershipChange::is_complete`].
    pub fn outcome(&mut self) -> Option<Result<Group, GroupError>> {
        match self.0.try_recv() {
            Ok(granted) => Some(granted.outcome()),
            Err(oneshot::error::TryRecvError::Empty) => None,
            Err(oneshot::error::TryRecvError::Closed) => Some(Err(GroupError::Stopped)),
        }
    }
}

/// A replica that a simulator drives step by step. See the module documentation.
pub struct Stepped<M> {
    core: Core<M>,
    inbox: Receiver<CoreInput>,
    /// Peer queues that the Raft loop has created and that are not yet in `links`.
    new_links: UnboundedReceiver<PeerQueue>,
    links: Vec<PeerQueue>,
    members: watch::Receiver<Members>,
    /// Peers whose connections were accepted. Messages from other peers are dropped.
    callers: BTreeSet<ReplicaId>,
    /// Notices to send to peers that were removed from the group. Each holds the peer's ID and the
    /// log index of the membership entry.
    removal_notices: Vec<(ReplicaId, u64)>,
    write_worker: Arc<Mutex<WriteWorker>>,
    background_jobs: Receiver<background::BackgroundWork>,
    /// The background job that has been dequeued but not yet run.
    background_job: Option<background::BackgroundWork>,
    status: watch::Receiver<Status>,
    outgoing_snapshots: UnboundedReceiver<SendSnapshot>,
    /// Snapshot transfers in flight to peers, each with the deadline for its acknowledgement.
    sending: BTreeMap<u64, (SendSnapshot, Instant)>,
    last_snapshot_number: u64,
    /// Snapshots from peers that the Raft loop has not yet accepted or rejected.
    pending_snapshots: Vec<(ReplicaId, u64, PendingAnswer<bool>)>,
}

impl<M: StateMachine> Stepped<M> {
    /// Starts a replica from `disk`. `seed` makes request IDs unique across restarts, as the clock
    /// does in production, so it must differ on each start.
    pub fn start(
        options: Options,
        cell: &str,
        disk: &SteppedDisk,
        machine: M,
        metrics: RaftMetrics,
        seed: u64,
        now: Moment,
    ) -> Result<Self, StartError> {
        options.validate()?;
        let files = ReplicaFiles {
            cell: cell.to_owned(),
            log: disk.log.clone(),
            snapshots: Snapshots::simulated(disk.snapshots.files()),
        };
        let opened = OpenedReplica::open(options, files, machine, metrics)?;
        let (queue, background_jobs) = channel();
        let workers = CoreWorkers {
            background: BackgroundRunner::Manual(queue),
            fatal: Arc::new(|_| {}),
            nonce: seed,
            now,
        };
        let (core, channels, write_worker) =
            opened.core(workers, |context, _| Ok(LogWriter::without_thread(context)))?;
        let CoreChannels { inbox, queues: new_links, outgoing_snapshots, status, members } =
            channels;
        let mut stepped = Self {
            core,
            inbox,
            new_links,
            links: Vec::new(),
            members,
            callers: BTreeSet::new(),
            removal_notices: Vec::new(),
            write_worker,
            background_jobs,
            background_job: None,
            status,
            outgoing_snapshots,
            sending: BTreeMap::new(),
            last_snapshot_number: 0,
            pending_snapshots: Vec::new(),
        };
        match stepped.core.begin(now) {
            Ok(()) => Ok(stepped),
            Err(LoopExit::Reason(StopReason::UnreadableEntry { index, detail })) => {
                Err(StartError::Restore { index, detail })
            }
            Err(LoopExit::Reason(_) | LoopExit::Crash) => Err(StartError::Restore {
                index: stepped.core.progress.applied,
                detail: "committed entries could not be applied".to_owned(),
            }),
        }
    }

    /// Returns the time at which [`Self::turn`] must be called next, even without input.
    pub fn next_turn(&self) -> Instant {
        self.core.next_tick()
    }

    /// Runs one iteration of the Raft loop with the queued inputs.
    pub fn turn(&mut self, now: Moment) -> Result<(), SteppedExit> {
        self.sending.retain(|_, (_, until)| *until > now.at);
        match self.core.turn(now, self.inbox.try_iter()) {
            Ok(()) => Ok(()),
            Err(LoopExit::Reason(reason)) => Err(SteppedExit::Stopped(reason)),
            Err(LoopExit::Crash) => Err(SteppedExit::LogFailed(None)),
        }
    }

    /// Returns whether a log write is queued.
    pub fn has_writes(&self) -> bool {
        self.write_worker().has_pending_job()
    }

    /// Performs and syncs the next queued log write. The Raft loop sees the completion in its next
    /// iteration.
    pub fn write(&mut self) -> Result<(), SteppedExit> {
        let written = self.write_worker().step();
        written.map(drop).map_err(|error| SteppedExit::LogFailed(Some(error)))
    }

    /// Dequeues the next background job, unless a job is already dequeued. Returns whether a new
    /// job was dequeued.
    pub fn start_background_job(&mut self) -> bool {
        if self.background_job.is_some() {
            return false;
        }
        self.background_job = self.background_jobs.try_recv().ok();
        self.background_job.is_some()
    }

    /// Runs the dequeued background job, such as encoding and writing a snapshot.
    pub fn run_background_job(&mut self) {
        if let Some(work) = self.background_job.take() {
            work();
        }
    }

    /// Returns the peers that this replica wants to connect to but is not connected to.
    pub fn wanted_links(&mut self) -> Vec<ReplicaId> {
        self.collect_new_links();
        let connected = |link: &&PeerQueue| link.connected.load(Ordering::Acquire);
        self.links.iter().filter(|link| !connected(link)).map(|link| link.peer).collect()
    }

    /// Handles an incoming connection from `peer`. `address` is the peer's listen address, which
    /// only a member of a group provides. Returns `false` if the connection is rejected.
    pub fn accept_connection(&mut self, peer: ReplicaId, address: Option<SocketAddr>) -> bool {
        let status = self.members.borrow().caller_status(peer);
        match (status, address) {
            (CallerStatus::Member, _) => {}
            (CallerStatus::Inviter, Some(address)) => self.push(CoreInput::Met { peer, address }),
            (CallerStatus::Removed { at }, _) => {
                self.removal_notices.push((peer, at));
                return false;
            }
            (CallerStatus::Inviter | CallerStatus::NonMember, _) => return false,
        }
        self.callers.insert(peer);
        true
    }

    /// Marks the link to `peer` as up or down. Packets for a peer whose link is down are dropped.
    pub fn link(&mut self, peer: ReplicaId, up: bool) {
        self.collect_new_links();
        let Some(link) = self.links.iter_mut().find(|link| link.peer == peer) else { return };
        link.connected.store(up, Ordering::Release);
        self.push(if up { CoreInput::LinkUp } else { CoreInput::LinkDown(peer) });
    }

    /// Takes all outgoing packets, ordered by peer and then by time.
    pub fn take_packets(&mut self) -> Vec<(ReplicaId, SteppedPacket)> {
        self.collect_new_links();
        let mut letters = Vec::new();
        for link in &mut self.links {
            while let Ok(message) = link.queue.try_recv() {
                letters.push((link.peer, SteppedPacket(PacketContent::Message(message))));
            }
        }
        // Forget the links to peers that left the group, whose queues are closed. The loop above
        // has already drained their last messages.
        self.links.retain(|link| !link.queue.is_closed());
        self.notify_removed_peers();
        for (peer, at) in self.removal_notices.drain(..) {
            letters
                .push((peer, SteppedPacket(PacketContent::Message(PeerMessage::Removed { at }))));
        }
        while let Ok(snapshot) = self.outgoing_snapshots.try_recv() {
            // If the snapshot file is unreadable, skip it. Dropping `snapshot` reports a failed
            // delivery to the Raft loop.
            let Ok(bytes) = self.core.snapshots.read_raw(&snapshot.path) else { continue };
            self.last_snapshot_number += 1;
            let (number, to, message) =
                (self.last_snapshot_number, snapshot.to, snapshot.message.clone());
            let bytes = Bytes::from(bytes);
            letters.push((to, SteppedPacket(PacketContent::Snapshot { number, message, bytes })));
            let until = self.core.now.at + SNAPSHOT_TIMEOUT;
            self.sending.insert(number, (snapshot, until));
        }
        self.pending_snapshots.retain_mut(|(from, number, answer)| match answer.try_recv() {
            Err(oneshot::error::TryRecvError::Empty) => true,
            outcome => {
                let (number, accepted) = (*number, outcome.unwrap_or(false));
                let content = PacketContent::SnapshotAnswer { number, accepted };
                letters.push((*from, SteppedPacket(content)));
                false
            }
        });
        letters
    }

    /// Delivers a packet from the peer `from`.
    pub fn deliver(&mut self, from: ReplicaId, packet: SteppedPacket) {
        match packet.0 {
            // A notice of this replica's removal from the group arrives on its outgoing link to
            // `from`, and closes that link.
            PacketContent::Message(message @ PeerMessage::Removed { .. }) => {
                self.push(CoreInput::Peer { from, message });
                self.link(from, false);
            }
            PacketContent::Message(_) | PacketContent::Snapshot { .. }
                if !self.callers.contains(&from) => {}
            PacketContent::Message(message) => self.push(CoreInput::Peer { from, message }),
            PacketContent::Snapshot { number, message, bytes } => {
                self.receive_snapshot(from, number, message, &bytes)
            }
            PacketContent::SnapshotAnswer { number, accepted } => {
                let sent = self.sending.remove(&number);
                if let Some((snapshot, _)) = sent.filter(|_| accepted) {
                    snapshot.delivered();
                }
            }
        }
    }

    /// Proposes a command. A follower forwards the command to the leader.
    pub fn propose(
        &mut self,
        command: Vec<u8>,
        timeout: Duration,
        urgency: Urgency,
    ) -> PendingAnswer<Result<Applied, ProposeError>> {
        let (reply, answer) = oneshot::channel();
        let deadline = self.core.now.at + timeout;
        let (command, reply) = (Bytes::from(command), ProposalReply::Local(reply));
        self.push(CoreInput::Propose(PendingProposal { command, deadline, urgency, reply }));
        answer
    }

    /// Reports whether the log's disk is nearly full. See [`crate::ReplicaHandle::set_low_space`].
    pub fn set_low_space(&self, low: bool) {
        self.push(CoreInput::LowSpace(low));
    }

    /// Requests a read index. The response arrives once this replica has applied all commands
    /// acknowledged before the call.
    pub fn read_index(&mut self, timeout: Duration) -> PendingAnswer<Result<u64, ReadError>> {
        let (reply, answer) = oneshot::channel();
        let deadline = self.core.now.at + timeout;
        self.push(CoreInput::Read(PendingRead { deadline, reply }));
        answer
    }

    /// Requests a membership change. A follower forwards the request to the leader. A started
    /// change continues without the caller, and may have started even if the response is lost.
    pub fn change(&mut self, change: MembershipChange) -> PendingChange {
        let (reply, answer) = oneshot::channel();
        self.push(CoreInput::Group(GroupRequest { change: Some(change), reply }));
        PendingChange(answer)
    }

    /// Returns the membership that this replica has applied. It is empty while the replica waits to
    /// join.
    pub fn members(&self) -> impl Deref<Target = Members> {
        self.members.borrow()
    }

    pub fn status(&self) -> Status {
        self.status.borrow().clone()
    }

    /// Collects the peer queues that the Raft loop has created. A new queue replaces the peer's old
    /// queue.
    fn collect_new_links(&mut self) {
        while let Ok(new_link) = self.new_links.try_recv() {
            self.links.retain(|link| link.peer != new_link.peer);
            self.links.push(new_link);
            self.links.sort_by_key(|link| link.peer);
        }
    }

    /// Queues removal notices for connected peers that have left the group, and stops receiving
    /// from them.
    fn notify_removed_peers(&mut self) {
        // `has_changed` cannot fail, because `self.core` keeps the watch channel's sender alive.
        if !self.members.has_changed().unwrap_or(false) {
            return;
        }
        let members = self.members.borrow_and_update();
        self.callers.retain(|caller| match members.caller_status(*caller) {
            CallerStatus::Removed { at } => {
                self.removal_notices.push((*caller, at));
                false
            }
            CallerStatus::Member | CallerStatus::Inviter | CallerStatus::NonMember => true,
        });
    }

    /// Stores a peer's snapshot and passes it to the Raft loop.
    fn receive_snapshot(
        &mut self,
        from: ReplicaId,
        number: u64,
        message: RaftMessage,
        bytes: &[u8],
    ) {
        let Some(position) = message.snapshot_position() else { return };
        let Ok(path) = self.core.snapshots.store_incoming(from, position, bytes) else { return };
        let Ok((header, bytes)) = self.core.snapshots.read(&path) else { return };
        let (accepted, answer) = oneshot::channel();
        self.pending_snapshots.push((from, number, answer));
        let received = ReceivedSnapshot { from, message, path, header, bytes, accepted };
        self.push(CoreInput::SnapshotReceived(Box::new(received)));
    }

    fn push(&self, input: CoreInput) {
        // The push cannot fail, because `self.inbox` keeps the channel's receiver alive.
        let _ = self.core.inbox.push(input);
    }

    fn write_worker(&self) -> MutexGuard<'_, WriteWorker> {
        self.write_worker.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
