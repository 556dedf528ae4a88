//! Tests of the forced deletion of an endpoint.

use super::super::tokens::token_id;
use super::*;
use berth_model::command::{Command, NewContainer, Principal};
use berth_model::volume::DEFAULT_STORE;
use berth_model::{ContainerId, RuleKind, Scope, VolumeState};

const CONTINUES: Answer = Ok(Change::EndpointConfigured { endpoint: ENDPOINT });
const DONE: Answer = Ok(Change::EndpointRemoved { endpoint: ENDPOINT });

fn purge(cell: &mut Cell, remove_volumes: bool) -> Answer {
    cell.apply_as_system(CommandBody::PurgeEndpoint { id: ENDPOINT, remove_volumes })
}

/// Returns a cell in which `ENDPOINT` has an object of every kind. Container 1 is running and
/// mounts volume 1 read-write.
fn populated() -> Cell {
    let mut cell = two_tenants(FeatureLevel::TENANTS);
    cell.apply_as_system(set_store(DEFAULT_STORE, Some(any_datastore()))).unwrap();
    cell.apply_as_system(set_policy(ENDPOINT, ranges(&["8000-8009"]))).unwrap();
    cell.apply_as_system(token(1, ENDPOINT, "ci")).unwrap();
    cell.apply_as_system(token(2, OTHER_ENDPOINT, "ci")).unwrap();
    cell.create_volume(new_volume(1, 100)).unwrap();
    cell.create_spec(1, 100, mounting(&[(1, true)]));
    cell.run(1, 1);
    cell.apply(rule(1, "app=web", RuleKind::Together { scope: Scope::Host })).unwrap();
    cell.reserve(1, placement_spec(""), on(1)).unwrap();
    cell
}

#[test]
fn only_operator_can_force_delete_endpoint() {
    let mut cell = populated();
    let body = |id| CommandBody::PurgeEndpoint { id, remove_volumes: true };
    assert_eq!(cell.apply(body(ENDPOINT)), Err(Rejection::NoSuchEndpoint));
    assert_eq!(cell.apply_as_system(body(EndpointId::SYSTEM)), Err(Rejection::NoSuchEndpoint));
    assert_eq!(cell.state_name(1), "running");
}

#[test]
fn first_purge_step_revokes_tokens_and_blocks_new_objects() {
    let mut cell = populated();
    assert_eq!(purge(&mut cell, false), CONTINUES);
    reload(&mut cell);
    assert_eq!(cell.fleet.tokens().map(|token| token.id).collect::<Vec<_>>(), [token_id(2)]);
    let late = Command { principal: Principal::Token(token_id(1)), ..command(ENDPOINT, start(1)) };
    assert_eq!(cell.apply_command(late), Err(Rejection::TokenEnded));
    for (sender, body) in [
        (ENDPOINT, new_container(2, spec(demand()))),
        (ENDPOINT, CommandBody::CreateNetwork(Box::new(new_network(3)))),
        (ENDPOINT, CommandBody::CreateVolume(Box::new(new_volume(2, 100)))),
        (ENDPOINT, rule(2, "app=db", RuleKind::Together { scope: Scope::Host })),
        (ENDPOINT, new_image(&["busybox:2"], 100)),
        (EndpointId::SYSTEM, token(3, ENDPOINT, "late")),
    ] {
        let refusal = apply_as(&mut cell, sender, body).unwrap_err().to_string();
        assert!(refusal.contains("it is being deleted"), "{refusal}");
    }
    assert!(cell.reserve(2, placement_spec(""), on(1)).is_err(), "no new reservation");
    assert_eq!(publish(&mut cell, OTHER_ENDPOINT, 3, (80, 80)), Ok(80));
}

#[test]
fn purge_keeps_volume_disks_by_default() {
    let mut cell = populated();
    for _ in 0..2 {
        assert_eq!(purge(&mut cell, false), CONTINUES, "the node has not removed the container");
    }
    cell.discarded(1, 1);
    assert_eq!(purge(&mut cell, false), DONE);
    // The volume's disk is kept: its record is gone, so no node receives an order to delete the
    // disk.
    assert_eq!((cell.fleet.volumes().count(), cell.fleet.owned_by(ENDPOINT)), (0, None));
    assert_eq!(cell.fleet.datastore(store_id(100)).unwrap().charged, Bytes::ZERO);
    assert_eq!(purge(&mut cell, false), Err(Rejection::NoSuchEndpoint));
    // The other endpoint keeps its image and network, and may use the host ports that the deleted
    // endpoint had reserved.
    assert_eq!(publish(&mut cell, OTHER_ENDPOINT, 2, (8000, 8000)), Ok(8000));
    reload(&mut cell);
}

#[test]
fn purge_with_volumes_waits_for_disk_deletion() {
    let mut cell = populated();
    assert_eq!(purge(&mut cell, true), CONTINUES);
    cell.discarded(1, 1);
    assert_eq!(purge(&mut cell, true), CONTINUES);
    assert_eq!(cell.fleet.volume(volume_id(1)).unwrap().state, VolumeState::Removing);
    assert_eq!(cell.fleet.owned_by(ENDPOINT).unwrap(), "volume data-1");
    cell.apply_as_system(CommandBody::VolumeGone { id: volume_id(1) }).unwrap();
    assert_eq!(purge(&mut cell, true), DONE);
}

#[test]
fn large_endpoint_purge_runs_in_steps_and_resumes_from_snapshot() {
    let mut cell = two_tenants(FeatureLevel::TENANTS);
    for n in 0..300_u16 {
        let mut id = [7; 32];
        id[..2].copy_from_slice(&n.to_be_bytes());
        let new = NewContainer {
            id: ContainerId::from_bytes(id),
            name: format!("vm-{n}"),
            spec: spec(demand()),
            labels: labels(""),
            reservation: None,
        };
        apply_unchecked(&mut cell, CommandBody::CreateContainer(Box::new(new)));
    }
    assert_eq!(purge(&mut cell, false), CONTINUES);
    assert_eq!(cell.fleet.containers_of(ENDPOINT).count(), 300 - 256);
    let mut replica = Cell { fleet: cell.fleet.clone(), log: Vec::new(), ..cell };
    reload(&mut replica);
    assert!(replica.fleet.endpoint(ENDPOINT).unwrap().deleting);
    assert_eq!([purge(&mut cell, false), purge(&mut replica, false)], [DONE, DONE]);
    assert_eq!(replica.fleet.state_hash(), cell.fleet.state_hash());
}
