//! Tests of membership changes in a running group.

use super::group::{Group, WAIT_TIMEOUT, slow_elections};
use crate::{
    GroupError, Members, MembershipChange, MembershipRefusal, Options, ReplicaId, StopReason,
};

impl Group {
    async fn change(&self, through: ReplicaId, change: MembershipChange) -> Result<(), GroupError> {
        self.handle(through).change(change, WAIT_TIMEOUT).await
    }

    /// Starts a replica with an empty disk and adds it to the Raft group.
    async fn add(&mut self, id: ReplicaId) {
        let address = self.allocate_address(id);
        self.start(id).await;
        let through = *self.replicas.keys().next().unwrap();
        self.change(through, MembershipChange::Add { id, address }).await.unwrap();
    }

    /// Waits until a replica's view of the membership satisfies `wanted`.
    async fn wait_members(&self, id: ReplicaId, wanted: impl FnMut(&Members) -> bool) {
        let mut members = self.handle(id).members();
        let reached = tokio::time::timeout(WAIT_TIMEOUT, members.wait_for(wanted)).await;
        reached.expect("the membership is reached in time").expect("the replica is running");
    }

    async fn stop_reason(&self, id: ReplicaId) -> StopReason {
        let stopped = tokio::time::timeout(WAIT_TIMEOUT, self.handle(id).stopped()).await;
        stopped.expect("the replica stops in time")
    }
}

fn voters(members: &Members) -> Vec<ReplicaId> {
    members.voters.iter().copied().collect()
}

#[tokio::test]
async fn group_grows_from_one_to_three_and_survives_replica_loss() {
    let mut group = Group::started(1, |_| {}).await;
    group.propose(1, "alone").await;
    group.add(2).await;
    group.propose(2, "two").await;
    group.add(3).await;
    assert_eq!(group.read(3).await, ["alone", "two"]);
    group.crash(1).await;
    group.wait(3, |status| status.leader.is_some_and(|now| now != 1)).await;
    group.propose(3, "without the first").await;
    assert_eq!(group.read(2).await, ["alone", "two", "without the first"]);
}

/// After the restart, the configured peer list still contains only replica 1, so the added replicas
/// can be known only from the log.
#[tokio::test]
async fn membership_is_restored_from_log_after_restart() {
    let tunes: [fn(&mut Options); 2] = [|_| {}, |options| options.snapshot_every = 3];
    for tune in tunes {
        let mut group = Group::started(1, tune).await;
        group.add(2).await;
        group.add(3).await;
        for number in 0..10 {
            group.propose(1, &number.to_string()).await;
        }
        group.crash_all().await;
        for id in 1..=3 {
            group.start(id).await;
        }
        group.leader().await;
        for id in 1..=3 {
            assert_eq!(group.read(id).await.len(), 10);
            group.wait_members(id, |members| voters(members) == [1, 2, 3]).await;
        }
    }
}

#[tokio::test]
async fn removed_replica_stops_and_cannot_rejoin() {
    let mut group = Group::started(3, |_| {}).await;
    let leader = group.leader().await;
    let removed = group.follower().await;
    group.change(leader, MembershipChange::Remove { id: removed }).await.unwrap();
    assert_eq!(group.stop_reason(removed).await, StopReason::Removed);
    group.start(removed).await;
    assert_eq!(group.stop_reason(removed).await, StopReason::Removed);
    group.propose(leader, "the others go on").await;
    let address = group.options(removed).listen;
    let again = group.change(leader, MembershipChange::Add { id: removed, address }).await;
    assert_eq!(again, Err(MembershipRefusal::Reused { used: removed, free: 4 }.into()));
}

#[tokio::test]
async fn removed_leader_transfers_leadership_first() {
    let mut group = Group::started(3, |_| {}).await;
    let first = group.leader().await;
    group.change(first, MembershipChange::Remove { id: first }).await.unwrap();
    assert_eq!(group.stop_reason(first).await, StopReason::Removed);
    group.replicas.remove(&first);
    let second = group.leader().await;
    group.propose(second, "after").await;
    group.wait_members(second, |members| members.voters.len() == 2).await;
}

#[tokio::test]
async fn dead_replica_is_replaced_in_single_call() {
    let mut group = Group::started(3, |options| {
        options.snapshot_every = 20;
        options.snapshot_trailing = 2;
    })
    .await;
    let dead = group.follower().await;
    group.crash(dead).await;
    let leader = group.leader().await;
    for number in 0..50 {
        group.propose(leader, &number.to_string()).await;
    }
    let address = group.allocate_address(4);
    group.start(4).await;
    let other = *group.replicas.keys().find(|id| ![leader, 4].contains(*id)).unwrap();
    group.change(other, MembershipChange::Replace { old: dead, new: 4, address }).await.unwrap();
    assert_eq!(group.read(4).await.len(), 50);
    group.crash(leader).await;
    // Wait for the new leader: a command forwarded to the dead leader would have an unknown
    // outcome.
    group.wait(4, |status| status.leader.is_some_and(|now| now != leader)).await;
    group.propose(4, "the new one counts").await;
}

#[tokio::test]
async fn running_leader_can_be_replaced() {
    let mut group = Group::started(3, |_| {}).await;
    let first = group.leader().await;
    group.propose(first, "before").await;
    let address = group.allocate_address(4);
    group.start(4).await;
    let other = group.follower().await;
    group.change(other, MembershipChange::Replace { old: first, new: 4, address }).await.unwrap();
    assert_eq!(group.stop_reason(first).await, StopReason::Removed);
    group.replicas.remove(&first);
    group.propose(4, "after").await;
    assert_eq!(group.read(other).await, ["before", "after"]);
}

#[tokio::test]
async fn sole_replica_can_be_replaced() {
    let mut group = Group::started(1, |_| {}).await;
    group.propose(1, "before").await;
    let address = group.allocate_address(2);
    group.start(2).await;
    group.change(1, MembershipChange::Replace { old: 1, new: 2, address }).await.unwrap();
    assert_eq!(group.stop_reason(1).await, StopReason::Removed);
    group.replicas.remove(&1);
    group.propose(2, "after").await;
    assert_eq!(group.read(2).await, ["before", "after"]);
}

/// The caller that requested the replica's replacement crashes with the leader, so the new leader
/// must finish the replacement without a repeated request.
#[tokio::test]
async fn replacement_survives_leader_crash_at_every_step() {
    let crash_points: [fn(&Members) -> bool; 3] = [
        |members| members.learners.contains(&4),
        |members| !members.outgoing.is_empty() || members.voters.contains(&4),
        |members| members.removed.contains_key(&3),
    ];
    for (step, crash_point) in crash_points.into_iter().enumerate() {
        let mut group = Group::started(3, |_| {}).await;
        group.leader().await;
        group.propose(1, "before").await;
        group.crash(3).await;
        let leader = group.leader().await;
        let address = group.allocate_address(4);
        let replace = MembershipChange::Replace { old: 3, new: 4, address };
        group.handle(leader).begin(replace, WAIT_TIMEOUT).await.unwrap();
        if step > 0 {
            group.start(4).await;
        }
        group.wait_members(leader, crash_point).await;
        group.crash(leader).await;
        if step == 0 {
            group.start(4).await;
        }
        group.start(leader).await;
        for id in [1, 2, 4] {
            let done =
                |members: &Members| voters(members) == [1, 2, 4] && members.outgoing.is_empty();
            group.wait_members(id, done).await;
            assert_eq!(group.read(id).await, ["before"], "step {step}");
        }
    }
}

/// Regression test: a restarted replica rejected the connection from the new leader, because its
/// stale membership did not list that leader.
#[tokio::test]
async fn restarted_replica_accepts_leader_that_joined_during_its_downtime() {
    let mut group = Group::started(3, |_| {}).await;
    let offline = group.follower().await;
    group.crash(offline).await;
    group.add(4).await;
    let leader = group.leader().await;
    group.change(leader, MembershipChange::Transfer { to: 4 }).await.unwrap();
    group.propose(4, "under the new one").await;
    group.start(offline).await;
    group.wait_members(offline, |members| members.voters.contains(&4)).await;
    assert_eq!(group.read(offline).await, ["under the new one"]);
}

/// Regression test: no replica had persisted that a member's removal was committed. After a
/// restart, the remaining replicas still needed the removed replica's vote to elect a leader.
#[tokio::test]
async fn replica_removal_survives_crash_of_all_replicas() {
    let mut group = Group::started(2, |_| {}).await;
    let (remaining, removed) = (group.leader().await, group.follower().await);
    group.change(remaining, MembershipChange::Remove { id: removed }).await.unwrap();
    assert_eq!(group.stop_reason(removed).await, StopReason::Removed);
    group.crash_all().await;
    group.start(remaining).await;
    group.propose(remaining, "alone").await;
}

#[tokio::test]
async fn change_that_would_lose_quorum_is_refused_with_reason() {
    let mut group = Group::started(3, slow_elections).await;
    let dead = group.follower().await;
    group.crash(dead).await;
    let leader = group.leader().await;
    let other = *group.replicas.keys().find(|id| **id != leader).unwrap();
    let disconnected =
        async { while group.handle(leader).group(WAIT_TIMEOUT).await.seen[&dead].runs {} };
    tokio::time::timeout(WAIT_TIMEOUT, disconnected)
        .await
        .expect("the leader notices the crashed replica");
    let refused = group.change(other, MembershipChange::Remove { id: other }).await;
    let reason = MembershipRefusal::NoQuorum { id: other, voters: 2, running: 1, needed: 2 };
    assert_eq!(refused, Err(reason.into()));
    group.propose(other, "nothing changed").await;
    group.change(other, MembershipChange::Remove { id: dead }).await.unwrap();
    group.propose(other, "two of two").await;
}

#[tokio::test]
async fn absent_learner_has_no_vote_and_can_be_removed() {
    let mut group = Group::started(1, |_| {}).await;
    group.leader().await;
    let address = group.allocate_address(2);
    let add = MembershipChange::Add { id: 2, address };
    let unfinished = group.handle(1).change(add, std::time::Duration::from_secs(2)).await;
    assert_eq!(unfinished, Err(GroupError::Unfinished));
    group.propose(1, "alone still").await;
    group.change(1, MembershipChange::Remove { id: 2 }).await.unwrap();
    group.add(2).await;
    assert_eq!(group.read(2).await, ["alone still"]);
}

#[tokio::test]
async fn follower_forwards_group_status_and_leadership_transfer_requests() {
    let group = Group::started(3, slow_elections).await;
    let (leader, follower) = (group.leader().await, group.follower().await);
    group.propose(leader, "something").await;
    let seen = group.handle(follower).group(WAIT_TIMEOUT).await;
    assert_eq!((seen.leader, voters(&seen.members)), (Some(leader), vec![1, 2, 3]));
    assert!(seen.seen[&follower].runs && seen.seen.len() == 3);
    group.change(follower, MembershipChange::Transfer { to: follower }).await.unwrap();
    group.wait(leader, |status| status.leader == Some(follower)).await;
}
