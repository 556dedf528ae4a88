//! Tests that an endpoint that floods the shared event histories does not evict another endpoint's
//! events.

use super::*;
use crate::fleet::ApplyContext;
use crate::fleet::container::docker_events::DOCKER_EVENTS_MAX;
use crate::fleet::event_reserve::RESERVE_MAX;
use crate::fleet::events::EVENTS_MAX;
use berth_model::{DockerEvent, Event, FleetEventKind, Subject};

/// Returns a cell in which each of the two endpoints has created one container.
fn quiet(level: u8) -> Cell {
    let mut cell = two_tenants(FeatureLevel(level.into()));
    apply_as(&mut cell, OTHER_ENDPOINT, new_container(2, spec(demand()))).unwrap();
    cell.create(1, 100, demand());
    cell
}

fn flood_docker_events(cell: &mut Cell, count: usize) {
    for _ in 0..count {
        let name = format!("name-{}", cell.index);
        apply_unchecked(cell, CommandBody::RenameContainer { id: vm_id(1), name });
    }
}

/// Fills the fleet's event history with `count` events. Emits them directly, because applying a
/// command for each event would be slow.
fn flood_fleet_events(cell: &mut Cell, count: usize) {
    for _ in 0..count {
        cell.index += 1;
        let at = ApplyContext { index: cell.index, time: Timestamp(cell.time), endpoint: ENDPOINT };
        cell.fleet.emit(at, ENDPOINT, Subject::Endpoint(ENDPOINT), FleetEventKind::Changed);
    }
    cell.fleet.advance(cell.index, Timestamp(cell.time));
}

/// Returns the owner's Docker events after `index`, or `None` if any were dropped.
fn docker_events(cell: &Cell, owner: EndpointId, index: u64) -> Option<Vec<DockerEvent>> {
    Some(cell.fleet.docker_events_after(owner, index).ok()?.into_iter().cloned().collect())
}

fn fleet_events(cell: &Cell, owner: EndpointId, index: u64) -> Option<Vec<Event>> {
    Some(cell.fleet.endpoint_events_after(owner, index).ok()?.cloned().collect())
}

fn check_flood<T: PartialEq + std::fmt::Debug>(
    shared: usize,
    flood: fn(&mut Cell, usize),
    read: fn(&Cell, EndpointId, u64) -> Option<Vec<T>>,
) {
    let mut cell = quiet(5);
    let before = read(&cell, OTHER_ENDPOINT, 0);
    assert!(before.as_ref().is_some_and(|events| !events.is_empty()));
    flood(&mut cell, shared + RESERVE_MAX + 10);
    let mut replica = Cell { fleet: cell.fleet.clone(), log: Vec::new(), ..cell };
    reload(&mut replica);
    for cell in [&mut cell, &mut replica] {
        flood(cell, 10);
        assert_eq!(read(cell, OTHER_ENDPOINT, 0), before);
        // The endpoint that emitted too many events loses its own oldest events, and a read that
        // starts before them fails instead of skipping them.
        let retained = shared + RESERVE_MAX;
        let oldest = cell.index - retained as u64;
        assert_eq!(read(cell, ENDPOINT, oldest).map(|events| events.len()), Some(retained));
        assert!(read(cell, ENDPOINT, oldest - 1).is_none());
    }
    assert_eq!(replica.fleet.state_hash(), cell.fleet.state_hash());

    let purge = CommandBody::PurgeEndpoint { id: OTHER_ENDPOINT, remove_volumes: false };
    cell.apply_as_system(purge).unwrap();
    assert_eq!(cell.fleet.events.reserve.of(OTHER_ENDPOINT).count(), 0);
    assert_eq!(cell.fleet.docker_events.reserve.of(OTHER_ENDPOINT).count(), 0);

    // Below feature level 5 there are no per-endpoint event buffers, so evicted events are lost. A
    // read of those events still fails after the feature level has been raised.
    let mut old = quiet(4);
    flood(&mut old, shared + 10);
    assert_eq!(read(&old, OTHER_ENDPOINT, 0), None);
    old.raise_level(FeatureLevel::TENANTS);
    assert_eq!(read(&old, OTHER_ENDPOINT, 0), None);
}

#[test]
fn docker_event_flood_evicts_only_own_endpoint_events() {
    check_flood(DOCKER_EVENTS_MAX, flood_docker_events, docker_events);
}

#[test]
fn fleet_event_flood_evicts_only_own_endpoint_events() {
    check_flood(EVENTS_MAX, flood_fleet_events, fleet_events);
}
