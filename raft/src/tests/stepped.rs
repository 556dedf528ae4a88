//! Tests of bugs that need precisely timed disk and link failures. They step a group of replicas
//! manually, in simulated time.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use berth_metrics::Registry;
use berth_metrics::raft::RaftMetrics;

use super::group::{Journal, JournalProbe, WAIT_TIMEOUT};
use crate::clock::{self, Moment};
use crate::stepped::{Stepped, SteppedDisk, SteppedExit};
use crate::{
    GroupError, MembershipChange, MembershipRefusal, Options, ReplicaId, Role, StopReason, Urgency,
};

const TURN: Duration = Duration::from_millis(10);
/// Maximum number of Raft loop iterations that any wait may take: two simulated minutes.
const TURNS_MAX: usize = 12_000;
/// Raft loop iterations between two writes of a slow disk. This is longer than a leader waits for a
/// follower's response.
const SLOW_WRITE_TURNS: u64 = 100;

struct SteppedGroup {
    founders: BTreeSet<ReplicaId>,
    trailing_max: u64,
    disks: BTreeMap<ReplicaId, SteppedDisk>,
    replicas: BTreeMap<ReplicaId, Stepped<Journal>>,
    seen: BTreeMap<ReplicaId, Arc<JournalProbe>>,
    now: Moment,
    /// The replica whose disk completes no writes.
    stuck: Option<ReplicaId>,
    /// The replica whose disk writes only once every `SLOW_WRITE_TURNS` iterations of the Raft
    /// loop.
    slow: Option<ReplicaId>,
    turns: u64,
    /// The replica that is partitioned from all others.
    partitioned: Option<ReplicaId>,
}

impl SteppedGroup {
    /// Starts three replicas that take a snapshot every 20 entries. Returns the group and its
    /// elected leader.
    fn new(trailing_max: u64) -> (SteppedGroup, ReplicaId) {
        let mut group = SteppedGroup::with_founders([1, 2, 3], trailing_max);
        let leader =
            |group: &SteppedGroup| group.founders.iter().copied().find(|id| group.leads(*id));
        group.run_until(|group| leader(group).is_some());
        let leader = leader(&group).unwrap();
        (group, leader)
    }

    fn with_founders<const N: usize>(founders: [ReplicaId; N], trailing_max: u64) -> SteppedGroup {
        let mut group = SteppedGroup {
            founders: founders.into(),
            trailing_max,
            disks: (1..=5).map(|id| (id, SteppedDisk::default())).collect(),
            replicas: BTreeMap::new(),
            seen: BTreeMap::new(),
            now: clock::moment(),
            stuck: None,
            slow: None,
            turns: 0,
            partitioned: None,
        };
        founders.into_iter().for_each(|id| group.start(id, id));
        group
    }

    fn leads(&self, id: ReplicaId) -> bool {
        self.replicas[&id].status().role == Role::Leader
    }

    /// Starts or restarts a replica. `seed` must differ on each start.
    fn start(&mut self, id: ReplicaId, seed: u64) {
        let is_founder = self.founders.contains(&id);
        let peers = self.founders.iter().filter(|_| is_founder);
        let peers = peers.map(|id| (*id, address(*id))).collect();
        let mut options = Options::new(id, peers, address(id), PathBuf::new());
        (options.snapshot_every, options.snapshot_trailing) = (20, 2);
        options.snapshot_trailing_max = self.trailing_max;
        let metrics = RaftMetrics::register(&Registry::new()).unwrap();
        let seen = Arc::new(JournalProbe::default());
        let machine = Journal::new(seen.clone());
        let disk = &self.disks[&id];
        let started = Stepped::start(options, "cell-1", disk, machine, metrics, seed, self.now);
        self.seen.insert(id, seen);
        self.replicas.insert(id, started.unwrap());
    }

    fn run_until(&mut self, done: impl Fn(&SteppedGroup) -> bool) {
        for _ in 0..TURNS_MAX {
            if done(self) {
                return;
            }
            self.turn();
        }
        panic!("the condition was never met");
    }

    /// Runs one Raft loop iteration on each replica, then performs that replica's writes and
    /// delivers its packets, subject to the injected faults.
    fn turn(&mut self) {
        self.turns += 1;
        self.now.at += TURN;
        self.now.wall_ms += 10;
        let ids: Vec<ReplicaId> = self.replicas.keys().copied().collect();
        for id in ids {
            let replica = self.replicas.get_mut(&id).unwrap();
            let turned = replica.turn(self.now);
            if matches!(turned, Err(SteppedExit::Stopped(StopReason::Removed))) {
                self.replicas.remove(&id);
                continue;
            }
            turned.unwrap();
            let is_disk_busy =
                self.slow == Some(id) && !self.turns.is_multiple_of(SLOW_WRITE_TURNS);
            while self.stuck != Some(id) && !is_disk_busy && replica.has_writes() {
                replica.write().unwrap();
            }
            while replica.start_background_job() {
                replica.run_background_job();
            }
            let (wanted, packets) = (replica.wanted_links(), replica.take_packets());
            for peer in wanted {
                let is_disconnected = self.are_disconnected(id, peer);
                if !is_disconnected
                    && self
                        .replicas
                        .get_mut(&peer)
                        .unwrap()
                        .accept_connection(id, Some(address(id)))
                {
                    self.replicas.get_mut(&id).unwrap().link(peer, true);
                }
            }
            for (to, packet) in packets {
                if !self.are_disconnected(id, to) {
                    self.replicas.get_mut(&to).unwrap().deliver(id, packet);
                }
            }
        }
    }

    fn are_disconnected(&self, one: ReplicaId, other: ReplicaId) -> bool {
        [one, other]
            .into_iter()
            .any(|id| self.partitioned == Some(id) || !self.replicas.contains_key(&id))
    }

    fn partition(&mut self, id: ReplicaId) {
        self.partitioned = Some(id);
        let others: Vec<ReplicaId> =
            self.replicas.keys().copied().filter(|peer| *peer != id).collect();
        for other in others {
            self.replicas.get_mut(&other).unwrap().link(id, false);
            self.replicas.get_mut(&id).unwrap().link(other, false);
        }
    }

    /// Proposes `count` commands, each in its own entry, and waits until the leader has applied
    /// them.
    fn propose(&mut self, leader: ReplicaId, count: usize) {
        for _ in 0..count {
            let before = self.applied(leader);
            let command = before.to_string().into_bytes();
            // The response is not needed: the wait below shows that the command was applied.
            let _answer = self.replicas.get_mut(&leader).unwrap().propose(
                command,
                WAIT_TIMEOUT,
                Urgency::Need,
            );
            self.run_until(|group| group.applied(leader) > before);
        }
    }

    /// Repeats the change request at the current leader until the change is complete.
    fn complete(&mut self, change: MembershipChange) {
        for _ in 0..TURNS_MAX {
            let mut present =
                self.replicas.keys().copied().filter(|id| self.partitioned != Some(*id));
            if let Some(id) = present.find(|id| self.leads(*id)) {
                let leader = self.replicas.get_mut(&id).unwrap();
                if change.is_complete(&leader.members(), Some(id)) {
                    return;
                }
                leader.change(change);
            }
            self.turn();
        }
        panic!("{change:?} does not complete");
    }

    fn applied(&self, id: ReplicaId) -> usize {
        self.seen[&id].commands.lock().unwrap().len()
    }

    fn has_restored_snapshot(&self, id: ReplicaId) -> bool {
        self.seen[&id].restored.load(Ordering::SeqCst)
    }
}

fn address(id: ReplicaId) -> SocketAddr {
    ([127, 0, 0, 1], 7000 + id as u16).into()
}

fn follower(leader: ReplicaId) -> ReplicaId {
    let others: BTreeSet<ReplicaId> = (1..=3).filter(|id| *id != leader).collect();
    *others.first().unwrap()
}

#[test]
fn consecutive_snapshots_install_correctly_on_slow_disk() {
    let (mut group, leader) = SteppedGroup::new(5);
    let lagging = follower(leader);
    group.slow = Some(lagging);
    for _ in 0..3 {
        // The slow follower receives these entries, but has not written them when its links break.
        group.propose(leader, 3);
        group.run_until(|group| group.replicas[&lagging].has_writes());
        group.partition(lagging);
        group.propose(leader, 60);
        group.partitioned = None;
        group.run_until(|group| group.has_restored_snapshot(lagging));
        group.seen[&lagging].restored.store(false, Ordering::SeqCst);
    }
    let all = group.applied(leader);
    assert_eq!(all, 3 * 63);
    group.run_until(|group| group.applied(lagging) == all);
    let commands = |id| group.seen[&id].commands.lock().unwrap().clone();
    assert_eq!(commands(lagging), commands(leader));
}

#[test]
fn compaction_retains_entries_that_connected_follower_has_not_persisted() {
    let (mut group, leader) = SteppedGroup::new(10_000);
    let slow = follower(leader);
    group.stuck = Some(slow);
    group.propose(leader, 100);
    // The restart loses the follower's unwritten entries, so the leader must send them again.
    group.partition(slow);
    group.start(slow, 9);
    (group.partitioned, group.stuck) = (None, None);
    group.run_until(|group| group.applied(slow) == 100);
    assert!(!group.has_restored_snapshot(slow));
}

/// A replica with a hung disk looks healthy: it is still connected, and under a light load its log
/// barely lags behind the leader's.
#[test]
fn replica_with_hung_disk_is_not_counted_in_quorum_check_for_removal() {
    let (mut group, leader) = SteppedGroup::new(10_000);
    let hung = follower(leader);
    let other = (1..=3).find(|id| ![leader, hung].contains(id)).unwrap();
    group.propose(leader, 1);
    group.run_until(|group| group.applied(hung) == 1 && group.applied(other) == 1);
    let remove = |group: &mut SteppedGroup, id| {
        let mut pending =
            group.replicas.get_mut(&leader).unwrap().change(MembershipChange::Remove { id });
        group.turn();
        pending.outcome().unwrap()
    };
    group.stuck = Some(hung);
    group.propose(leader, 1);
    (0..500).for_each(|_| group.turn());
    let reason = MembershipRefusal::NoQuorum { id: other, voters: 2, running: 1, needed: 2 };
    assert_eq!(remove(&mut group, other), Err(GroupError::Refused(reason)));
    assert!(remove(&mut group, hung).is_ok());
}

/// A sole voter needs no votes, so it is elected before its term is on disk. If it sent entries and
/// then crashed, it would lead in the same term again, with different entries at the same indexes.
#[test]
fn sole_voter_neither_sends_messages_nor_reports_leadership_before_term_is_persisted() {
    let mut group = SteppedGroup::with_founders([1], 10_000);
    group.run_until(|group| group.leads(1));
    group.start(2, 2);
    group.partition(2);
    let address = ([127, 0, 0, 1], 7002).into();
    group.replicas.get_mut(&1).unwrap().change(MembershipChange::Add { id: 2, address });
    group.run_until(|group| group.replicas[&1].members().learners.contains(&2));
    let term = group.replicas[&1].status().term;
    group.stuck = Some(1);
    group.start(1, 3);
    group.partitioned = None;
    group.run_until(|group| group.replicas[&1].status().term > term);
    (0..500).for_each(|_| group.turn());
    let status = group.replicas[&1].status();
    assert_eq!((status.role, status.leader, status.term), (Role::Candidate, None, term + 1));
    assert_eq!(group.replicas[&2].status().leader, None);
    group.stuck = None;
    group.run_until(|group| group.replicas[&1].members().voters.contains(&2));
}

/// If the replica with the lost disk could lead, a follower that lags even further would elect it,
/// and the entries that only the old leader has would be lost.
#[test]
fn replica_with_lost_disk_cannot_lead_until_caught_up() {
    let (mut group, leader) = SteppedGroup::new(5);
    let lost = follower(leader);
    let behind = (1..=3).find(|id| ![leader, lost].contains(id)).unwrap();
    group.propose(leader, 1);
    group.run_until(|group| group.applied(behind) == 1);
    group.partition(behind);
    group.propose(leader, 69);
    group.partition(lost);
    group.disks.insert(lost, SteppedDisk::default());
    group.start(lost, 9);
    // Restart the leader, so that it forgets which entries the replica with the erased disk had
    // acknowledged.
    group.partition(leader);
    group.start(leader, 10);
    group.partitioned = None;
    group.run_until(|group| group.leads(leader));
    group.partition(behind);
    group.run_until(|group| group.has_restored_snapshot(lost));
    // Partition the replica that lost its disk. It has restored the snapshot, but has not yet
    // received the entries that follow the snapshot.
    group.partition(lost);
    group.start(lost, 11);
    group.partition(leader);
    (0..500).for_each(|_| group.turn());
    assert!(!group.leads(lost) && !group.leads(behind));
    assert!(group.applied(lost) < 70);
    group.partitioned = None;
    group.run_until(|group| group.applied(lost) == 70 && group.applied(behind) == 70);
}

/// The promoted replica still considers itself a learner, so it starts no election and must find
/// the leader by other means.
#[test]
fn replica_unaware_of_own_promotion_to_voter_finds_newly_joined_leader() {
    let (mut group, leader) = SteppedGroup::new(10_000);
    group.start(4, 4);
    group
        .replicas
        .get_mut(&leader)
        .unwrap()
        .change(MembershipChange::Add { id: 4, address: address(4) });
    group.run_until(|group| group.replicas[&4].members().learners.contains(&4));
    group.stuck = Some(4);
    group.run_until(|group| group.replicas[&leader].members().voters.contains(&4));
    group.partition(4);
    group.start(4, 9);
    group.stuck = None;
    group.start(5, 5);
    group.complete(MembershipChange::Add { id: 5, address: address(5) });
    group.complete(MembershipChange::Transfer { to: 5 });
    group.propose(5, 1);
    assert_eq!(group.replicas[&4].status().role, Role::Learner);
    group.partitioned = None;
    group.run_until(|group| group.applied(4) == 1);
    assert!(group.leads(5));
}

/// The voter has an outdated membership, so it sends pre-votes only to replicas that have been
/// replaced.
#[test]
fn voter_with_outdated_membership_finds_leader_through_former_learner() {
    let (mut group, leader) = SteppedGroup::new(10_000);
    let stale = follower(leader);
    let other = (1..=3).find(|id| ![leader, stale].contains(id)).unwrap();
    group.start(4, 4);
    group.partition(4);
    group.propose(leader, 1);
    let first = MembershipChange::Replace { old: other, new: 4, address: address(4) };
    group.replicas.get_mut(&leader).unwrap().change(first);
    group.run_until(|group| group.replicas[&stale].members().learners.contains(&4));
    group.partition(stale);
    group.complete(first);
    group.start(5, 5);
    group.complete(MembershipChange::Replace { old: leader, new: 5, address: address(5) });
    group.complete(MembershipChange::Transfer { to: 5 });
    group.propose(5, 1);
    group.replicas.retain(|id, _| ![leader, other].contains(id));
    group.partitioned = None;
    group.run_until(|group| group.applied(stale) == 2);
    assert!(group.leads(5));
}
