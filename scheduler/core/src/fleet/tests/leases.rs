//! Tests of static IP and MAC addresses. Several container VMs can request the same address, and
//! one VM at a time holds it, unless the network keeps all leases.

use super::super::Fleet;
use super::super::testing::*;
use super::networks::{addresses, at, connect, disconnect, remove_network, start};
use berth_model::change::Answer;
use berth_model::command::{CommandBody, NewNetwork};
use berth_model::network::KeptAddresses;
use berth_model::{ContainerId, ContainerSpec, Nic, Rejection, RestartPolicy, Timestamp};

const NAMED: &str = "10.1.0.2";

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
fn what_a_client_names_is_that_of_the_first_who_starts() {
    let mac = Nic { mac: [0x0a, 0, 0, 0, 0, 1], ..nic(1) };
    for (wish, named) in [(at(1, NAMED), NAMED), (mac, "0a:00:00:00:00:01")] {
        let mut cell = Cell::with_networks(1);
        cell.create_spec(1, 100, on(wish.clone()));
        let epoch = cell.run(1, 1);
        cell.create_spec(2, 100, on(wish));
        assert_eq!(cell.fleet.network_users(network_id(1)).count(), 2);
        assert_eq!(cell.apply(start(2)), held_by(1, named));
        assert_eq!(neighbours(&cell), [vm_id(1)]);
        cell.exited(1, 1, epoch, 0);
        cell.apply(start(2)).unwrap();
        assert_eq!(cell.apply(start(1)), held_by(2, named), "also before it has a host");
        cell.run(2, 1);
        cell.apply(CommandBody::RemoveContainer { id: vm_id(1), force: false }).unwrap();
        assert_eq!(neighbours(&cell), [vm_id(2)]);
    }
}

#[test]
fn an_address_that_was_drawn_is_kept_from_those_who_wish_for_it() {
    let mut cell = Cell::with_networks(1);
    cell.create_spec(1, 100, on(nic(1)));
    cell.create_spec(2, 100, on(at(1, NAMED)));
    assert_eq!(cell.apply(start(2)), held_by(1, NAMED));
    cell.apply(CommandBody::RemoveContainer { id: vm_id(1), force: false }).unwrap();
    cell.create_spec(3, 100, on(nic(1)));
    assert_eq!(addresses(&cell, 3), ["10.1.0.3"], "what is wished for is not drawn");
    cell.run(2, 1);
}

#[test]
fn who_runs_is_connected_only_with_what_is_free() {
    let mut cell = Cell::with_networks(1);
    for (n, nic) in [(1, at(1, NAMED)), (2, nic(2)), (3, nic(2))] {
        cell.create_spec(n, 100, on(nic));
    }
    cell.run(1, 1);
    cell.run(2, 1);
    assert_eq!(cell.apply(connect(2, at(1, NAMED))), held_by(1, NAMED));
    cell.apply(connect(3, at(1, NAMED))).unwrap();
    assert_eq!(cell.apply(start(3)), held_by(1, NAMED));
}

#[test]
fn a_visit_does_not_come_with_the_address_of_another() {
    let mut cell = Cell::with_networks(1);
    for n in [1, 2] {
        cell.create_spec(n, 100, attached(vec![at(1, NAMED), nic(2)], Vec::new()));
    }
    cell.run(1, 1);
    let told = |n| -> Vec<_> {
        let spec = cell.fleet.spec_for_node(cell.fleet.container(vm_id(n)).unwrap());
        let own = spec.network.attachments().unwrap();
        own.nics.iter().map(|nic| nic.network).collect()
    };
    assert_eq!(told(1), [network_id(1), network_id(2)]);
    assert_eq!(told(2), [network_id(2)]);
}

#[test]
fn a_restart_by_policy_waits_for_its_address() {
    let mut cell = Cell::with_networks(1);
    cell.create_spec(1, 100, ContainerSpec { restart: RestartPolicy::Always, ..on(at(1, NAMED)) });
    cell.create_spec(2, 100, on(at(1, NAMED)));
    let epoch = cell.run(1, 1);
    cell.exited(1, 1, epoch, 1);
    let other = cell.run(2, 1);
    let pass = |cell: &mut Cell| {
        cell.time = cell.fleet.next_expiry().expect("it is started again").0;
        cell.apply(CommandBody::Release { ids: Vec::new() }).unwrap();
    };
    pass(&mut cell);
    assert_eq!(cell.state_name(1), "exited");
    cell.exited(2, 1, other, 0);
    pass(&mut cell);
    assert_eq!(cell.state_name(1), "waiting");
}

#[test]
fn a_snapshot_says_who_holds_and_who_wishes() {
    let mut cell = Cell::with_networks(1);
    for n in 1..=3 {
        cell.create_spec(n, 100, on(at(1, NAMED)));
    }
    cell.run(2, 1);
    let mut decoded = Fleet::decode(&cell.fleet.encode()).unwrap();
    decoded.check_invariants().unwrap();
    assert_eq!(decoded.state_hash(), cell.fleet.state_hash());
    let (index, time) = (cell.index + 1, Timestamp(cell.time + 1));
    assert_eq!(decoded.apply(index, time, command(ENDPOINT, start(1))), held_by(2, NAMED));
}

fn keeping(which: &str, new: NewNetwork) -> NewNetwork {
    NewNetwork { options: [(KeptAddresses::OPTION.to_owned(), which.to_owned())].into(), ..new }
}

/// Returns a cell whose network 1 has the given `KeptAddresses` policy.
fn cell_that_keeps(which: &str) -> Cell {
    let mut cell = Cell::with_networks(1);
    cell.apply(remove_network(1)).unwrap();
    cell.create_network(keeping(which, new_network(1))).unwrap();
    cell
}

#[test]
fn where_all_is_kept_what_a_client_names_is_held_until_its_holder_goes() {
    let mac = Nic { mac: [0x0a, 0, 0, 0, 0, 1], ..nic(1) };
    for (wish, named) in [(at(1, NAMED), NAMED), (mac, "0a:00:00:00:00:01")] {
        let mut cell = cell_that_keeps("all");
        cell.create_spec(1, 100, on(wish.clone()));
        cell.create_spec(2, 100, on(nic(2)));
        let is_kept = |cell: &mut Cell| {
            assert_eq!(cell.apply(new_container(3, on(wish.clone()))), held_by(1, named));
            assert_eq!(cell.apply(connect(2, wish.clone())), held_by(1, named));
        };
        is_kept(&mut cell);
        for _ in 0..2 {
            let epoch = cell.run(1, 1);
            is_kept(&mut cell);
            cell.exited(1, 1, epoch, 0);
            is_kept(&mut cell);
        }
        let mut decoded = Fleet::decode(&cell.fleet.encode()).unwrap();
        let (index, time) = (cell.index + 1, Timestamp(cell.time + 1));
        let again = command(ENDPOINT, connect(2, wish.clone()));
        assert_eq!(decoded.apply(index, time, again), held_by(1, named));

        cell.apply(disconnect(1, 1)).unwrap();
        cell.apply(connect(2, wish.clone())).unwrap();
        cell.apply(CommandBody::RemoveContainer { id: vm_id(2), force: false }).unwrap();
        cell.create_spec(3, 100, on(wish));
    }
}

#[test]
fn where_drawn_ones_are_kept_a_named_one_is_free_while_its_container_is_down() {
    let mut cell = cell_that_keeps("drawn");
    for n in [1, 2] {
        cell.create_spec(n, 100, on(at(1, NAMED)));
        let epoch = cell.run(n, 1);
        cell.exited(n, 1, epoch, 0);
    }
}

#[test]
fn a_full_range_takes_nothing_from_those_that_are_down() {
    for which in ["drawn", "all"] {
        let mut cell = cell_that_keeps(which);
        for n in 1..=5 {
            cell.create_spec(n, 100, on(if n == 1 { at(1, NAMED) } else { nic(1) }));
            let epoch = cell.run(n, 1);
            cell.exited(n, 1, epoch, 0);
        }
        let full = cell.apply(new_container(6, on(nic(1))));
        assert!(matches!(full, Err(Rejection::NetworkFull { .. })), "{which}: {full:?}");
        for n in 1..=5 {
            assert_eq!(addresses(&cell, n), [format!("10.1.0.{}", n + 1)]);
        }
    }
}

#[test]
fn a_policy_that_cannot_be_is_refused() {
    let mut cell = Cell::with_networks(1);
    for (new, rule) in [
        (keeping("some", new_network(3)), "drawn or all"),
        (keeping("all", external_network(3, true)), "not allowed on a network that uses DHCP"),
    ] {
        let refused = cell.create_network(new).unwrap_err().to_string();
        assert!(refused.ends_with(rule), "{refused}");
    }
    cell.create_network(keeping("all", external_network(3, false))).unwrap();
}
