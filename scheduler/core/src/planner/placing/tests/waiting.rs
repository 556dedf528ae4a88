//! Tests of requests that wait for capacity, and of the order in which requests are served.

use super::*;
use berth_model::{RuleKind, Scope};

#[test]
fn waiting_request_is_reserved_when_capacity_frees() {
    let mut world = World::new(1, 1);
    let first = world.new_request(1, full_host());
    world.submit(0, "first", first.clone());
    world.run();
    let request = world.new_request(1, full_host());
    world.wait(0, "second", request, 5000);
    world.run();
    assert!(!world.is_answered("second"));
    assert!(world.workers[0].has_parked_attempts());
    let decided = world.counts().decided;
    // The next two commands free no capacity, so they must not make the worker retry the waiting
    // request.
    world.cell.apply(new_image(&["other:latest"], 100)).unwrap();
    world.cell.apply(CommandBody::SetMaintenance { host: host_id(1), maintenance: false }).unwrap();
    world.run();
    assert!(world.counts().decided <= decided);
    world.release(first.items[0].id);
    world.run();
    assert_eq!(world.hosts_of("second"), [1]);
}

#[test]
fn expired_wait_returns_explanation() {
    let mut world = World::new(1, 1);
    let request = world.new_request(2, full_host());
    world.wait(0, "pair", request, 5000);
    world.run();
    world.ms += 4999;
    world.run();
    assert!(!world.is_answered("pair"));
    assert_eq!(world.workers[0].next_turn(world.now()), Some(world.ms + 1));
    world.ms += 1;
    world.run();
    let answer = world.answer("pair").unwrap();
    assert!(answer.items[0].is_ok());
    let explanation = answer.items[1].as_ref().unwrap_err();
    assert_eq!(explanation.refused.get(&Filter::Capacity), Some(&1));
}

#[test]
fn waiting_gang_is_reserved_when_all_items_fit() {
    let mut world = World::new(2, 1);
    let first = world.new_request(1, full_host());
    world.submit(0, "first", first.clone());
    world.run();
    let gang = Some(GangId::from_bytes([1; 16]));
    let team = PlaceBatch { gang, ..world.new_request(2, full_host()) };
    world.wait(0, "team", team, 5000);
    world.run();
    assert_eq!(world.held(), 1);
    world.release(first.items[0].id);
    world.run();
    assert_eq!(world.hosts_of("team").len(), 2);
}

#[test]
fn equivalent_waiting_requests_are_retried_until_capacity_runs_out() {
    let mut world = World::new(1, 1);
    let first = world.new_request(1, full_host());
    world.submit(0, "first", first.clone());
    world.run();
    let many = world.new_request(9, small());
    world.wait(0, "many", many, 5000);
    world.run();
    world.counts();
    world.release(first.items[0].id);
    world.run();
    assert_eq!(world.held(), 4);
    // After one request is refused, the remaining equivalent requests are not retried.
    assert!(world.counts().decided <= 4 + 3);
}

#[test]
fn higher_priority_goes_first_and_endpoints_take_turns() {
    let mut world = World::new(1, 1);
    let many = world.new_request(4, small());
    world.submit(0, "many", many);
    let mut other = world.new_request(1, small());
    other.items[0].endpoint = OTHER_ENDPOINT;
    world.submit(0, "other", other);
    let urgent = world.new_request(1, Demand { priority: 10, ..small() });
    world.submit(0, "urgent", urgent);
    world.run();
    assert_eq!(world.hosts_of("urgent"), [1]);
    assert_eq!(world.hosts_of("other"), [1]);
    let answer = world.answer("many").unwrap();
    assert_eq!(answer.items.iter().filter(|item| item.is_ok()).count(), 2);
}

#[test]
fn reservation_waits_while_a_lost_vm_keeps_its_place_under_a_rule() {
    let mut world = World { cell: Cell::guarded(2), ..World::new(1, 1) };
    let limit = RuleKind::AtMost { scope: Scope::Cluster, count: 2 };
    world.cell.apply(rule(1, "app=web", limit)).unwrap();
    world.cell.run_labelled(1, 1, 100, "app=web");
    world.cell.lose(1);
    let wishes = vec![Arc::new(PlacementSpec { demand: small(), labels: labels("app=web") })];
    let request = PlaceBatch { wishes: wishes.clone(), ..world.new_request(2, small()) };
    world.submit(0, "pair", request);
    world.run();
    let items = world.answer("pair").unwrap().items;
    assert!(items[0].is_ok());
    assert_eq!(items[1].as_ref().unwrap_err().refused.get(&Filter::Rules), Some(&1));

    let request = PlaceBatch { wishes, ..world.new_request(1, small()) };
    world.wait(0, "waiting", request, 5000);
    world.run();
    assert!(!world.is_answered("waiting"));
    world.cell.apply(CommandBody::StopContainer { id: vm_id(1), order: None }).unwrap();
    world.run();
    assert_eq!(world.hosts_of("waiting"), [2]);
}
