//! Tests that a replica confirms that its fleet is up to date before it refuses a placement, in
//! case it lags or is partitioned.

use super::*;

/// Returns a test world whose host is free, a stale fleet in which that host is still full, and the
/// request that filled the host.
fn freed() -> (World, Arc<Fleet>, PlaceBatch) {
    let mut world = World::new(1, 1);
    let first = world.new_request(1, full_host());
    world.submit(0, "first", first.clone());
    world.run();
    let old = Arc::new(world.cell.fleet.clone());
    world.release(first.items[0].id);
    (world, old, first)
}

#[test]
fn refusal_on_stale_fleet_waits_for_freshness_check() {
    let (mut world, old, _) = freed();
    let (one, two) = (world.new_request(1, full_host()), world.new_request(1, full_host()));
    let dry = PlaceBatch { mode: PlaceMode::Decide, ..world.new_request(1, full_host()) };
    for (name, request) in [("dry", dry), ("one", one), ("two", two)] {
        world.submit(0, name, request);
    }
    let now = world.now();
    let worker = &mut world.workers[0];
    worker.turn(&old, now);
    assert!(worker.next_explanation().is_none() && worker.take_done().is_empty());
    assert!(worker.wants_confirmation());
    assert!(!worker.wants_confirmation(), "one confirmation is requested for all jobs");
    worker.confirm(&Ok(()));
    world.run();
    assert_eq!(world.hosts_of("dry"), [1]);
    assert_eq!(world.hosts_of("one"), [1]);
    assert!(world.answer("two").unwrap().items[0].is_err());
}

#[test]
fn job_arriving_during_freshness_check_waits_for_next_check() {
    let (mut world, old, _) = freed();
    let now = world.now();
    let first = PlaceBatch { mode: PlaceMode::Decide, ..world.new_request(1, full_host()) };
    world.submit(0, "first", first.clone());
    world.workers[0].turn(&old, now);
    assert!(world.workers[0].wants_confirmation());
    world.submit(0, "later", first);
    world.workers[0].turn(&old, now);
    world.workers[0].confirm(&Ok(()));
    world.workers[0].turn(&old, now);
    assert!(world.workers[0].next_explanation().is_some(), "the first job is refused");
    assert!(world.workers[0].next_explanation().is_none());
    assert!(world.workers[0].wants_confirmation());
}

#[test]
fn released_reservation_is_not_reported_from_stale_fleet() {
    let (mut world, old, first) = freed();
    world.submit(0, "again", first);
    let now = world.now();
    world.workers[0].turn(&old, now);
    assert!(world.workers[0].take_done().is_empty());
}

#[test]
fn failed_freshness_check_fails_waiting_jobs() {
    let (mut world, old, _) = freed();
    let dry = PlaceBatch { mode: PlaceMode::Decide, ..world.new_request(1, small()) };
    world.submit(0, "dry", dry);
    let real = world.new_request(1, full_host());
    world.submit(0, "real", real);
    let now = world.now();
    let worker = &mut world.workers[0];
    worker.turn(&old, now);
    assert!(worker.wants_confirmation());
    worker.confirm(&Err(PlaceFailure::NoLeader));
    world.run();
    for name in ["dry", "real"] {
        assert_eq!(world.answer(name), Err(PlaceFailure::NoLeader), "{name}");
    }
}
