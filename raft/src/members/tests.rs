//! Unit tests of membership changes and their steps.

use super::*;

fn at(port: u16) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], port))
}

fn initial_members(size: u64) -> Members {
    Members::initial(&(1..=size).map(|id| (id, at(7000 + id as u16))).collect())
}

/// Returns the decision of leader 1 on `change` while the replicas in `down` are not running.
fn decide(
    members: &Members,
    change: MembershipChange,
    down: &[ReplicaId],
) -> Result<ChangeDecision, MembershipRefusal> {
    members.decide_change(change, 1, |id| !down.contains(&id))
}

fn changed(members: &Members, change: MembershipChange) -> Members {
    match decide(members, change, &[]) {
        Ok(ChangeDecision::Change(next)) => next,
        other => panic!("{change:?}: {other:?}"),
    }
}

fn ids(set: &BTreeSet<ReplicaId>) -> Vec<ReplicaId> {
    set.iter().copied().collect()
}

const ADD: MembershipChange = MembershipChange::Add { id: 4, address: SocketAddr::V4(ADDRESS) };
const REPLACE: MembershipChange =
    MembershipChange::Replace { old: 3, new: 4, address: SocketAddr::V4(ADDRESS) };
const ADDRESS: std::net::SocketAddrV4 =
    std::net::SocketAddrV4::new(std::net::Ipv4Addr::LOCALHOST, 7004);

#[test]
fn membership_encoding_version_one_is_stable() {
    let members = Members { at: 300, ..changed(&initial_members(1), ADD) };
    let bytes = members.encode();
    assert_eq!(bytes[..4], [4, 0x52, 1, 0]);
    let addresses = [2, 1, 0, 127, 0, 0, 1, 251, 89, 27, 4, 0, 127, 0, 0, 1, 251, 92, 27];
    assert_eq!(bytes[8..11], [251, 44, 1]);
    assert_eq!(bytes[11..30], addresses);
    // The remaining bytes encode the fields `voters`, `outgoing`, `learners`, `joining` and
    // `removed`.
    assert_eq!(bytes[30..], [1, 1, 0, 1, 4, 1, 4, 0, 0]);
    assert_eq!(Members::decode(&bytes).unwrap(), members);
}

#[test]
fn added_replica_is_learner_until_caught_up() {
    let learning = changed(&initial_members(3), ADD);
    assert_eq!((ids(&learning.voters), ids(&learning.learners)), (vec![1, 2, 3], vec![4]));
    assert_eq!(learning.next_step(|_| false), None, "a lagging learner is not promoted");
    let voting = learning.next_step(|id| id == 4).unwrap();
    assert_eq!((ids(&voting.voters), ids(&voting.learners)), (vec![1, 2, 3, 4], vec![]));
    assert_eq!(voting.next_step(|_| true), None);
}

#[test]
fn replacement_swaps_voters_in_joint_configuration_with_explicit_exit() {
    let learning = changed(&initial_members(3), REPLACE);
    let joint = learning.next_step(|_| true).unwrap();
    assert_eq!((ids(&joint.voters), ids(&joint.outgoing)), (vec![1, 2, 4], vec![1, 2, 3]));
    let change = learning.change_to(&joint);
    assert_eq!(change.get_transition(), ConfChangeTransition::Explicit);
    assert_eq!(change.changes.len(), 2);
    let left = joint.next_step(|_| false).unwrap();
    assert!(joint.change_to(&left).leave_joint());
    assert!(!left.contains(3) && left.removed[&3] == FormerRole::Voter && left.outgoing.is_empty());
}

#[test]
fn sole_voter_is_replaced_in_two_steps() {
    let learning = changed(
        &initial_members(1),
        MembershipChange::Replace { old: 1, new: 4, address: at(7004) },
    );
    let both = learning.next_step(|_| true).unwrap();
    assert_eq!((ids(&both.voters), both.outgoing.len()), (vec![1, 4], 0));
    let left = both.next_step(|_| true).unwrap();
    assert_eq!((ids(&left.voters), left.outgoing.len(), left.joining), (vec![4], 0, None));
    assert_eq!(both.change_to(&left).changes.len(), 1);
    assert_eq!((left.removed[&1], left.next_step(|_| true)), (FormerRole::Voter, None));
}

#[test]
fn repeating_pending_or_completed_change_is_no_op() {
    for change in [ADD, REPLACE] {
        let mut members = changed(&initial_members(3), change);
        loop {
            assert_eq!(decide(&members, change, &[]), Ok(ChangeDecision::Nothing), "{members:?}");
            let Some(next) = members.next_step(|_| true) else { break };
            members = next;
        }
    }
    let removed = changed(&initial_members(3), MembershipChange::Remove { id: 3 });
    assert_eq!(
        decide(&removed, MembershipChange::Remove { id: 3 }, &[]),
        Ok(ChangeDecision::Nothing)
    );
}

#[test]
fn removal_that_would_lose_quorum_is_refused() {
    let refusal = MembershipRefusal::NoQuorum { id: 2, voters: 2, running: 1, needed: 2 };
    assert_eq!(decide(&initial_members(3), MembershipChange::Remove { id: 2 }, &[3]), Err(refusal));
    assert!(matches!(
        decide(&initial_members(3), MembershipChange::Remove { id: 3 }, &[3]),
        Ok(ChangeDecision::Change(_))
    ));
    assert!(decide(&initial_members(5), MembershipChange::Remove { id: 2 }, &[4, 5]).is_err());
    assert_eq!(
        decide(&initial_members(1), MembershipChange::Remove { id: 1 }, &[]),
        Err(MembershipRefusal::LastVoter(1))
    );
}

#[test]
fn leader_transfers_leadership_before_own_removal() {
    assert_eq!(
        decide(&initial_members(3), MembershipChange::Remove { id: 1 }, &[]),
        Ok(ChangeDecision::HandOver)
    );
}

#[test]
fn pending_change_blocks_other_changes_except_learner_removal() {
    let learning = changed(&initial_members(3), ADD);
    let joining = Err(MembershipRefusal::Joining { replica: 4 });
    let second = MembershipChange::Add { id: 5, address: at(7005) };
    assert_eq!(decide(&learning, second, &[]), joining);
    assert_eq!(decide(&learning, MembershipChange::Remove { id: 3 }, &[]), joining);
    let cancelled = changed(&learning, MembershipChange::Remove { id: 4 });
    assert_eq!((cancelled.joining, cancelled.contains(4)), (None, false));
    // No quorum ever depended on the removed learner, so its replica ID may be added again.
    changed(&cancelled, ADD);
    let joint = changed(&initial_members(3), REPLACE).next_step(|_| true).unwrap();
    assert_eq!(decide(&joint, second, &[]), Err(MembershipRefusal::Underway));
    assert_eq!(
        decide(&joint, MembershipChange::Remove { id: 2 }, &[]),
        Err(MembershipRefusal::Underway)
    );
}

#[test]
fn taken_or_unknown_ids_and_addresses_are_refused() {
    let members = changed(&initial_members(3), MembershipChange::Remove { id: 3 });
    let add = |id, port| {
        decide(&members, MembershipChange::Add { id, address: at(port) }, &[]).unwrap_err()
    };
    assert_eq!(add(3, 7003), MembershipRefusal::Reused { used: 3, free: 4 });
    assert_eq!(add(2, 7009), MembershipRefusal::Present { id: 2, address: at(7002) });
    assert_eq!(add(4, 7002), MembershipRefusal::SharedAddress { holder: 2, address: at(7002) });
    assert_eq!(
        decide(&members, MembershipChange::Remove { id: 9 }, &[]),
        Err(MembershipRefusal::Unknown(9))
    );
    let same_address = MembershipChange::Replace { old: 2, new: 4, address: at(7002) };
    changed(&members, same_address);
    let replace = MembershipChange::Replace { old: 9, new: 4, address: at(7004) };
    assert_eq!(decide(&members, replace, &[]), Err(MembershipRefusal::Unknown(9)));
    let far = SocketAddr::from(([192, 0, 2, 4], 7121));
    let refused = decide(&members, MembershipChange::Add { id: 4, address: far }, &[]);
    assert_eq!(refused, Err(MembershipRefusal::OnlyLoopback { address: far }));
}

#[test]
fn leadership_transfers_only_to_running_voter() {
    let learning = changed(&initial_members(3), ADD);
    let transfer =
        |to, down: &[ReplicaId]| decide(&learning, MembershipChange::Transfer { to }, down);
    assert_eq!(transfer(2, &[]), Ok(ChangeDecision::Transfer(2)));
    assert_eq!(transfer(1, &[]), Ok(ChangeDecision::Nothing));
    assert_eq!(transfer(2, &[2]), Err(MembershipRefusal::NotRunning(2)));
    assert_eq!(transfer(4, &[]), Err(MembershipRefusal::NoVote(4)));
    assert_eq!(transfer(9, &[]), Err(MembershipRefusal::Unknown(9)));
}
