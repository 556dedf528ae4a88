//! Tests of leader changes, linearizable reads and overload handling.

use std::time::Duration;

use super::group::{Group, WAIT_TIMEOUT, slow_elections};
use crate::{ProposeError, ReadError, Role};

#[tokio::test]
async fn new_leader_accepts_commands_after_leader_crash() {
    let mut group = Group::started(3, |_| {}).await;
    let first = group.leader().await;
    group.propose(first, "before").await;
    group.crash(first).await;
    let survivor = *group.replicas.keys().next().unwrap();
    // Wait for the new leader: a command forwarded to the dead leader would have an unknown
    // outcome.
    group.wait(survivor, |status| status.leader.is_some_and(|now| now != first)).await;
    group.propose(survivor, "after").await;
    assert_ne!(group.leader().await, first);
    group.start(first).await;
    assert_eq!(group.read(first).await, ["before", "after"]);
}

#[tokio::test]
async fn leader_shutdown_transfers_leadership() {
    let mut group = Group::started(3, slow_elections).await;
    let first = group.leader().await;
    let term = group.handle(first).status().borrow().term;
    group.propose(first, "before").await;
    group.replicas.remove(&first).unwrap().shutdown().await;
    let second = group.leader().await;
    // A term that advanced by exactly one shows that the old leader transferred leadership on
    // shutdown, without an election after a timeout.
    assert_eq!(group.handle(second).status().borrow().term, term + 1);
    group.propose(second, "after").await;
}

#[tokio::test]
async fn leadership_transfers_to_requested_replica() {
    let group = Group::started(3, slow_elections).await;
    let first = group.leader().await;
    let second = group.follower().await;
    group.handle(first).transfer_leader(second).await;
    group.wait(second, |status| status.role == Role::Leader).await;
    group.propose(first, "through the old leader").await;
}

#[tokio::test]
async fn follower_read_sees_all_earlier_writes() {
    let group = Group::started(3, slow_elections).await;
    let leader = group.leader().await;
    let follower = group.follower().await;
    for number in 0..50usize {
        group.propose(leader, &number.to_string()).await;
        let reads = (group.read(follower), group.read(follower));
        let (one, two) = tokio::join!(reads.0, reads.1);
        assert!(one.len() > number && two.len() > number);
    }
}

#[tokio::test]
async fn applied_command_is_immediately_visible_on_proposer() {
    let group = Group::started(3, slow_elections).await;
    let leader = group.leader().await;
    for number in 0..50usize {
        group.propose(leader, &number.to_string()).await;
        assert!(group.applied_commands(leader).len() > number);
    }
}

#[tokio::test]
async fn commands_over_in_flight_limit_are_refused_and_queued_commands_time_out() {
    let mut group = Group::new(3, |options| options.in_flight_limit = 4);
    group.start(1).await;
    let handle = group.handle(1).clone();
    let mut tasks = tokio::task::JoinSet::new();
    for number in 0..6u8 {
        let handle = handle.clone();
        tasks.spawn(async move { handle.propose(vec![number], Duration::from_millis(500)).await });
    }
    let mut outcomes = Vec::new();
    while let Some(outcome) = tasks.join_next().await {
        outcomes.push(outcome.unwrap().unwrap_err());
    }
    let count = |error| outcomes.iter().filter(|outcome| **outcome == error).count();
    assert_eq!((count(ProposeError::Full), count(ProposeError::NoLeader)), (2, 4));
    let read = handle.read_index(Duration::from_millis(100)).await;
    assert_eq!(read, Err(ReadError::NoLeader));
    let large = handle.propose(vec![0; 2 << 20], WAIT_TIMEOUT).await;
    assert_eq!(large, Err(ProposeError::TooLarge));
}

#[tokio::test]
async fn quorum_loss_yields_unknown_outcome_and_leader_steps_down() {
    let mut group = Group::started(3, slow_elections).await;
    let leader = group.leader().await;
    let others: Vec<u64> = group.replicas.keys().copied().filter(|id| *id != leader).collect();
    for other in &others {
        group.crash(*other).await;
    }
    let outcome = group.handle(leader).propose(vec![1], Duration::from_secs(2)).await;
    assert_eq!(outcome, Err(ProposeError::Unknown));
    group.wait(leader, |status| status.role != Role::Leader).await;
    for other in others {
        group.start(other).await;
    }
    group.propose(leader, "together again").await;
}

#[tokio::test]
async fn commands_wait_for_leader_election() {
    let mut group = Group::new(3, |_| {});
    group.start(1).await;
    let handle = group.handle(1).clone();
    let early = tokio::spawn(async move { handle.propose(b"early".to_vec(), WAIT_TIMEOUT).await });
    group.start(2).await;
    early.await.unwrap().unwrap();
    assert_eq!(group.read(2).await, ["early"]);
}
