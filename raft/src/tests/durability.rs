//! Tests that acknowledged commands survive process crashes and restarts.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use super::group::{Group, WAIT_TIMEOUT};
use crate::log::LogStore;
use crate::{ProposeError, StopReason, replica};

#[tokio::test]
async fn commands_from_any_replica_are_applied_in_same_order_everywhere() {
    let group = Group::started(3, |_| {}).await;
    for round in 0..5 {
        for id in 1..=3 {
            group.propose(id, &format!("{round}-{id}")).await;
        }
    }
    let first = group.read(1).await;
    assert_eq!(first.len(), 15);
    assert_eq!(first, group.read(2).await);
    assert_eq!(first, group.read(3).await);
    let times = group.probes[&1].times.lock().unwrap().clone();
    assert!(times.is_sorted() && times[0] > 0);
    assert_eq!(times, *group.probes[&2].times.lock().unwrap());
}

/// Commands in flight during the crash may or may not survive, but are applied at most once.
#[tokio::test]
async fn acknowledged_commands_survive_crash_of_all_replicas() {
    let mut group = Group::started(3, |_| {}).await;
    group.leader().await;
    let mut acknowledged = BTreeSet::new();
    for round in 0..3 {
        let mut tasks = tokio::task::JoinSet::new();
        for number in 0..120u64 {
            let handle = group.handle(number % 3 + 1).clone();
            tasks.spawn(async move {
                let command = format!("{round}-{number}");
                let outcome = handle.propose(command.clone().into(), WAIT_TIMEOUT).await;
                outcome.map(|_| command)
            });
        }
        for _ in 0..60 {
            acknowledged.extend(tasks.join_next().await.unwrap().unwrap());
        }
        group.crash_all().await;
        while let Some(outcome) = tasks.join_next().await {
            acknowledged.extend(outcome.unwrap());
        }
        group.start_all().await;
        group.leader().await;
    }
    assert!(acknowledged.len() >= 180);
    let first = group.read(1).await;
    let distinct: BTreeSet<String> = first.iter().cloned().collect();
    assert_eq!(distinct.len(), first.len(), "a command was applied twice");
    assert!(acknowledged.is_subset(&distinct), "an acknowledged command was lost");
    assert_eq!(first, group.read(2).await);
    assert_eq!(first, group.read(3).await);
}

#[tokio::test]
async fn lagging_follower_receives_snapshot_and_restarts_from_snapshot() {
    let mut group = Group::started(3, |options| {
        options.snapshot_every = 40;
        options.snapshot_trailing = 5;
    })
    .await;
    let lagging = group.follower().await;
    group.propose(lagging, "before").await;
    group.crash(lagging).await;
    let leader = group.leader().await;
    for number in 0..150 {
        group.propose(leader, &format!("meanwhile-{number}")).await;
    }
    let snapshots = group.directory.path().join(format!("replica-{leader}/snapshots"));
    let snapshot_count = || std::fs::read_dir(&snapshots).unwrap().count();
    assert!(snapshot_count() >= 1, "the leader must have taken a snapshot");
    group.start(lagging).await;
    let all = group.read(lagging).await;
    assert_eq!(all.len(), 151);
    assert!(
        group.probes[&lagging].restored.load(Ordering::SeqCst),
        "the follower must catch up from a snapshot"
    );
    group.propose(lagging, "after").await;
    group.crash(lagging).await;
    group.start(lagging).await;
    assert!(
        group.probes[&lagging].restored.load(Ordering::SeqCst),
        "the follower must restore the snapshot after a restart too"
    );
    assert_eq!(group.read(lagging).await.len(), 152);
    assert!(snapshot_count() <= 2, "older snapshots are removed");
}

#[tokio::test]
async fn snapshot_follows_burst_of_writes() {
    let group = Group::started(1, |_| {}).await;
    let leader = group.leader().await;
    for _ in 0..3 {
        group.propose(leader, &"x".repeat(800 << 10)).await;
    }
    let snapshots = group.directory.path().join(format!("replica-{leader}/snapshots"));
    let snapshot_exists = async {
        while std::fs::read_dir(&snapshots).unwrap().next().is_none() {
            // A new file has no notification.
            tokio::time::sleep(std::time::Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(WAIT_TIMEOUT, snapshot_exists).await.expect("a snapshot is taken");
}

/// The log retains 2,000 entries before a snapshot for lagging followers. Without a limit in bytes,
/// those entries could take hundreds of megabytes under load.
#[tokio::test]
async fn log_retained_for_disconnected_followers_is_limited_to_cache_size() {
    let mut group = Group::started(1, |options| {
        options.snapshot_every = 20;
        options.log_memory_bytes = 4 << 10;
    })
    .await;
    for _ in 0..60 {
        group.propose(1, &"x".repeat(1 << 10)).await;
    }
    group.replicas.remove(&1).unwrap().shutdown().await;
    let log = replica::open_log(&group.options(1)).unwrap();
    let (state, last) = log.load().unwrap().unwrap();
    assert!(last > 60 && state.truncated.index > 10, "{:?} to {last}", state.truncated);
}

#[tokio::test]
async fn single_replica_group_survives_restart() {
    let mut group = Group::started(1, |options| {
        options.snapshot_every = 10;
        options.snapshot_trailing = 2;
    })
    .await;
    for number in 0..35 {
        group.propose(1, &number.to_string()).await;
    }
    group.replicas.remove(&1).unwrap().shutdown().await;
    group.start(1).await;
    assert_eq!(group.read(1).await.len(), 35);
}

#[tokio::test]
async fn follower_with_diverged_state_stops() {
    let group = Group::started(3, |options| options.hash_every = 8).await;
    let leader = group.leader().await;
    let follower = group.follower().await;
    for number in 0..20 {
        group.propose(leader, &number.to_string()).await;
    }
    group.probes[&follower].corrupt.store(true, Ordering::SeqCst);
    for number in 20..40 {
        group.propose(leader, &number.to_string()).await;
    }
    let stopped = tokio::time::timeout(WAIT_TIMEOUT, group.handle(follower).stopped()).await;
    assert!(matches!(stopped.unwrap(), StopReason::Diverged { index } if index % 8 == 0));
    let refused = group.handle(follower).propose(vec![1], WAIT_TIMEOUT).await;
    assert_eq!(refused, Err(ProposeError::Stopped));
    group.propose(leader, "the others go on").await;
}

/// If the leader's state hash were always taken as correct, a corrupt leader would make both
/// healthy followers stop, and the cell with them. The corrupt leader must stop instead, even if
/// one follower is far behind.
#[tokio::test]
async fn leader_that_diverged_from_majority_stops() {
    let mut group = Group::started(3, |options| options.hash_every = 64).await;
    let (leader, lagging) = (group.leader().await, group.follower().await);
    group.probes[&leader].corrupt.store(true, Ordering::SeqCst);
    group.probes[&lagging].gate.shut();
    for _ in 0..150 {
        group.propose(leader, "meanwhile").await;
    }
    group.probes[&lagging].gate.open();
    let handle = group.handle(leader).clone();
    // Propose until the leader stops. The stop may interrupt the last proposal.
    while handle.propose(b"before".to_vec(), WAIT_TIMEOUT).await.is_ok() {}
    assert!(matches!(handle.stopped().await, StopReason::Diverged { index } if index % 64 == 0));
    group.replicas.remove(&leader);
    let next = group.leader().await;
    group.propose(next, "the others go on").await;
}

/// If the replica did not detect its lost log, raft-rs would panic on the leader's heartbeat.
#[tokio::test]
async fn replica_with_deleted_directory_stops_and_reports_lost_log() {
    let mut group = Group::started(3, |_| {}).await;
    let follower = group.follower().await;
    for number in 0..10 {
        group.propose(follower, &number.to_string()).await;
    }
    group.read(follower).await;
    group.crash(follower).await;
    let directory = group.options(follower).directory;
    std::fs::remove_dir_all(directory).unwrap();
    group.start(follower).await;
    let stopped = tokio::time::timeout(WAIT_TIMEOUT, group.handle(follower).stopped()).await;
    assert!(matches!(stopped.unwrap(), StopReason::LostLog { .. }));
}
