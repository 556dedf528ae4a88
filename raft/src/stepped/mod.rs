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

/// A snapshot that is not answered for this long was not delivered.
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
    /// `log` may lie on the same disk as `snapshots`.
    pub fn new(log: impl LogStore, snapshots: SimulatedDisk) -> Self {
        Self { log: Arc::new(log), snapshots }
    }
}

/// The reason why a replica has stopped.
#[derive(Debug)]
pub enum SteppedExit {
    Stopped(StopReason),
    /// The process would have ended, so that nothing is acknowledged that is not on disk.
    LogFailed(Option<LogError>),
}

/// A slot for a response, which the caller polls.
pub type PendingAnswer<T> = oneshot::Receiver<T>;

/// A pending membership change request.
pub struct PendingChange(PendingAnswer<Granted>);

impl PendingChange {
    /// What the leader said, if anything yet. Taken on is not complete: see [`MembershipChange::is_complete`].
    pub fn outcome(&mut self) -> Option<Result<Group, GroupError>> {
        match self.0.try_recv() {
            Ok(granted) => Some(granted.outcome()),
            Err(oneshot::error::TryRecvError::Empty) => None,
            Err(oneshot::error::TryRecvError::Closed) => Some(Err(GroupError::Stopped)),
        }
    }
}

/// See the module.
pub struct Stepped<M> {
    core: Core<M>,
    inbox: Receiver<CoreInput>,
    /// Ends of links that the loop made since the last look.
    made: UnboundedReceiver<PeerQueue>,
    links: Vec<PeerQueue>,
    members: watch::Receiver<Members>,
    /// Peers whose calls were taken: nobody else is heard.
    callers: BTreeSet<ReplicaId>,
    /// To be told that they were removed, by the entry with this index.
    dismissed: Vec<(ReplicaId, u64)>,
    scribe: Arc<Mutex<WriteWorker>>,
    aside: Receiver<background::BackgroundWork>,
    /// Taken from there, and not done yet.
    begun: Option<background::BackgroundWork>,
    status: watch::Receiver<Status>,
    to_send: UnboundedReceiver<SendSnapshot>,
    /// Snapshots on their way to peers, and until when an answer counts.
    sending: BTreeMap<u64, (SendSnapshot, Instant)>,
    sent: u64,
    /// Snapshots of peers that the loop has yet to judge.
    judging: Vec<(ReplicaId, u64, PendingAnswer<bool>)>,
}

impl<M: StateMachine> Stepped<M> {
    /// Starts on what `disk` holds. `seed` must differ from start to start, as a real clock does.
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
        let (queue, aside) = channel();
        let hands = CoreWorkers {
            aside: BackgroundRunner::ByHand(queue),
            fatal: Arc::new(|_| {}),
            nonce: seed,
            now,
        };
        let (core, ends, scribe) = opened.core(hands, |desk, _| Ok(LogWriter::by_hand(desk)))?;
        let CoreChannels { inbox, queues: made, to_send, status, members } = ends;
        let mut stepped = Self {
            core,
            inbox,
            made,
            links: Vec::new(),
            members,
            callers: BTreeSet::new(),
            dismissed: Vec::new(),
            scribe,
            aside,
            begun: None,
            status,
            to_send,
            sending: BTreeMap::new(),
            sent: 0,
            judging: Vec::new(),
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

    /// When it wants a turn even if nothing comes in.
    pub fn next_turn(&self) -> Instant {
        self.core.next_tick()
    }

    /// One turn of the loop, with all that came in.
    pub fn turn(&mut self, now: Moment) -> Result<(), SteppedExit> {
        self.sending.retain(|_, (_, until)| *until > now.at);
        match self.core.turn(now, self.inbox.try_iter()) {
            Ok(()) => Ok(()),
            Err(LoopExit::Reason(reason)) => Err(SteppedExit::Stopped(reason)),
            Err(LoopExit::Crash) => Err(SteppedExit::LogFailed(None)),
        }
    }

    /// Whether something waits to be written.
    pub fn has_writes(&self) -> bool {
        self.write_worker().is_due()
    }

    /// Writes and syncs what waits first; the loop hears of it in its next turn.
    pub fn write(&mut self) -> Result<(), SteppedExit> {
        let written = self.write_worker().step();
        written.map(drop).map_err(|error| SteppedExit::LogFailed(Some(error)))
    }

    /// Whether the loop wants something done beside it that it has not asked for before.
    pub fn begins_aside(&mut self) -> bool {
        if self.begun.is_some() {
            return false;
        }
        self.begun = self.aside.try_recv().ok();
        self.begun.is_some()
    }

    /// Does it: a snapshot is encoded and written.
    pub fn work_aside(&mut self) {
        if let Some(work) = self.begun.take() {
            work();
        }
    }

    /// Peers that it wants a link to and has none.
    pub fn wanted_links(&mut self) -> Vec<ReplicaId> {
        self.look_for_links();
        let connected = |link: &&PeerQueue| link.connected.load(Ordering::Acquire);
        self.links.iter().filter(|link| !connected(link)).map(|link| link.peer).collect()
    }

    /// `peer` wants a link to here, and says where it listens if it is in a group. False if it is
    /// turned away.
    pub fn called(&mut self, peer: ReplicaId, address: Option<SocketAddr>) -> bool {
        let standing = self.members.borrow().caller_status(peer);
        match (standing, address) {
            (CallerStatus::Member, _) => {}
            (CallerStatus::Host, Some(address)) => self.push(CoreInput::Met { peer, address }),
            (CallerStatus::Removed { at }, _) => {
                self.dismissed.push((peer, at));
                return false;
            }
            (CallerStatus::Host | CallerStatus::Stranger, _) => return false,
        }
        self.callers.insert(peer);
        true
    }

    /// The link to `peer` is there, or broke. Letters for a peer without a link are lost.
    pub fn link(&mut self, peer: ReplicaId, up: bool) {
        self.look_for_links();
        let Some(link) = self.links.iter_mut().find(|link| link.peer == peer) else { return };
        link.connected.store(up, Ordering::Release);
        self.push(if up { CoreInput::LinkUp } else { CoreInput::LinkDown(peer) });
    }

    /// Everything that it has to say, in the order of peers, then of time.
    pub fn letters(&mut self) -> Vec<(ReplicaId, SteppedPacket)> {
        self.look_for_links();
        let mut letters = Vec::new();
        for link in &mut self.links {
            while let Ok(message) = link.queue.try_recv() {
                letters.push((link.peer, SteppedPacket(PacketContent::Message(message))));
            }
        }
        // A peer that left the group took its queue with it; what lay there was the last.
        self.links.retain(|link| !link.queue.is_closed());
        self.dismiss_removed();
        for (peer, at) in self.dismissed.drain(..) {
            letters
                .push((peer, SteppedPacket(PacketContent::Message(PeerMessage::Removed { at }))));
        }
        while let Ok(snapshot) = self.to_send.try_recv() {
            // Dropped, it reports that it was not delivered.
            let Ok(bytes) = self.core.snapshots.whole(&snapshot.path) else { continue };
            self.sent += 1;
            let (number, to, message) = (self.sent, snapshot.to, snapshot.message.clone());
            let bytes = Bytes::from(bytes);
            letters.push((to, SteppedPacket(PacketContent::Snapshot { number, message, bytes })));
            let until = self.core.now.at + SNAPSHOT_TIMEOUT;
            self.sending.insert(number, (snapshot, until));
        }
        self.judging.retain_mut(|(from, number, answer)| match answer.try_recv() {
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

    /// A letter of `from` came.
    pub fn deliver(&mut self, from: ReplicaId, letter: SteppedPacket) {
        match letter.0 {
            // The answer on our own link to that peer, which ends with it.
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

    /// Proposes a command through this replica, whichever one leads.
    pub fn propose(
        &mut self,
        command: Vec<u8>,
        patience: Duration,
        urgency: Urgency,
    ) -> PendingAnswer<Result<Applied, ProposeError>> {
        let (reply, answer) = oneshot::channel();
        let deadline = self.core.now.at + patience;
        let (command, reply) = (Bytes::from(command), ProposalReply::Local(reply));
        self.push(CoreInput::Propose(PendingProposal { command, deadline, urgency, reply }));
        answer
    }

    /// Tells it whether its disk is nearly full; see [`crate::ReplicaHandle::set_low_space`].
    pub fn set_low_space(&self, low: bool) {
        self.push(CoreInput::LowSpace(low));
    }

    /// Asks for an index at which this replica knows all that was acknowledged before.
    pub fn read_index(&mut self, patience: Duration) -> PendingAnswer<Result<u64, ReadError>> {
        let (reply, answer) = oneshot::channel();
        let deadline = self.core.now.at + patience;
        self.push(CoreInput::Read(PendingRead { deadline, reply }));
        answer
    }

    /// Asks for a change of the group, whichever replica leads. One that is begun goes on by itself;
    /// one whose answer is lost may have been begun.
    pub fn change(&mut self, change: MembershipChange) -> PendingChange {
        let (reply, answer) = oneshot::channel();
        self.push(CoreInput::Group(GroupRequest { change: Some(change), reply }));
        PendingChange(answer)
    }

    /// The group as this replica has applied it; empty while it waits to join.
    pub fn members(&self) -> impl Deref<Target = Members> {
        self.members.borrow()
    }

    pub fn status(&self) -> Status {
        self.status.borrow().clone()
    }

    /// A new link to a peer takes the place of the old one.
    fn look_for_links(&mut self) {
        while let Ok(made) = self.made.try_recv() {
            self.links.retain(|link| link.peer != made.peer);
            self.links.push(made);
            self.links.sort_by_key(|link| link.peer);
        }
    }

    /// Notifies linked peers that have left the group, and stops receiving from them.
    fn dismiss_removed(&mut self) {
        // The sender lives in the core beside it.
        if !self.members.has_changed().unwrap_or(false) {
            return;
        }
        let members = self.members.borrow_and_update();
        self.callers.retain(|caller| match members.caller_status(*caller) {
            CallerStatus::Removed { at } => {
                self.dismissed.push((*caller, at));
                false
            }
            CallerStatus::Member | CallerStatus::Host | CallerStatus::Stranger => true,
        });
    }

    /// Keeps a peer's snapshot aside and shows it to the loop.
    fn receive_snapshot(
        &mut self,
        from: ReplicaId,
        number: u64,
        message: RaftMessage,
        bytes: &[u8],
    ) {
        let Some(position) = message.snapshot_position() else { return };
        let Ok(path) = self.core.snapshots.take_in(from, position, bytes) else { return };
        let Ok((header, bytes)) = self.core.snapshots.read(&path) else { return };
        let (accepted, answer) = oneshot::channel();
        self.judging.push((from, number, answer));
        let received = ReceivedSnapshot { from, message, path, header, bytes, accepted };
        self.push(CoreInput::SnapshotReceived(Box::new(received)));
    }

    fn push(&self, input: CoreInput) {
        // The other end is held beside this one.
        let _ = self.core.own.push(input);
    }

    fn write_worker(&self) -> MutexGuard<'_, WriteWorker> {
        self.scribe.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
