//! Tests of pending proposals and the responses that their callers get.

use super::*;
use crate::clock;
use std::time::Duration;

fn proposals(limit: usize) -> Proposals<u32> {
    Proposals::new(limit, 100)
}

fn proposal(reply: u32) -> PendingProposal<u32> {
    let deadline = clock::now() + Duration::from_secs(60);
    PendingProposal { command: Bytes::from(vec![0; 100]), deadline, urgency: Urgency::Need, reply }
}

fn at(index: u64, term: u64) -> Position {
    Position { index, term }
}

fn applied(index: u64, answer: u8) -> ProposalAnswer {
    Ok(Applied { index, answer: vec![answer] })
}

#[test]
fn commands_of_one_entry_get_their_own_answers() {
    let mut proposals = proposals(10);
    assert!(proposals.take(proposal(1)).is_none());
    assert!(proposals.take(proposal(2)).is_none());
    let pack = proposals.pack().unwrap();
    assert_eq!(proposals.proposed(at(5, 2), pack), []);
    assert_eq!(proposals.in_flight(), 2);
    let answers = proposals.applied(at(5, 2), vec![vec![8], vec![9]]);
    assert_eq!(answers, [(1, applied(5, 8)), (2, applied(5, 9))]);
    assert_eq!(proposals.in_flight(), 0);
}

#[test]
fn an_entry_of_another_leader_leaves_the_outcome_unknown() {
    let mut proposals = proposals(10);
    proposals.take(proposal(1));
    let pack = proposals.pack().unwrap();
    assert_eq!(proposals.proposed(at(5, 2), pack), []);
    let answers = proposals.applied(at(5, 3), vec![vec![8]]);
    assert_eq!(answers, [(1, Err(ProposeError::Unknown))]);
}

#[test]
fn a_second_reign_answers_what_it_overwrites_and_then_its_own() {
    let mut proposals = proposals(10);
    for (index, reply) in [(5, 1), (6, 2), (7, 3)] {
        proposals.take(proposal(reply));
        let pack = proposals.pack().unwrap();
        assert_eq!(proposals.proposed(at(index, 2), pack), []);
    }
    proposals.take(proposal(4));
    let pack = proposals.pack().unwrap();
    let mut overwritten = proposals.proposed(at(6, 4), pack);
    overwritten.sort_by_key(|(reply, _)| *reply);
    assert_eq!(overwritten, [(2, Err(ProposeError::Unknown)), (3, Err(ProposeError::Unknown))]);
    assert_eq!(proposals.in_flight(), 2);
    assert_eq!(proposals.applied(at(5, 2), vec![vec![7]]), [(1, applied(5, 7))]);
    assert_eq!(proposals.applied(at(6, 4), vec![vec![8]]), [(4, applied(6, 8))]);
    assert_eq!(proposals.in_flight(), 0);
}

#[test]
fn more_than_the_limit_is_full_but_urgent_commands_still_fit() {
    let mut proposals = proposals(4);
    for reply in 0..4 {
        assert!(proposals.take(proposal(reply)).is_none());
    }
    assert_eq!(proposals.take(proposal(4)), Some((4, Err(ProposeError::Full))));
    let urgent = PendingProposal { urgency: Urgency::Urgent, ..proposal(5) };
    assert!(proposals.take(urgent).is_none());
    let pack = proposals.pack().unwrap();
    assert!(matches!(&pack.waiters[0], Some(waiter) if waiter.reply == 5));
}

#[test]
fn an_entry_is_bounded_in_commands_and_bytes() {
    let mut proposals = proposals(10_000);
    for reply in 0..1000 {
        proposals.take(proposal(reply));
    }
    assert_eq!(proposals.pack().unwrap().commands.len(), ENTRY_COMMANDS);
    let mut proposals = self::proposals(10);
    for reply in 0..3 {
        let command = Bytes::from(vec![0; 200 << 10]);
        proposals.take(PendingProposal { command, ..proposal(reply) });
    }
    assert_eq!(proposals.pack().unwrap().commands.len(), 1);
}

#[test]
fn a_pack_that_was_not_proposed_waits_again_in_order() {
    let mut proposals = proposals(10);
    for reply in 0..3 {
        proposals.take(proposal(reply));
    }
    let pack = proposals.pack().unwrap();
    proposals.unpack(pack);
    assert_eq!(proposals.waiting(), 3);
    assert_eq!(proposals.next().unwrap().reply, 0);
    assert_eq!(proposals.next().unwrap().reply, 1);
}

#[test]
fn a_forwarded_command_waits_again_only_when_it_was_surely_not_proposed() {
    let mut proposals = proposals(10);
    let request = proposals.forward(2, proposal(1));
    assert!(proposals.answered_by(3, request).is_none(), "3 was not asked");
    proposals.not_leader(2, request);
    assert_eq!(proposals.waiting(), 1);
    let again = proposals.next().unwrap();
    proposals.forward(2, again);
    assert_eq!(proposals.link_lost(3), []);
    assert_eq!(proposals.link_lost(2), [(1, Err(ProposeError::Unknown))]);
}

#[test]
fn deadlines_tell_what_was_never_proposed_from_what_may_have_been() {
    let mut proposals = proposals(10);
    let now = clock::now();
    let late = |reply| PendingProposal { deadline: now, ..proposal(reply) };
    proposals.take(late(1));
    let pack = proposals.pack().unwrap();
    assert_eq!(proposals.proposed(at(5, 2), pack), []);
    proposals.take(late(2));
    proposals.take(proposal(3));
    proposals.forward(2, late(4));
    let mut answers = proposals.expire(now);
    answers.sort_by_key(|(reply, _)| *reply);
    let expected = [
        (1, Err(ProposeError::Unknown)),
        (2, Err(ProposeError::NoLeader)),
        (4, Err(ProposeError::Unknown)),
    ];
    assert_eq!(answers, expected);
    assert_eq!(proposals.in_flight(), 1);
    assert_eq!(proposals.applied(at(5, 2), vec![vec![8]]), []);
}

#[test]
fn a_stop_answers_everything() {
    let mut proposals = proposals(10);
    proposals.take(proposal(1));
    let pack = proposals.pack().unwrap();
    assert_eq!(proposals.proposed(at(5, 2), pack), []);
    proposals.take(proposal(2));
    proposals.forward(2, proposal(3));
    assert_eq!(proposals.stop().len(), 3);
    assert_eq!(proposals.in_flight(), 0);
}
