//! Tests of requests that wait for capacity, and of the order in which requests are served.

use super::*;

#[test]
fn one_that_waits_is_held_when_room_appears() {
    let mut world = World::new(1, 1);
    let first = world.wanted(1, whole());
    world.submit(0, "first", first.clone());
    world.run();
    let wanted = world.wanted(1, whole());
    world.wait(0, "second", wanted, 5000);
    world.run();
    assert!(!world.is_answered("second"));
    assert!(world.desks[0].hopes_for_change());
    let decided = world.counts().decided;
    // These changes cannot help, so they must not trigger a retry.
    world.cell.apply(new_image(&["other:latest"], 100)).unwrap();
    world.cell.apply(CommandBody::SetMaintenance { host: host_id(1), maintenance: false }).unwrap();
    world.run();
    assert!(world.counts().decided <= decided);
    world.release(first.items[0].id);
    world.run();
    assert_eq!(world.hosts_of("second"), [1]);
}

#[test]
fn one_that_waited_in_vain_is_told_why() {
    let mut world = World::new(1, 1);
    let wanted = world.wanted(2, whole());
    world.wait(0, "pair", wanted, 5000);
    world.run();
    world.ms += 4999;
    world.run();
    assert!(!world.is_answered("pair"));
    assert_eq!(world.desks[0].next_turn(world.now()), Some(world.ms + 1));
    world.ms += 1;
    world.run();
    let answer = world.answer("pair").unwrap();
    assert!(answer.items[0].is_ok());
    let explanation = answer.items[1].as_ref().unwrap_err();
    assert_eq!(explanation.refused.get(&Filter::Capacity), Some(&1));
}

#[test]
fn a_waiting_gang_is_held_when_all_of_it_has_room() {
    let mut world = World::new(2, 1);
    let first = world.wanted(1, whole());
    world.submit(0, "first", first.clone());
    world.run();
    let gang = Some(GangId::from_bytes([1; 16]));
    let team = PlaceBatch { gang, ..world.wanted(2, whole()) };
    world.wait(0, "team", team, 5000);
    world.run();
    assert_eq!(world.held(), 1);
    world.release(first.items[0].id);
    world.run();
    assert_eq!(world.hosts_of("team").len(), 2);
}

#[test]
fn of_a_class_that_waits_as_many_are_held_as_there_is_room_for() {
    let mut world = World::new(1, 1);
    let first = world.wanted(1, whole());
    world.submit(0, "first", first.clone());
    world.run();
    let many = world.wanted(9, small());
    world.wait(0, "many", many, 5000);
    world.run();
    world.counts();
    world.release(first.items[0].id);
    world.run();
    assert_eq!(world.held(), 4);
    // After one member is refused, the rest of its class is not retried.
    assert!(world.counts().decided <= 4 + 3);
}

#[test]
fn the_more_important_goes_first_and_endpoints_take_turns() {
    let mut world = World::new(1, 1);
    let many = world.wanted(4, small());
    world.submit(0, "many", many);
    let mut other = world.wanted(1, small());
    other.items[0].endpoint = OTHER_ENDPOINT;
    world.submit(0, "other", other);
    let urgent = world.wanted(1, Demand { priority: 10, ..small() });
    world.submit(0, "urgent", urgent);
    world.run();
    assert_eq!(world.hosts_of("urgent"), [1]);
    assert_eq!(world.hosts_of("other"), [1]);
    let answer = world.answer("many").unwrap();
    assert_eq!(answer.items.iter().filter(|item| item.is_ok()).count(), 2);
}
