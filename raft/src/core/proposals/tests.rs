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
fn batched_commands_each_get_own_answer() {
    let mut proposals = proposals(10);
    assert!(proposals.submit(proposal(1)).is_none());
    assert!(proposals.submit(proposal(2)).is_none());
    let pack = proposals.pack().unwrap();
    assert_eq!(proposals.proposed(at(5, 2), pack), []);
    assert_eq!(proposals.in_flight(), 2);
    let answers = proposals.applied(at(5, 2), vec![vec![8], vec![9]]);
    assert_eq!(answers, [(1, applied(5, 8)), (2, applied(5, 9))]);
    assert_eq!(proposals.in_flight(), 0);
}

#[test]
fn proposal_overwritten_by_another_leader_has_unknown_outcome() {
    let mut proposals = proposals(10);
    proposals.submit(proposal(1));
    let pack = proposals.pack().unwrap();
    assert_eq!(proposals.proposed(at(5, 2), pack), []);
    let answers = proposals.applied(at(5, 3), vec![vec![8]]);
    assert_eq!(answers, [(1, Err(ProposeError::Unknown))]);
}

#[test]
fn reelected_leader_fails_overwritten_proposals_and_answers_others() {
    let mut proposals = proposals(10);
    for (index, reply) in [(5, 1), (6, 2), (7, 3)] {
        proposals.submit(proposal(reply));
        let pack = proposals.pack().unwrap();
        assert_eq!(proposals.proposed(at(index, 2), pack), []);
    }
    proposals.submit(proposal(4));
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
fn full_queue_still_accepts_urgent_commands() {
    let mut proposals = proposals(4);
    for reply in 0..4 {
        assert!(proposals.submit(proposal(reply)).is_none());
    }
    assert_eq!(proposals.submit(proposal(4)), Some((4, Err(ProposeError::Full))));
    let urgent = PendingProposal { urgency: Urgency::Urgent, ..proposal(5) };
    assert!(proposals.submit(urgent).is_none());
    let pack = proposals.pack().unwrap();
    assert!(matches!(&pack.waiters[0], Some(waiter) if waiter.reply == 5));
}

#[test]
fn entry_size_is_limited_in_commands_and_bytes() {
    let mut proposals = proposals(10_000);
    for reply in 0..1000 {
        proposals.submit(proposal(reply));
    }
    assert_eq!(proposals.pack().unwrap().commands.len(), ENTRY_COMMANDS);
    let mut proposals = self::proposals(10);
    for reply in 0..3 {
        let command = Bytes::from(vec![0; 200 << 10]);
        proposals.submit(PendingProposal { command, ..proposal(reply) });
    }
    assert_eq!(proposals.pack().unwrap().commands.len(), 1);
}

#[test]
fn unproposed_batch_is_requeued_in_order() {
    let mut proposals = proposals(10);
    for reply in 0..3 {
        proposals.submit(proposal(reply));
    }
    let pack = proposals.pack().unwrap();
    proposals.unpack(pack);
    assert_eq!(proposals.waiting(), 3);
    assert_eq!(proposals.next().unwrap().reply, 0);
    assert_eq!(proposals.next().unwrap().reply, 1);
}

#[test]
fn forwarded_command_is_requeued_only_if_definitely_not_proposed() {
    let mut proposals = proposals(10);
    let request = proposals.forward(2, proposal(1));
    assert!(
        proposals.take_forwarded(3, request).is_none(),
        "the proposal was not forwarded to replica 3"
    );
    proposals.not_leader(2, request);
    assert_eq!(proposals.waiting(), 1);
    let again = proposals.next().unwrap();
    proposals.forward(2, again);
    assert_eq!(proposals.link_lost(3), []);
    assert_eq!(proposals.link_lost(2), [(1, Err(ProposeError::Unknown))]);
}

#[test]
fn expiry_distinguishes_unproposed_from_possibly_proposed_commands() {
    let mut proposals = proposals(10);
    let now = clock::now();
    let expired = |reply| PendingProposal { deadline: now, ..proposal(reply) };
    proposals.submit(expired(1));
    let pack = proposals.pack().unwrap();
    assert_eq!(proposals.proposed(at(5, 2), pack), []);
    proposals.submit(expired(2));
    proposals.submit(proposal(3));
    proposals.forward(2, expired(4));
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
fn stop_answers_all_pending_commands() {
    let mut proposals = proposals(10);
    proposals.submit(proposal(1));
    let pack = proposals.pack().unwrap();
    assert_eq!(proposals.proposed(at(5, 2), pack), []);
    proposals.submit(proposal(2));
    proposals.forward(2, proposal(3));
    assert_eq!(proposals.stop().len(), 3);
    assert_eq!(proposals.in_flight(), 0);
}
