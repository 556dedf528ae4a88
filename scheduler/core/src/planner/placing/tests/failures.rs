//! Tests of failed commands: unknown outcome, no leader, missed deadline and low disk space.

use super::*;

#[test]
fn a_command_of_unknown_fate_is_decided_again_and_held_once() {
    let mut world = World::new(2, 1);
    let wanted = world.wanted(1, small());
    world.submit(0, "one", wanted);
    world.turn(0);
    let (_, lost) = world.log.remove(0);
    let (fleet, now) = (Arc::new(world.cell.fleet.clone()), world.now());
    world.desks[0].settle(lost.number, ReserveOutcome::Unknown, &fleet, now);
    world.turn(0);
    // The first command is applied after all, following the retry.
    world.log.push((0, lost));
    world.run();
    assert_eq!(world.hosts_of("one").len(), 1);
    assert_eq!(world.held(), 1);
}

#[test]
fn a_refusal_is_no_plain_no_while_a_command_of_unknown_fate_may_come_through() {
    let mut world = World::new(1, 2);
    let wanted = world.wanted(1, whole());
    world.submit(0, "one", wanted.clone());
    world.turn(0);
    let (_, lost) = world.log.remove(0);
    let quicker = world.wanted(1, whole());
    world.submit(1, "quicker", quicker.clone());
    world.run();
    let (fleet, now) = (Arc::new(world.cell.fleet.clone()), world.now());
    world.desks[0].settle(lost.number, ReserveOutcome::Unknown, &fleet, now);
    world.run();
    assert_eq!(world.answer("one"), Err(PlaceFailure::Unknown));
    world.release(quicker.items[0].id);
    world.log.push((0, lost));
    world.run();
    assert_eq!(world.held(), 1, "it came through");
    world.submit(1, "again", wanted);
    world.run();
    assert_eq!(world.hosts_of("again"), [1]);
}

#[test]
fn a_job_whose_time_is_up_says_whether_it_may_be_held() {
    let mut world = World::new(1, 1);
    let sent = world.wanted(1, small());
    world.submit(0, "sent", sent);
    world.turn(0);
    world.ms += 10_000;
    world.turn(0);
    assert_eq!(world.answer("sent"), Err(PlaceFailure::Unknown));
    let unsent = world.wanted(1, small());
    world.desks[0].submit(unsent, "unsent", world.ms, 0);
    world.turn(0);
    assert_eq!(world.answer("unsent"), Err(PlaceFailure::Full));
    // The job is gone when the late result arrives, but its reservation exists.
    world.run();
    assert_eq!(world.held(), 1);
}

#[test]
fn without_a_leader_it_is_tried_again_after_a_pause() {
    let mut world = World::new(1, 1);
    let wanted = world.wanted(1, small());
    world.submit(0, "one", wanted);
    world.turn(0);
    let (_, proposal) = world.log.remove(0);
    let (fleet, now) = (Arc::new(world.cell.fleet.clone()), world.now());
    let outcome = ReserveOutcome::Refused(PlaceFailure::NoLeader);
    world.desks[0].settle(proposal.number, outcome, &fleet, now);
    world.turn(0);
    assert!(world.log.is_empty());
    world.ms = world.desks[0].next_turn(now).unwrap();
    world.run();
    assert_eq!(world.hosts_of("one"), [1]);
}

#[test]
fn a_request_that_cannot_stand_is_no_plain_no_where_part_of_it_is_held() {
    let mut world = World::new(1, 1);
    let mut torn = world.wanted(3, small());
    torn.items[0].endpoint = EndpointId::from_bytes([77; 16]);
    world.submit(0, "torn", torn.clone());
    world.run();
    assert_eq!(world.answer("torn"), Err(PlaceFailure::Unknown));
    assert_eq!(world.held(), 2);
    // A gang is atomic, so its rejection is definite.
    let gang = Some(GangId::from_bytes([1; 16]));
    let mut team = PlaceBatch { gang, ..world.wanted(2, small()) };
    team.items[1].endpoint = torn.items[0].endpoint;
    world.submit(0, "team", team);
    world.run();
    assert_eq!(world.answer("team"), Err(PlaceFailure::Rejected(Rejection::NoSuchEndpoint)));
    assert_eq!((world.held(), world.counts().conflicts), (2, 2), "it is asked for once");
}

#[test]
fn a_repeated_request_of_which_part_was_let_go_of_is_no_plain_no_either() {
    let mut world = World::new(1, 1);
    let mut pair = world.wanted(2, small());
    for (position, item) in (0..).zip(&mut pair.items) {
        item.id = ReservationId::of_request(&[9; 16], position);
    }
    world.cell.raise_level(FeatureLevel::ENDED_RESERVATIONS);
    world.submit(0, "first", pair.clone());
    world.run();
    assert!(world.answer("first").is_ok());
    world.release(pair.items[0].id);
    world.submit(0, "again", pair);
    world.run();
    assert_eq!(world.answer("again"), Err(PlaceFailure::Unknown));
    assert_eq!(world.held(), 1);
}

#[test]
fn while_disk_space_is_low_nobody_waits_for_it() {
    let mut world = World::new(1, 1);
    let wanted = world.wanted(1, small());
    world.submit(0, "one", wanted);
    world.turn(0);
    let (_, proposal) = world.log.remove(0);
    let (fleet, now) = (Arc::new(world.cell.fleet.clone()), world.now());
    let outcome = ReserveOutcome::Refused(PlaceFailure::LowSpace);
    world.desks[0].settle(proposal.number, outcome, &fleet, now);
    world.turn(0);
    assert_eq!(world.answer("one"), Err(PlaceFailure::LowSpace));
}
