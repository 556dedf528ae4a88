//! Tests of failed commands: unknown outcome, no leader, missed deadline and low disk space.

use super::*;

#[test]
fn command_with_unknown_outcome_is_retried_and_reserved_once() {
    let mut world = World::new(2, 1);
    let request = world.new_request(1, small());
    world.submit(0, "one", request);
    world.turn(0);
    let (_, lost) = world.log.remove(0);
    let (fleet, now) = (Arc::new(world.cell.fleet.clone()), world.now());
    world.workers[0].settle(lost.number, ReserveOutcome::Unknown, &fleet, now);
    world.turn(0);
    // The original command, whose outcome was reported as unknown, reaches the log after the retry.
    world.log.push((0, lost));
    world.run();
    assert_eq!(world.hosts_of("one").len(), 1);
    assert_eq!(world.held(), 1);
}

#[test]
fn refusal_after_unknown_outcome_is_reported_as_unknown() {
    let mut world = World::new(1, 2);
    let request = world.new_request(1, full_host());
    world.submit(0, "one", request.clone());
    world.turn(0);
    let (_, lost) = world.log.remove(0);
    let quicker = world.new_request(1, full_host());
    world.submit(1, "quicker", quicker.clone());
    world.run();
    let (fleet, now) = (Arc::new(world.cell.fleet.clone()), world.now());
    world.workers[0].settle(lost.number, ReserveOutcome::Unknown, &fleet, now);
    world.run();
    assert_eq!(world.answer("one"), Err(PlaceFailure::Unknown));
    world.release(quicker.items[0].id);
    world.log.push((0, lost));
    world.run();
    assert_eq!(world.held(), 1, "the delayed reservation was applied");
    world.submit(1, "again", request);
    world.run();
    assert_eq!(world.hosts_of("again"), [1]);
}

#[test]
fn expired_job_reports_unknown_only_if_command_was_sent() {
    let mut world = World::new(1, 1);
    let sent = world.new_request(1, small());
    world.submit(0, "sent", sent);
    world.turn(0);
    world.ms += 10_000;
    world.turn(0);
    assert_eq!(world.answer("sent"), Err(PlaceFailure::Unknown));
    let unsent = world.new_request(1, small());
    world.workers[0].submit(unsent, "unsent", world.ms, 0);
    world.turn(0);
    assert_eq!(world.answer("unsent"), Err(PlaceFailure::Full));
    // The first request already failed at its deadline, but its command is still applied and
    // creates the reservation.
    world.run();
    assert_eq!(world.held(), 1);
}

#[test]
fn command_without_leader_is_retried_after_backoff() {
    let mut world = World::new(1, 1);
    let request = world.new_request(1, small());
    world.submit(0, "one", request);
    world.turn(0);
    let (_, proposal) = world.log.remove(0);
    let (fleet, now) = (Arc::new(world.cell.fleet.clone()), world.now());
    let outcome = ReserveOutcome::Refused(PlaceFailure::NoLeader);
    world.workers[0].settle(proposal.number, outcome, &fleet, now);
    world.turn(0);
    assert!(world.log.is_empty());
    world.ms = world.workers[0].next_turn(now).unwrap();
    world.run();
    assert_eq!(world.hosts_of("one"), [1]);
}

#[test]
fn partly_reserved_invalid_request_reports_unknown_outcome() {
    let mut world = World::new(1, 1);
    let mut partly_invalid = world.new_request(3, small());
    partly_invalid.items[0].endpoint = EndpointId::from_bytes([77; 16]);
    world.submit(0, "torn", partly_invalid.clone());
    world.run();
    assert_eq!(world.answer("torn"), Err(PlaceFailure::Unknown));
    assert_eq!(world.held(), 2);
    // A gang is reserved completely or not at all, so one invalid item gives `Rejected` and not
    // `Unknown`.
    let gang = Some(GangId::from_bytes([1; 16]));
    let mut team = PlaceBatch { gang, ..world.new_request(2, small()) };
    team.items[1].endpoint = partly_invalid.items[0].endpoint;
    world.submit(0, "team", team);
    world.run();
    assert_eq!(world.answer("team"), Err(PlaceFailure::Rejected(Rejection::NoSuchEndpoint)));
    assert_eq!((world.held(), world.counts().conflicts), (2, 2), "the gang is proposed only once");
}

#[test]
fn retry_of_request_with_some_reservations_released_reports_unknown_outcome() {
    let mut world = World::new(1, 1);
    let mut pair = world.new_request(2, small());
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
fn low_disk_space_fails_job_without_retry() {
    let mut world = World::new(1, 1);
    let request = world.new_request(1, small());
    world.submit(0, "one", request);
    world.turn(0);
    let (_, proposal) = world.log.remove(0);
    let (fleet, now) = (Arc::new(world.cell.fleet.clone()), world.now());
    let outcome = ReserveOutcome::Refused(PlaceFailure::LowSpace);
    world.workers[0].settle(proposal.number, outcome, &fleet, now);
    world.turn(0);
    assert_eq!(world.answer("one"), Err(PlaceFailure::LowSpace));
}
