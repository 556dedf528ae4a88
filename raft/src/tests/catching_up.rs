//! Tests that a replica that is far behind catches up while the group is under load.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::group::{Group, WAIT_TIMEOUT};

/// Number of commands that the test's load keeps in flight at all times.
const CONCURRENT_COMMANDS: usize = 32;

/// The leader takes several new snapshots while it sends one to the follower. The leader must
/// retain the entries that follow the sent snapshot, although it would normally compact them.
#[tokio::test]
async fn lagging_follower_catches_up_under_steady_load() {
    let mut group = Group::started(3, |options| {
        options.snapshot_every = 200;
        options.snapshot_trailing = 10;
        options.snapshot_bytes_per_second = 4 << 20;
    })
    .await;
    let lagging = group.follower().await;
    group.crash(lagging).await;
    let leader = group.leader().await;
    for _ in 0..500 {
        group.propose(leader, &"x".repeat(2000)).await;
    }
    let stop = Arc::new(AtomicBool::new(false));
    let mut load = tokio::task::JoinSet::new();
    for _ in 0..CONCURRENT_COMMANDS {
        let (handle, stop) = (group.handle(leader).clone(), stop.clone());
        load.spawn(async move {
            let mut accepted = 0;
            while !stop.load(Ordering::SeqCst) {
                handle.propose(vec![b'y'; 100], WAIT_TIMEOUT).await.unwrap();
                accepted += 1;
            }
            accepted
        });
    }
    let before = group.handle(leader).status().borrow().applied;
    group.start(lagging).await;
    // While the load continues, the follower must repeatedly reach the leader's latest applied
    // index.
    for _ in 0..3 {
        let leader_applied = group.handle(leader).status().borrow().applied;
        group.wait(lagging, |status| status.applied >= leader_applied).await;
    }
    assert!(
        group.probes[&lagging].restored.load(Ordering::SeqCst),
        "the follower must catch up from a snapshot"
    );
    let applied_meanwhile = group.handle(leader).status().borrow().applied - before;
    stop.store(true, Ordering::SeqCst);
    let mut accepted = 500;
    while let Some(one) = load.join_next().await {
        accepted += one.unwrap();
    }
    assert!(applied_meanwhile > 0, "the leader applied nothing during the catch-up");
    assert_eq!(group.read(lagging).await.len(), accepted);
}
