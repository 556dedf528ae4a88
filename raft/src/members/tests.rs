//! Unit tests of membership changes and their steps.

use super::*;

fn at(port: u16) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], port))
}

fn founded(size: u64) -> Members {
    Members::initial(&(1..=size).map(|id| (id, at(7000 + id as u16))).collect())
}

/// Returns the decision of leader 1 on `change` while the replicas in `down` are not running.
fn judge(
    members: &Members,
    change: MembershipChange,
    down: &[ReplicaId],
) -> Result<ChangeDecision, MembershipRefusal> {
    members.decide_change(change, 1, |id| !down.contains(&id))
}

fn changed(members: &Members, change: MembershipChange) -> Members {
    match judge(members, change, &[]) {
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
fn the_bytes_of_version_one_never_change() {
    let members = Members { at: 300, ..changed(&founded(1), ADD) };
    let bytes = members.encode();
    assert_eq!(bytes[..4], [4, 0x52, 1, 0]);
    let addresses = [2, 1, 0, 127, 0, 0, 1, 251, 89, 27, 4, 0, 127, 0, 0, 1, 251, 92, 27];
    assert_eq!(bytes[8..11], [251, 44, 1]);
    assert_eq!(bytes[11..30], addresses);
    // Voters, outgoing, learners, joining, removed.
    assert_eq!(bytes[30..], [1, 1, 0, 1, 4, 1, 4, 0, 0]);
    assert_eq!(Members::decode(&bytes).unwrap(), members);
}

#[test]
fn who_is_added_learns_first_and_votes_once_it_has_caught_up() {
    let learning = changed(&founded(3), ADD);
    assert_eq!((ids(&learning.voters), ids(&learning.learners)), (vec![1, 2, 3], vec![4]));
    assert_eq!(learning.next(|_| false), None, "it is behind");
    let voting = learning.next(|id| id == 4).unwrap();
    assert_eq!((ids(&voting.voters), ids(&voting.learners)), (vec![1, 2, 3, 4], vec![]));
    assert_eq!(voting.next(|_| true), None);
}

#[test]
fn a_replacement_swaps_voters_in_one_joint_step_that_is_left_explicitly() {
    let learning = changed(&founded(3), REPLACE);
    let joint = learning.next(|_| true).unwrap();
    assert_eq!((ids(&joint.voters), ids(&joint.outgoing)), (vec![1, 2, 4], vec![1, 2, 3]));
    let change = learning.change_to(&joint);
    assert_eq!(change.get_transition(), ConfChangeTransition::Explicit);
    assert_eq!(change.changes.len(), 2);
    let left = joint.next(|_| false).unwrap();
    assert!(joint.change_to(&left).leave_joint());
    assert!(!left.contains(3) && left.removed[&3] == FormerRole::Voter && left.outgoing.is_empty());
}

#[test]
fn the_only_voter_is_replaced_in_two_steps_so_that_somebody_always_leads() {
    let learning =
        changed(&founded(1), MembershipChange::Replace { old: 1, new: 4, address: at(7004) });
    let both = learning.next(|_| true).unwrap();
    assert_eq!((ids(&both.voters), both.outgoing.len()), (vec![1, 4], 0));
    let left = both.next(|_| true).unwrap();
    assert_eq!((ids(&left.voters), left.outgoing.len(), left.joining), (vec![4], 0, None));
    assert_eq!(both.change_to(&left).changes.len(), 1);
    assert_eq!((left.removed[&1], left.next(|_| true)), (FormerRole::Voter, None));
}

#[test]
fn what_is_under_way_or_done_is_granted_again() {
    for change in [ADD, REPLACE] {
        let mut members = changed(&founded(3), change);
        loop {
            assert_eq!(judge(&members, change, &[]), Ok(ChangeDecision::Nothing), "{members:?}");
            let Some(next) = members.next(|_| true) else { break };
            members = next;
        }
    }
    let removed = changed(&founded(3), MembershipChange::Remove { id: 3 });
    assert_eq!(
        judge(&removed, MembershipChange::Remove { id: 3 }, &[]),
        Ok(ChangeDecision::Nothing)
    );
}

#[test]
fn a_group_is_never_left_without_a_running_quorum() {
    let refusal = MembershipRefusal::NoQuorum { id: 2, voters: 2, running: 1, needed: 2 };
    assert_eq!(judge(&founded(3), MembershipChange::Remove { id: 2 }, &[3]), Err(refusal));
    assert!(matches!(
        judge(&founded(3), MembershipChange::Remove { id: 3 }, &[3]),
        Ok(ChangeDecision::Change(_))
    ));
    assert!(judge(&founded(5), MembershipChange::Remove { id: 2 }, &[4, 5]).is_err());
    assert_eq!(
        judge(&founded(1), MembershipChange::Remove { id: 1 }, &[]),
        Err(MembershipRefusal::LastVoter(1))
    );
}

#[test]
fn a_leader_that_is_to_go_hands_over_first() {
    assert_eq!(
        judge(&founded(3), MembershipChange::Remove { id: 1 }, &[]),
        Ok(ChangeDecision::HandOver)
    );
}

#[test]
fn a_second_change_waits_for_the_first_but_a_learner_can_be_given_up() {
    let learning = changed(&founded(3), ADD);
    let joining = Err(MembershipRefusal::Joining { replica: 4 });
    let second = MembershipChange::Add { id: 5, address: at(7005) };
    assert_eq!(judge(&learning, second, &[]), joining);
    assert_eq!(judge(&learning, MembershipChange::Remove { id: 3 }, &[]), joining);
    let given_up = changed(&learning, MembershipChange::Remove { id: 4 });
    assert_eq!((given_up.joining, given_up.contains(4)), (None, false));
    // No quorum ever depended on the learner, so its ID may be reused.
    changed(&given_up, ADD);
    let joint = changed(&founded(3), REPLACE).next(|_| true).unwrap();
    assert_eq!(judge(&joint, second, &[]), Err(MembershipRefusal::Underway));
    assert_eq!(
        judge(&joint, MembershipChange::Remove { id: 2 }, &[]),
        Err(MembershipRefusal::Underway)
    );
}

#[test]
fn ids_and_addresses_that_are_taken_or_unknown_are_refused() {
    let members = changed(&founded(3), MembershipChange::Remove { id: 3 });
    let add = |id, port| {
        judge(&members, MembershipChange::Add { id, address: at(port) }, &[]).unwrap_err()
    };
    assert_eq!(add(3, 7003), MembershipRefusal::Reused { used: 3, free: 4 });
    assert_eq!(add(2, 7009), MembershipRefusal::Present { id: 2, address: at(7002) });
    assert_eq!(add(4, 7002), MembershipRefusal::SharedAddress { holder: 2, address: at(7002) });
    assert_eq!(
        judge(&members, MembershipChange::Remove { id: 9 }, &[]),
        Err(MembershipRefusal::Unknown(9))
    );
    let in_its_place = MembershipChange::Replace { old: 2, new: 4, address: at(7002) };
    changed(&members, in_its_place);
    let replace = MembershipChange::Replace { old: 9, new: 4, address: at(7004) };
    assert_eq!(judge(&members, replace, &[]), Err(MembershipRefusal::Unknown(9)));
    let far = SocketAddr::from(([192, 0, 2, 4], 7121));
    let refused = judge(&members, MembershipChange::Add { id: 4, address: far }, &[]);
    assert_eq!(refused, Err(MembershipRefusal::OnlyLoopback { address: far }));
}

#[test]
fn only_a_voter_that_runs_is_given_the_leadership() {
    let learning = changed(&founded(3), ADD);
    let transfer =
        |to, down: &[ReplicaId]| judge(&learning, MembershipChange::Transfer { to }, down);
    assert_eq!(transfer(2, &[]), Ok(ChangeDecision::Transfer(2)));
    assert_eq!(transfer(1, &[]), Ok(ChangeDecision::Nothing));
    assert_eq!(transfer(2, &[2]), Err(MembershipRefusal::NotRunning(2)));
    assert_eq!(transfer(4, &[]), Err(MembershipRefusal::NoVote(4)));
    assert_eq!(transfer(9, &[]), Err(MembershipRefusal::Unknown(9)));
}
