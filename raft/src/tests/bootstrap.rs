//! Tests of recovery: bootstrapping a single-replica group from surviving state, and disk loss.

use std::time::Duration;

use super::group::{Group, WAIT_TIMEOUT};
use crate::bootstrap::{GroupBootstrapError, bootstrap_group, last_state, rebootstrap_group};
use crate::{MembershipChange, MembershipRefusal, ProposeError, StateMachine};

/// A timeout that allows several elections in a test group.
const SHORT_TIMEOUT: Duration = Duration::from_secs(2);

#[tokio::test]
async fn sole_surviving_replica_bootstraps_new_group_with_all_stored_state() {
    let mut group = Group::started(3, |options| options.snapshot_every = 5).await;
    for number in 0..12 {
        group.propose(1, &number.to_string()).await;
    }
    let survivor = group.leader().await;
    let before = group.read(survivor).await;
    let directory = group.options(survivor).directory;
    let mut journal = group.journal(survivor);
    assert!(matches!(last_state(&directory, &mut journal), Err(GroupBootstrapError::Open(_))));
    group.crash_all().await;

    let mut journal = group.journal(survivor);
    let past = last_state(&directory, &mut journal).unwrap();
    assert_eq!((past.replica, past.voters.len()), (survivor, 3));
    assert!(past.index >= 12 && past.time_ms > 0);
    journal.apply(past.index + 1, past.time_ms, b"recovered");
    rebootstrap_group(&directory, &past, &journal.snapshot()()).unwrap();

    group.keep_only(survivor);
    group.start(survivor).await;
    let index = group.propose(survivor, "after").await;
    assert!(index > past.index + 1);
    let mut expected = before;
    expected.extend(["recovered".to_owned(), "after".to_owned()]);
    assert_eq!(group.read(survivor).await, expected);
    group.crash(survivor).await;
    group.start(survivor).await;
    assert_eq!(group.read(survivor).await, expected, "the recovered state survives a restart");
}

#[tokio::test]
async fn bootstrap_from_state_requires_empty_directory() {
    let mut group = Group::new(1, |_| {});
    let (directory, address) = (group.options(1).directory, group.options(1).listen);
    let mut journal = group.journal(1);
    assert!(matches!(last_state(&directory, &mut journal), Err(GroupBootstrapError::Nothing(_))));
    journal.apply(1, 7, b"old");
    let state = journal.snapshot()();
    let past = [1, 2].into();
    bootstrap_group(&directory, "cell-1", (1, address), &past, (100, 7), &state).unwrap();
    let again = bootstrap_group(&directory, "cell-1", (1, address), &past, (100, 7), &state);
    assert!(matches!(again, Err(GroupBootstrapError::Taken(_))));
    group.start(1).await;
    let applied = group.handle(1).propose(b"new".to_vec(), WAIT_TIMEOUT).await.unwrap();
    assert!(applied.index > 100);
    assert_eq!(group.read(1).await, ["old", "new"]);
    let address = group.allocate_address(2);
    let readded =
        group.handle(1).change(MembershipChange::Add { id: 2, address }, WAIT_TIMEOUT).await;
    assert_eq!(
        readded,
        Err(MembershipRefusal::Reused { used: 2, free: 3 }.into()),
        "a used ID is refused, because the replica may have its old disk"
    );
}

/// Before it lost its disk, the replica may have acknowledged entries that only the crashed leader
/// still has. Its vote could elect a leader without those entries.
#[tokio::test]
async fn initial_member_with_lost_disk_does_not_vote_until_caught_up() {
    let mut group = Group::started(3, |_| {}).await;
    let (leader, behind) = (group.leader().await, group.follower().await);
    for command in ["first", "second"] {
        group.propose(leader, command).await;
        group.read(behind).await;
    }
    group.crash(behind).await;
    let leader = group.leader().await;
    group.propose(leader, "only two have it").await;
    let lost = group.follower().await;
    group.crash(leader).await;
    group.crash(lost).await;
    std::fs::remove_dir_all(group.options(lost).directory).unwrap();
    group.start(lost).await;
    group.start(behind).await;
    let refused = group.handle(behind).propose(b"without it".to_vec(), SHORT_TIMEOUT).await;
    assert_eq!(refused, Err(ProposeError::NoLeader));
    group.start(leader).await;
    for id in [leader, lost, behind] {
        assert_eq!(group.read(id).await, ["first", "second", "only two have it"]);
    }
    group.crash(leader).await;
    // Wait for the new leader: a command forwarded to the dead leader would have an unknown
    // outcome.
    group.wait(behind, |status| status.leader.is_some_and(|now| now != leader)).await;
    group.propose(behind, "and it votes again").await;
}
