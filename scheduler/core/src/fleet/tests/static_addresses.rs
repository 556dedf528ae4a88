//! Tests of static IP and MAC addresses. Several container VMs can request the same address, and
//! one VM at a time holds it, unless the network keeps all leases.

use super::super::Fleet;
use super::super::testing::*;
use super::networks::{addresses, at, connect, disconnect, remove_network, start};
use berth_model::change::Answer;
use berth_model::command::{CommandBody, NewNetwork};
use berth_model::network::KeptAddresses;
use berth_model::{ContainerId, ContainerSpec, Nic, Rejection, RestartPolicy, Timestamp};

const STATIC_IP: &str = "10.1.0.2";

fn on(nic: Nic) -> ContainerSpec {
    attached(vec![nic], Vec::new())
}

fn held_by(n: u8, address: &str) -> Answer {
    let (network, holder) = ("net-1".to_owned(), format!("vm-{n}"));
    Err(Rejection::AddressTaken { address: address.to_owned(), network, holder })
}

/// Returns the containers in the neighbour table that is sent to the switches.
fn neighbours(cell: &Cell) -> Vec<ContainerId> {
    cell.fleet
        .network_locations()
        .neighbours
        .values()
        .map(|neighbour| neighbour.container)
        .collect()
}

#[test]
fn static_address_is_leased_to_first_container_that_starts() {
    let mac = Nic { mac: [0x0a, 0, 0, 0, 0, 1], ..nic(1) };
    for (requested_nic, address) in [(at(1, STATIC_IP), STATIC_IP), (mac, "0a:00:00:00:00:01")] {
        let mut cell = Cell::with_networks(1);
        cell.create_spec(1, 100, on(requested_nic.clone()));
        let epoch = cell.run(1, 1);
        cell.create_spec(2, 100, on(requested_nic));
        assert_eq!(cell.fleet.network_users(network_id(1)).count(), 2);
        assert_eq!(cell.apply(start(2)), held_by(1, address));
        assert_eq!(neighbours(&cell), [vm_id(1)]);
        cell.exited(1, 1, epoch, 0);
        cell.apply(start(2)).unwrap();
        assert_eq!(
            cell.apply(start(1)),
            held_by(2, address),
            "the address is held even before its container is placed"
        );
        cell.run(2, 1);
        cell.apply(CommandBody::RemoveContainer { id: vm_id(1), force: false }).unwrap();
        assert_eq!(neighbours(&cell), [vm_id(2)]);
    }
}

#[test]
fn static_request_for_allocated_address_is_refused() {
    let mut cell = Cell::with_networks(1);
    cell.create_spec(1, 100, on(nic(1)));
    cell.create_spec(2, 100, on(at(1, STATIC_IP)));
    assert_eq!(cell.apply(start(2)), held_by(1, STATIC_IP));
    cell.apply(CommandBody::RemoveContainer { id: vm_id(1), force: false }).unwrap();
    cell.create_spec(3, 100, on(nic(1)));
    assert_eq!(
        addresses(&cell, 3),
        ["10.1.0.3"],
        "a statically requested address is not allocated dynamically"
    );
    cell.run(2, 1);
}

#[test]
fn connecting_running_container_requires_free_address() {
    let mut cell = Cell::with_networks(1);
    for (n, nic) in [(1, at(1, STATIC_IP)), (2, nic(2)), (3, nic(2))] {
        cell.create_spec(n, 100, on(nic));
    }
    cell.run(1, 1);
    cell.run(2, 1);
    assert_eq!(cell.apply(connect(2, at(1, STATIC_IP))), held_by(1, STATIC_IP));
    cell.apply(connect(3, at(1, STATIC_IP))).unwrap();
    assert_eq!(cell.apply(start(3)), held_by(1, STATIC_IP));
}

#[test]
fn node_spec_omits_nic_whose_address_another_container_holds() {
    let mut cell = Cell::with_networks(1);
    for n in [1, 2] {
        cell.create_spec(n, 100, attached(vec![at(1, STATIC_IP), nic(2)], Vec::new()));
    }
    cell.run(1, 1);
    let nic_networks = |n| -> Vec<_> {
        let spec = cell.fleet.spec_for_node(cell.fleet.container(vm_id(n)).unwrap());
        let own = spec.network.attachments().unwrap();
        own.nics.iter().map(|nic| nic.network).collect()
    };
    assert_eq!(nic_networks(1), [network_id(1), network_id(2)]);
    assert_eq!(nic_networks(2), [network_id(2)]);
}

#[test]
fn policy_restart_waits_until_static_address_is_free() {
    let mut cell = Cell::with_networks(1);
    cell.create_spec(
        1,
        100,
        ContainerSpec { restart: RestartPolicy::Always, ..on(at(1, STATIC_IP)) },
    );
    cell.create_spec(2, 100, on(at(1, STATIC_IP)));
    let epoch = cell.run(1, 1);
    cell.exited(1, 1, epoch, 1);
    let other = cell.run(2, 1);
    let advance_to_next_expiry = |cell: &mut Cell| {
        cell.time = cell.fleet.next_expiry().expect("a restart is scheduled").0;
        cell.apply(CommandBody::Release { ids: Vec::new() }).unwrap();
    };
    advance_to_next_expiry(&mut cell);
    assert_eq!(cell.state_name(1), "exited");
    cell.exited(2, 1, other, 0);
    advance_to_next_expiry(&mut cell);
    assert_eq!(cell.state_name(1), "waiting");
}

#[test]
fn snapshot_preserves_address_holders_and_requests() {
    let mut cell = Cell::with_networks(1);
    for n in 1..=3 {
        cell.create_spec(n, 100, on(at(1, STATIC_IP)));
    }
    cell.run(2, 1);
    let mut decoded = Fleet::decode(&cell.fleet.encode()).unwrap();
    decoded.check_invariants().unwrap();
    assert_eq!(decoded.state_hash(), cell.fleet.state_hash());
    let (index, time) = (cell.index + 1, Timestamp(cell.time + 1));
    assert_eq!(decoded.apply(index, time, command(ENDPOINT, start(1))), held_by(2, STATIC_IP));
}

fn with_address_policy(policy: &str, new: NewNetwork) -> NewNetwork {
    NewNetwork { options: [(KeptAddresses::OPTION.to_owned(), policy.to_owned())].into(), ..new }
}

/// Returns a cell whose network 1 has the given `KeptAddresses` policy.
fn cell_with_address_policy(policy: &str) -> Cell {
    let mut cell = Cell::with_networks(1);
    cell.apply(remove_network(1)).unwrap();
    cell.create_network(with_address_policy(policy, new_network(1))).unwrap();
    cell
}

#[test]
fn keep_all_policy_holds_static_address_until_disconnect_or_removal() {
    let mac = Nic { mac: [0x0a, 0, 0, 0, 0, 1], ..nic(1) };
    for (requested_nic, address) in [(at(1, STATIC_IP), STATIC_IP), (mac, "0a:00:00:00:00:01")] {
        let mut cell = cell_with_address_policy("all");
        cell.create_spec(1, 100, on(requested_nic.clone()));
        cell.create_spec(2, 100, on(nic(2)));
        let assert_held = |cell: &mut Cell| {
            assert_eq!(
                cell.apply(new_container(3, on(requested_nic.clone()))),
                held_by(1, address)
            );
            assert_eq!(cell.apply(connect(2, requested_nic.clone())), held_by(1, address));
        };
        assert_held(&mut cell);
        for _ in 0..2 {
            let epoch = cell.run(1, 1);
            assert_held(&mut cell);
            cell.exited(1, 1, epoch, 0);
            assert_held(&mut cell);
        }
        let mut decoded = Fleet::decode(&cell.fleet.encode()).unwrap();
        let (index, time) = (cell.index + 1, Timestamp(cell.time + 1));
        let again = command(ENDPOINT, connect(2, requested_nic.clone()));
        assert_eq!(decoded.apply(index, time, again), held_by(1, address));

        cell.apply(disconnect(1, 1)).unwrap();
        cell.apply(connect(2, requested_nic.clone())).unwrap();
        cell.apply(CommandBody::RemoveContainer { id: vm_id(2), force: false }).unwrap();
        cell.create_spec(3, 100, on(requested_nic));
    }
}

#[test]
fn default_policy_frees_static_address_of_stopped_container() {
    let mut cell = cell_with_address_policy("drawn");
    for n in [1, 2] {
        cell.create_spec(n, 100, on(at(1, STATIC_IP)));
        let epoch = cell.run(n, 1);
        cell.exited(n, 1, epoch, 0);
    }
}

#[test]
fn exhausted_address_range_does_not_reclaim_addresses_of_stopped_containers() {
    for policy in ["drawn", "all"] {
        let mut cell = cell_with_address_policy(policy);
        for n in 1..=5 {
            cell.create_spec(n, 100, on(if n == 1 { at(1, STATIC_IP) } else { nic(1) }));
            let epoch = cell.run(n, 1);
            cell.exited(n, 1, epoch, 0);
        }
        let full = cell.apply(new_container(6, on(nic(1))));
        assert!(matches!(full, Err(Rejection::NetworkFull { .. })), "{policy}: {full:?}");
        for n in 1..=5 {
            assert_eq!(addresses(&cell, n), [format!("10.1.0.{}", n + 1)]);
        }
    }
}

#[test]
fn invalid_address_retention_policy_is_refused() {
    let mut cell = Cell::with_networks(1);
    for (new, rule) in [
        (with_address_policy("some", new_network(3)), "drawn or all"),
        (
            with_address_policy("all", external_network(3, true)),
            "not allowed on a network that uses DHCP",
        ),
    ] {
        let refused = cell.create_network(new).unwrap_err().to_string();
        assert!(refused.ends_with(rule), "{refused}");
    }
    cell.create_network(with_address_policy("all", external_network(3, false))).unwrap();
}
