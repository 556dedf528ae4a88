//! The Raft loop: one thread that owns the raft-rs node and the state machine.
//!
//! ```text
//!   inbox ─► take inputs ─► tick ─► propose, forward, ask ─► ready: send, store, apply ─► publish
//!     ▲                                                               │
//!     └── persisted ── writer thread (write + sync, then messages) ◄──┘
//! ```
//!
//! One iteration is a [`Core::turn`], which reads no clock and uses no randomness. [`Core::run`]
//! runs turns on its own thread, and `stepped` lets a simulator run them. Both use the same code.
//!
//! Guarantees: the loop never waits for the disk or the network, except for a snapshot that
//! replaces the log. Time advances in ticks. A delayed loop runs at most two ticks, so a process
//! that was paused receives its peers' messages before it considers them dead.

pub(crate) mod clocks;
mod commands;
pub(crate) mod disk_space;
mod disk_stall;
pub(crate) mod election_timeout;
pub(crate) mod hashes;
pub(crate) mod members;
mod peers;
pub(crate) mod proposals;
pub(crate) mod reads;
mod ready;
mod snapshot;
mod stop;

use std::net::SocketAddr;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::Instant;

use berth_metrics::raft::RaftMetrics;
use berth_wire::planted::{self, Bug};
use raft::{RawNode, StateRole};
use tokio::sync::mpsc::UnboundedSender;
use tokio::sync::watch;

use crate::background::{BackgroundRunner, BackgroundTask};
use crate::clock::{self, Moment};
use crate::handle::{Inbox, ProposalReply, ReadError, ReplyTo};
use crate::log::fetch::Fetched;
use crate::log::storage::RaftStorage;
use crate::log::writer::{Fatal, LogWriter};
use crate::log::{Durable, Position};
use crate::machine::StateMachine;
use crate::members::Members;
use crate::message::{PeerMessage, RaftMessage};
use crate::net::{Net, SendSnapshot};
use crate::options::{Options, ReplicaId};
use crate::outbox::Outbox;
use crate::snapshots::{SnapshotError, SnapshotHeader, Snapshots};
use crate::status::{Role, Status, StopReason};

use clocks::Clocks;
use disk_space::DiskSpaceReports;
use election_timeout::ElectionTimeout;
use hashes::Hashes;
use members::{GroupRequest, Membership};
use proposals::{PendingProposal, Proposals};
use reads::{PendingRead, Reads};

/// Maximum number of inputs handled in one turn.
const TURN_INPUTS: usize = 8192;

/// An input of the loop.
pub(crate) enum CoreInput {
    Propose(PendingProposal<ProposalReply>),
    Read(PendingRead<ReplyTo<Result<u64, ReadError>>>),
    Peer {
        from: ReplicaId,
        message: PeerMessage,
    },
    LinkUp,
    LinkDown(ReplicaId),
    /// The raft-rs `Ready` with this number, and all earlier ones, are on disk.
    Persisted(u64),
    SnapshotMade {
        position: Position,
        members: Box<Members>,
        outcome: Result<u64, SnapshotError>,
    },
    /// Old log entries that a lagging follower needs have been read from disk in the background.
    Fetched(Box<Fetched>),
    SnapshotReceived(Box<ReceivedSnapshot>),
    SnapshotSent {
        to: ReplicaId,
        delivered: bool,
    },
    Transfer(ReplicaId),
    /// Reports whether the log's disk is nearly full.
    LowSpace(bool),
    Group(GroupRequest),
    /// A peer connected while this replica is waiting to join a group.
    Met {
        peer: ReplicaId,
        address: SocketAddr,
    },
    Stop,
    Crash,
}

/// A verified snapshot from a peer. It is installed only if raft-rs accepts it.
pub(crate) struct ReceivedSnapshot {
    pub(crate) from: ReplicaId,
    pub(crate) message: RaftMessage,
    pub(crate) path: PathBuf,
    pub(crate) header: SnapshotHeader,
    pub(crate) bytes: Vec<u8>,
    pub(crate) accepted: ReplyTo<bool>,
}

/// A snapshot received from a peer, held until raft-rs returns the `Ready` that asks to install it.
struct PendingSnapshot {
    position: Position,
    path: PathBuf,
    header: SnapshotHeader,
    bytes: Vec<u8>,
}

pub(crate) struct Core<M> {
    pub(crate) options: Options,
    pub(crate) node: RawNode<RaftStorage>,
    pub(crate) machine: M,
    pub(crate) inbox: Inbox,
    pub(crate) outbox: Outbox,
    pub(crate) send_snapshot: UnboundedSender<SendSnapshot>,
    pub(crate) writer: LogWriter,
    pub(crate) snapshots: Snapshots,
    /// This replica's persistent Raft state, including changes that are still queued for the log
    /// writer thread.
    pub(crate) durable: Durable,
    pub(crate) proposals: Proposals<ProposalReply>,
    pub(crate) reads: Reads<ReplyTo<Result<u64, ReadError>>>,
    pub(crate) hashes: Hashes,
    pub(crate) members: Membership,
    pub(crate) progress: LoopProgress,
    pub(crate) status: watch::Sender<Status>,
    pub(crate) metrics: RaftMetrics,
    pub(crate) fatal: Fatal,
    pub(crate) background: BackgroundRunner,
    pub(crate) election_timeout: ElectionTimeout,
    pub(crate) clocks: Clocks,
    pub(crate) disk_space: DiskSpaceReports,
    /// Time at which the current iteration of the Raft loop started.
    pub(crate) now: Moment,
}

/// Counts the entries, bytes and commands applied since the last snapshot.
#[derive(Clone, Copy, Default)]
struct SinceSnapshot {
    entries: u64,
    bytes: u64,
    commands: u64,
    /// Ticks since the last check for the end of a burst, and `bytes` at that check.
    ticks: u32,
    checked_bytes: u64,
    is_burst_over: bool,
    /// Whether a snapshot is due regardless of the counts.
    is_forced: bool,
}

/// Counters and flags that the Raft loop keeps between iterations.
pub(crate) struct LoopProgress {
    pub(crate) applied: u64,
    /// Timestamp of the newest applied entry, in milliseconds.
    pub(crate) applied_ms: u64,
    /// Newest timestamp that this replica assigned as leader or found in its log, in milliseconds.
    pub(crate) stamped_ms: u64,
    /// Numbers of the `Ready` batches that the log writer has not yet reported as persisted.
    unwritten: std::collections::VecDeque<u64>,
    /// Number of the `Ready` that writes the current term to disk, while that write is pending.
    term_write: Option<u64>,
    since_snapshot: SinceSnapshot,
    /// Size of the newest snapshot created or installed since startup.
    snapshot_bytes: u64,
    snapshot_task: Option<BackgroundTask>,
    fetch_task: Option<BackgroundTask>,
    incoming: Option<PendingSnapshot>,
    /// Whether to forward commands to the leader. Cleared until the next tick when a peer replies
    /// that it is not the leader.
    may_forward: bool,
    leader: ReplicaId,
    disk_stall: disk_stall::DiskStall,
    stopping: Option<Instant>,
    next_tick: Option<Instant>,
    /// Time at which to send this replica's wall-clock time and disk space status to its peers
    /// again.
    next_host_status: Option<Instant>,
    /// Whether this host's clock differs widely from the peers' clocks.
    wrong_clock: bool,
    /// Whether peer messages suggest that this replica, which started with an empty data directory,
    /// took part in the group before and has since lost its data.
    may_have_lost_disk: bool,
}

impl LoopProgress {
    /// `newest_ms` is the timestamp of the last log entry, applied or not.
    pub(crate) fn new(applied: u64, applied_ms: u64, newest_ms: u64) -> Self {
        Self {
            applied,
            applied_ms,
            stamped_ms: applied_ms.max(newest_ms),
            unwritten: std::collections::VecDeque::new(),
            term_write: None,
            since_snapshot: SinceSnapshot::default(),
            snapshot_bytes: 0,
            snapshot_task: None,
            fetch_task: None,
            incoming: None,
            may_forward: true,
            leader: 0,
            disk_stall: disk_stall::DiskStall::default(),
            stopping: None,
            next_tick: None,
            next_host_status: None,
            wrong_clock: false,
            may_have_lost_disk: false,
        }
    }
}

/// The reason why the loop exits: an orderly stop, or the equivalent of a crash.
pub(crate) enum LoopExit {
    Reason(StopReason),
    Crash,
}

impl From<StopReason> for LoopExit {
    fn from(reason: StopReason) -> Self {
        LoopExit::Reason(reason)
    }
}

impl<M: StateMachine> Core<M> {
    /// Runs the loop until the replica stops, then releases all its resources. Only its files
    /// remain.
    pub(crate) fn run(
        mut self,
        inbox: Receiver<CoreInput>,
        net: Net,
        stopped: watch::Sender<Option<StopReason>>,
    ) {
        let fatal = self.fatal.clone();
        let outcome = catch_unwind(AssertUnwindSafe(move || {
            let end = match self.run_turns(&inbox) {
                Ok(never) => match never {},
                Err(end) => end,
            };
            let reason = self.finish(end, &inbox);
            net.stop();
            drop(inbox);
            reason
        }));
        match outcome {
            Ok(reason) => {
                if reason == StopReason::Asked {
                    tracing::info!(%reason, "raft replica stopped");
                } else {
                    tracing::error!(%reason, "raft replica stopped; the process must exit");
                }
                // Ignore a send error. It only means that no task is waiting to learn why the
                // replica stopped.
                let _ = stopped.send(Some(reason));
            }
            Err(_) => {
                fatal("raft loop or state machine panicked (see above); the process is exiting")
            }
        }
    }

    fn run_turns(
        &mut self,
        inbox: &Receiver<CoreInput>,
    ) -> Result<std::convert::Infallible, LoopExit> {
        self.begin(clock::moment())?;
        loop {
            let wait = self.next_tick().saturating_duration_since(clock::now());
            let first = match inbox.recv_timeout(wait) {
                Ok(input) => Some(input),
                Err(RecvTimeoutError::Timeout) => None,
                Err(RecvTimeoutError::Disconnected) => return Err(StopReason::Asked.into()),
            };
            let now = clock::moment();
            if let Some(wall_ms) =
                self.clocks.majority_time(self.options.id, now, &self.members.current().voters)
            {
                clock::set_majority_time(Moment { wall_ms, ..now });
            }
            self.turn(now, first.into_iter().chain(inbox.try_iter()))?;
            self.metrics.loop_seconds.observe(now.at.elapsed().as_secs_f64());
        }
    }

    /// Applies the entries that were committed before startup, before any input is handled.
    pub(crate) fn begin(&mut self, now: Moment) -> Result<(), LoopExit> {
        self.now = now;
        self.progress.next_tick = Some(now.at + self.options.tick);
        self.process_readies()?;
        self.publish();
        Ok(())
    }

    /// Returns the time of the next tick, at which the loop must run even without input.
    pub(crate) fn next_tick(&self) -> Instant {
        self.progress.next_tick.unwrap_or(self.now.at)
    }

    /// Runs one loop iteration: handles up to `TURN_INPUTS` inputs and all the resulting work.
    pub(crate) fn turn(
        &mut self,
        now: Moment,
        inputs: impl Iterator<Item = CoreInput>,
    ) -> Result<(), LoopExit> {
        self.now = now;
        for input in inputs.take(TURN_INPUTS) {
            self.inbox.record_dequeued();
            self.handle_input(input)?;
        }
        if now.at >= self.next_tick() {
            self.run_due_ticks();
        }
        self.pump();
        self.process_readies()?;
        self.fetch();
        self.publish();
        self.check_stop(now.at)
    }

    fn handle_input(&mut self, input: CoreInput) -> Result<(), LoopExit> {
        match input {
            CoreInput::Propose(proposal) => self.take_proposal(proposal),
            CoreInput::Read(read) if planted::is(Bug::StaleRead) => {
                // Ignore a send error: the task that requested the read may have stopped waiting.
                let _ = read.reply.send(Ok(self.progress.applied));
            }
            CoreInput::Read(read) => {
                if let Some((reply, answer)) = self.reads.submit(read) {
                    // Ignore a send error: the task that requested the read may have stopped
                    // waiting.
                    let _ = reply.send(answer);
                }
            }
            CoreInput::Peer { from, message } => self.receive_message(from, message)?,
            CoreInput::LinkUp => self.progress.may_forward = true,
            CoreInput::LinkDown(peer) => {
                self.node.report_unreachable(peer);
                let lost = self.proposals.link_lost(peer);
                self.deliver(lost);
            }
            CoreInput::Persisted(number) => self.persisted(number),
            CoreInput::SnapshotMade { position, members, outcome } => {
                self.on_snapshot_created(position, *members, outcome);
                self.maybe_snapshot();
            }
            CoreInput::Fetched(fetched) => {
                let context = self.node.mut_store().fetches.put(*fetched);
                self.node.on_entries_fetched(context);
            }
            CoreInput::SnapshotReceived(received) => self.snapshot_received(*received)?,
            CoreInput::SnapshotSent { to, delivered } => self.snapshot_sent(to, delivered),
            CoreInput::LowSpace(low) => self.disk_space.is_local_low = low,
            CoreInput::Transfer(to) => self.node.transfer_leader(to),
            CoreInput::Group(request) => self.take_group_request(request),
            CoreInput::Met { peer, address } => self.on_peer_connected(peer, address),
            CoreInput::Stop => self.begin_stop(),
            CoreInput::Crash => return Err(LoopExit::Crash),
        }
        Ok(())
    }

    fn persisted(&mut self, number: u64) {
        while self.progress.unwritten.front().is_some_and(|first| *first <= number) {
            self.progress.unwritten.pop_front();
        }
        self.progress.term_write.take_if(|write| *write <= number);
        self.node.on_persist_ready(number);
        self.node.mut_store().evict(number);
    }

    /// Runs the ticks that are due and schedules the next tick.
    fn run_due_ticks(&mut self) {
        let (now, due, tick) = (self.now.at, self.next_tick(), self.options.tick);
        let late = now.saturating_duration_since(due);
        if late > 3 * tick {
            self.metrics.loop_stalls.inc();
            tracing::warn!(late_ms = late.as_millis() as u64, "raft loop stalled");
        }
        self.tick();
        let next = if late > tick {
            self.tick();
            now + tick
        } else {
            due + tick
        };
        self.progress.next_tick = Some(next);
        self.progress.may_forward = true;
        self.check_own_disk();
        self.exchange_host_status();
        self.advance_members();
        let expired = self.proposals.expire(now);
        self.deliver(expired);
        for (reply, answer) in self.reads.tick(now) {
            // Ignore a send error: the task that made the request may have stopped waiting for the
            // answer.
            let _ = reply.send(answer);
        }
    }

    fn tick(&mut self) {
        // Replace the election timeout with a value from a seeded generator, so that simulations
        // are reproducible. raft-rs picks its own random timeout whenever it resets its election
        // timer, but does not read it until the next tick.
        if self.node.raft.election_elapsed == 0 {
            let timeout = self.election_timeout.next_timeout(self.options.election_ticks);
            self.node.raft.set_randomized_election_timeout(timeout);
        }
        self.node.tick();
        self.refresh_members();
        self.snapshot_after_burst();
    }

    /// Publishes the changes of this Raft loop iteration to the state machine, the metrics and the
    /// status watchers.
    fn publish(&mut self) {
        self.machine.turned();
        let raft = &self.node.raft;
        // A sole voter is elected before its term is on disk. If it crashes then, it can still vote
        // for a replica that has missed its own removal, which then leads the same term.
        let role = match raft.state {
            StateRole::Leader if self.progress.term_write.is_none() => Role::Leader,
            StateRole::Leader | StateRole::Candidate | StateRole::PreCandidate => Role::Candidate,
            StateRole::Follower if raft.promotable() => Role::Follower,
            StateRole::Follower => Role::Learner,
        };
        let status = Status {
            id: self.options.id,
            role,
            term: raft.term,
            leader: (raft.leader_id != 0 && role != Role::Candidate).then_some(raft.leader_id),
            commit: raft.raft_log.committed,
            applied: self.progress.applied,
            settled: role == Role::Leader && raft.apply_to_current_term(),
        };
        let metrics = &self.metrics;
        metrics.commit_index.set(status.commit as i64);
        metrics.applied_index.set(status.applied as i64);
        metrics.last_index.set(raft.raft_log.last_index() as i64);
        metrics.in_flight.set(self.proposals.in_flight() as i64);
        let before = self.status.borrow().clone();
        if before == status {
            return;
        }
        let role_changed = (before.role, before.term, before.leader, before.settled)
            != (status.role, status.term, status.leader, status.settled);
        if role_changed {
            metrics.set_role(role.as_str());
            metrics.term.set(status.term as i64);
            if let Some(leader) = status.leader
                && leader != self.progress.leader
            {
                self.progress.leader = leader;
                self.progress.may_forward = true;
                metrics.leader_changes.inc();
                tracing::info!(id = status.id, leader, term = status.term, "raft leader elected");
            }
            self.machine.role_changed(&status);
        }
        self.status.send_replace(status);
    }
}
