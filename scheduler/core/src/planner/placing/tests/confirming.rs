//! Tests of freshness confirmation on replicas that lag or are partitioned.

use super::*;

/// Returns a world whose host is free, a stale fleet in which that host is still full, and the
/// request that filled it.
fn freed() -> (World, Arc<Fleet>, PlaceBatch) {
    let mut world = World::new(1, 1);
    let first = world.wanted(1, whole());
    world.submit(0, "first", first.clone());
    world.run();
    let old = Arc::new(world.cell.fleet.clone());
    world.release(first.items[0].id);
    (world, old, first)
}

#[test]
fn a_refusal_by_an_old_fleet_does_not_count() {
    let (mut world, old, _) = freed();
    let (one, two) = (world.wanted(1, whole()), world.wanted(1, whole()));
    let dry = PlaceBatch { mode: PlaceMode::Decide, ..world.wanted(1, whole()) };
    for (name, wanted) in [("dry", dry), ("one", one), ("two", two)] {
        world.submit(0, name, wanted);
    }
    let now = world.now();
    let desk = &mut world.desks[0];
    desk.turn(&old, now);
    assert!(desk.next_explanation().is_none() && desk.take_done().is_empty());
    assert!(desk.wants_confirmation());
    assert!(!desk.wants_confirmation(), "it is asked once for all");
    desk.confirm(&Ok(()));
    world.run();
    assert_eq!(world.hosts_of("dry"), [1]);
    assert_eq!(world.hosts_of("one"), [1]);
    assert!(world.answer("two").unwrap().items[0].is_err());
}

#[test]
fn one_that_came_after_the_question_waits_for_the_next() {
    let (mut world, old, _) = freed();
    let now = world.now();
    let first = PlaceBatch { mode: PlaceMode::Decide, ..world.wanted(1, whole()) };
    world.submit(0, "first", first.clone());
    world.desks[0].turn(&old, now);
    assert!(world.desks[0].wants_confirmation());
    world.submit(0, "later", first);
    world.desks[0].turn(&old, now);
    world.desks[0].confirm(&Ok(()));
    world.desks[0].turn(&old, now);
    assert!(world.desks[0].next_explanation().is_some(), "the first is refused");
    assert!(world.desks[0].next_explanation().is_none());
    assert!(world.desks[0].wants_confirmation());
}

#[test]
fn what_was_let_go_of_is_not_told_as_held() {
    let (mut world, old, first) = freed();
    world.submit(0, "again", first);
    let now = world.now();
    world.desks[0].turn(&old, now);
    assert!(world.desks[0].take_done().is_empty());
}

#[test]
fn where_nobody_knows_how_far_the_cell_is_there_is_no_answer() {
    let (mut world, old, _) = freed();
    let dry = PlaceBatch { mode: PlaceMode::Decide, ..world.wanted(1, small()) };
    world.submit(0, "dry", dry);
    let real = world.wanted(1, whole());
    world.submit(0, "real", real);
    let now = world.now();
    let desk = &mut world.desks[0];
    desk.turn(&old, now);
    assert!(desk.wants_confirmation());
    desk.confirm(&Err(PlaceFailure::NoLeader));
    world.run();
    for name in ["dry", "real"] {
        assert_eq!(world.answer(name), Err(PlaceFailure::NoLeader), "{name}");
    }
}
