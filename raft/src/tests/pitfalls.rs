//! Known pitfalls of building on raft-rs, and the tests that cover them:
//!
//! | pitfall | test |
//! |---|---|
//! | a vote or entry is acknowledged before it is on disk | `durability`, `refusals`; two planted bugs of the simulator |
//! | data is still readable after its sync failed | `crate::log::simulated::tests::reopening_after_failed_sync_…` |
//! | the applied index and the membership disagree after a restart | `durability`, `members::membership_is_restored_…` |
//! | a snapshot's membership does not include its receiver | `snapshot_is_not_offered_…` |
//! | a joint configuration is left automatically, or never | `crate::members::tests`, `members::replacement_survives_…` |
//! | a follower waits forever for a lost snapshot | `interrupted_snapshot_transfer_…` |
//! | uncommitted entries use unbounded memory | `leader_without_followers_…` |
//! | a second snapshot arrives before the first is on disk | `stepped::consecutive_snapshots_…` |
//! | compaction follows the commit index instead of the followers' logs | `stepped::compaction_retains_…` |
//! | raft-rs silently forwards or drops proposals | `crate::core::proposals` |
//! | raft-rs silently drops reads | `crate::core::reads` |
//! | a paused leader's lease does not expire | `paused_leader_…` |
//! | a slow disk or a large snapshot blocks the loop | `leader_with_hung_disk_…`, `crate::log::tests::old_entries_…`, `catching_up` |

use std::sync::Arc;

use berth_metrics::Registry;
use berth_metrics::raft::RaftMetrics;
use berth_wire::tls::Role as Peer;
use raft::eraftpb::{Entry, Message, MessageType};
use raft::{Error, GetEntriesContext, RawNode, StateRole, Storage, StorageError};
use tokio::time::Instant;

use super::group::{Gate, Group, WAIT_TIMEOUT};
use crate::log::storage::RaftStorage;
use crate::log::{Durable, LogError, LogStore, MemoryLog, Position};
use crate::members::Members;
use crate::{Replica, replica, slog_bridge};

fn durable(size: u64, snapshot: Option<Position>) -> Durable {
    let peers = (1..=size).map(|id| (id, ([127, 0, 0, 1], 7000 + id as u16).into())).collect();
    let first = snapshot.unwrap_or(Position { index: 1, term: 1 });
    Durable {
        cell: "cell-1".into(),
        replica: 1,
        members: Members::initial(&peers),
        term: first.term,
        vote: 0,
        commit: first.index,
        truncated: first,
        snapshot,
        unproven: false,
    }
}

fn storage(state: &Durable) -> RaftStorage {
    let log = Arc::new(MemoryLog::default());
    RaftStorage::open(log, state, state.truncated.index, 32 << 20).unwrap()
}

/// Returns replica 1 of a group of three, elected leader with the vote of replica 2.
fn leader() -> RawNode<RaftStorage> {
    let group = Group::new(3, |_| {});
    let config = replica::config(&group.options(1), 1);
    let storage = storage(&durable(3, None));
    let mut node = RawNode::new(&config, storage, &slog_bridge::logger()).unwrap();
    node.campaign().unwrap();
    for kind in [MessageType::MsgRequestPreVoteResponse, MessageType::MsgRequestVoteResponse] {
        write(&mut node);
        let mut vote = Message { from: 2, to: 1, term: 2, ..Message::default() };
        vote.set_msg_type(kind);
        node.step(vote).unwrap();
    }
    assert_eq!(node.raft.state, StateRole::Leader);
    node
}

fn write(node: &mut RawNode<RaftStorage>) {
    while node.has_ready() {
        let mut ready = node.ready();
        let (number, entries) = (ready.number(), ready.take_entries());
        node.mut_store().append(&entries, number);
        node.advance_append_async(ready);
        node.on_persist_ready(number);
    }
}

/// On a replica that is not in the snapshot's membership, raft-rs would discard the snapshot and
/// request it again forever.
#[test]
fn snapshot_is_not_offered_to_replica_outside_snapshot_membership() {
    let storage = storage(&durable(3, Some(Position { index: 9, term: 2 })));
    assert_eq!(storage.snapshot(0, 3).unwrap().get_metadata().index, 9);
    let refused = storage.snapshot(0, 4);
    assert_eq!(refused, Err(Error::Store(StorageError::SnapshotTemporarilyUnavailable)));
}

#[test]
fn readded_learner_gets_no_snapshot_from_earlier_membership() {
    let mut state = durable(3, Some(Position { index: 9, term: 2 }));
    state.members.learners.insert(4);
    state.members.addresses.insert(4, ([127, 0, 0, 1], 7004).into());
    state.members.at = 8;
    let mut storage = storage(&state);
    storage.applied_members = state.members.clone();
    assert!(storage.snapshot(0, 4).is_ok());
    storage.applied_members.at = 20;
    assert_eq!([3, 4].map(|to| storage.snapshot(0, to).is_ok()), [true, false]);
}

/// Without a snapshot, a joining replica would replay the log from the first entry, which does not
/// contain the initial membership.
#[test]
fn joining_replica_needs_snapshot_even_if_log_is_uncompacted() {
    let storage = storage(&durable(3, None));
    let refused = storage.entries(1, 2, None, GetEntriesContext::empty(false));
    assert_eq!(refused, Err(Error::Store(StorageError::Compacted)));
}

/// Without a limit on uncommitted entries, the leader's memory would grow until the process is
/// killed.
#[test]
fn leader_without_followers_limits_uncommitted_bytes() {
    let mut node = leader();
    let mut accepted = 0;
    while node.propose(Vec::new(), vec![0; 1 << 20]).is_ok() {
        accepted += 1;
        assert!(accepted <= 65, "{accepted} MiB are uncommitted");
    }
    assert!(accepted >= 63, "refused after only {accepted} MiB");
}

/// A paused leader must not serve reads from a lease: its Raft loop counts no ticks, so the lease
/// would outlast the election of a new leader.
#[tokio::test]
async fn paused_leader_serves_no_stale_reads() {
    let group = Group::started(3, |_| {}).await;
    let first = group.leader().await;
    group.propose(first, "before").await;
    let seen = group.probes[&first].clone();
    seen.gate.shut();
    let handle = group.handle(first).clone();
    // Applying this command blocks the leader's loop.
    tokio::spawn(async move { handle.propose(b"stuck".to_vec(), WAIT_TIMEOUT).await });
    let second = *group.replicas.keys().find(|id| **id != first).unwrap();
    group.wait(second, |status| status.leader.is_some_and(|leader| leader != first)).await;
    group.propose(second, "meanwhile").await;
    let handle = group.handle(first).clone();
    let reading = tokio::spawn(async move { handle.read_index(WAIT_TIMEOUT).await });
    // Let the read request reach the paused leader's inbox before its Raft loop resumes.
    tokio::task::yield_now().await;
    seen.gate.open();
    reading.await.unwrap().unwrap();
    assert!(group.applied_commands(first).contains(&"meanwhile".to_owned()));
}

/// A log whose appends block while its gate is shut.
#[derive(Default)]
struct GatedLog {
    log: MemoryLog,
    gate: Gate,
}

impl LogStore for GatedLog {
    fn load(&self) -> Result<Option<(Durable, u64)>, LogError> {
        self.log.load()
    }

    fn append(&self, entries: &[Entry], state: &Durable) -> Result<(), LogError> {
        self.gate.pass();
        self.log.append(entries, state)
    }

    fn compact(&self, state: &Durable) -> Result<(), LogError> {
        self.log.compact(state)
    }

    fn reset(&self, state: &Durable) -> Result<(), LogError> {
        self.log.reset(state)
    }

    fn entries(&self, low: u64, high: u64, max_bytes: u64) -> Result<Vec<Entry>, LogError> {
        self.log.entries(low, high, max_bytes)
    }

    fn used_bytes(&self) -> u64 {
        self.log.used_bytes()
    }
}

/// The leader's loop keeps sending heartbeats, so no follower starts an election. The leader must
/// transfer leadership itself, and the group must make progress while the disk still hangs.
#[tokio::test]
async fn leader_with_hung_disk_keeps_ticking_and_transfers_leadership() {
    let mut group = Group::new(3, |_| {});
    let log = Arc::new(GatedLog::default());
    let (options, tls) = (group.options(1), group.tls(Peer::Scheduler, "1"));
    let journal = group.journal(1);
    let metrics = RaftMetrics::register(&Registry::new()).unwrap();
    let store: Arc<dyn LogStore> = log.clone();
    let fatal = Arc::new(|message: &str| panic!("{message}"));
    let started = Replica::start_with(options, tls, journal, metrics, Some(store), fatal);
    group.replicas.insert(1, started.await.unwrap());
    group.start(2).await;
    group.start(3).await;
    let leader = group.leader().await;
    group
        .handle(leader)
        .change(crate::MembershipChange::Transfer { to: 1 }, WAIT_TIMEOUT)
        .await
        .unwrap();
    group.wait(1, |status| status.settled).await;
    let term = group.handle(1).status().borrow().term;
    let applied = group.handle(2).status().borrow().applied;
    log.gate.shut();
    let handle = group.handle(1).clone();
    let waiting = tokio::spawn(async move { handle.propose(b"slow".to_vec(), WAIT_TIMEOUT).await });
    // The followers persist and apply the entry, although the leader has not persisted it.
    group.wait(2, |status| status.applied > applied).await;
    // A successful read on the follower proves that the leader still responds, although the
    // leader's disk hangs.
    group.read(2).await;
    assert_eq!(group.handle(2).status().borrow().term, term);
    group.wait(2, |status| status.leader.is_some_and(|leader| leader != 1)).await;
    group.wait(1, |status| status.leader.is_some_and(|leader| leader != 1)).await;
    group.propose(2, "without it").await;
    assert!(!waiting.is_finished());
    log.gate.open();
    waiting.await.unwrap().unwrap();
    assert_eq!(group.read(1).await, ["slow", "without it"]);
}

/// raft-rs sends nothing to a follower until the outcome of its snapshot transfer is reported.
#[tokio::test]
async fn interrupted_snapshot_transfer_is_retried() {
    let mut group = Group::started(3, |options| {
        options.snapshot_every = 20;
        options.snapshot_trailing = 2;
        options.snapshot_bytes_per_second = 400_000;
    })
    .await;
    let lagging = group.follower().await;
    group.crash(lagging).await;
    let leader = group.leader().await;
    for _ in 0..60 {
        group.propose(leader, &"z".repeat(20_000)).await;
    }
    group.start(lagging).await;
    let snapshots = group.options(lagging).directory.join("snapshots");
    let is_transfer_started = || {
        let files = std::fs::read_dir(&snapshots).unwrap().flatten();
        let mut names = files.map(|file| file.file_name().to_string_lossy().into_owned());
        names.any(|name| name.ends_with(".incoming"))
    };
    let deadline = Instant::now() + WAIT_TIMEOUT;
    while !is_transfer_started() {
        assert!(Instant::now() < deadline, "the snapshot transfer did not start");
        tokio::task::yield_now().await;
    }
    group.crash(lagging).await;
    group.start(lagging).await;
    assert_eq!(group.read(lagging).await.len(), 60);
}
