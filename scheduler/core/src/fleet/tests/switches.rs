//! Tests of conflicts with the ports, addresses and switch keys that hosts report, and of network
//! numbers and subnets.

use super::super::testing::*;
use super::networks::{host_ports, start};
use crate::assignment::run_order;
use berth_model::command::{CommandBody, NewNetwork};
use berth_model::network::OWN_PORTS_LABEL;
use berth_model::report::Fact;
use berth_model::{FoundVm, HostFacts, NetworkId, PublishedPort, Rejection, Subnet6, Timestamp};
use std::net::Ipv4Addr;

/// Returns the facts of host `n`, which reserves `ports` for its own use.
fn facts_with_own_ports(n: u8, ports: &str) -> HostFacts {
    let mut facts = switched(n, facts(n, "main", &[100]));
    facts.labels.insert(OWN_PORTS_LABEL.to_owned(), ports.to_owned());
    facts
}

#[test]
fn ports_reserved_by_hosts_cannot_be_published() {
    let mut cell = Cell::with_networks(2);
    cell.host(2, facts_with_own_ports(2, "7150,32768,x"));
    assert!(cell.fleet.is_own_port(7150) && !cell.fleet.is_own_port(7149));
    let all = [(1, port(7150, 7150)), (2, port(0, 0)), (3, port(0, 0)), (4, port(0, 0))];
    for (n, port) in all {
        cell.create_spec(n, 100, attached(vec![nic(1)], vec![port]));
    }
    let refused = cell.apply(start(1)).unwrap_err().to_string();
    assert!(refused.contains("0.0.0.0:7150 failed: port is already allocated to the hosts"));
    let epoch = cell.run(2, 1);
    cell.run(3, 1);
    assert_eq!((host_ports(&cell, 2), host_ports(&cell, 3)), (vec![32_769], vec![32_770]));
    // A freed port is the next to be allocated.
    cell.exited(2, 1, epoch, 0);
    cell.run(4, 1);
    assert_eq!(host_ports(&cell, 4), [32_769]);
    cell.host(2, facts_with_own_ports(2, ""));
    cell.apply(start(1)).unwrap();
    cell.apply(start(2)).unwrap();
    assert_eq!(host_ports(&cell, 2), [32_768]);
}

#[test]
fn published_port_address_must_belong_to_a_host() {
    let mut cell = Cell::with_networks(2);
    let all = cell.fleet.host_addresses().flat_map(|(_, addresses)| &addresses.all);
    assert_eq!(all.count(), 2);
    for (n, address, address_exists) in [
        (1, Ipv4Addr::new(192, 0, 2, 2), true),
        (2, Ipv4Addr::new(192, 0, 2, 3), false),
        (3, Ipv4Addr::LOCALHOST, true),
    ] {
        let port = PublishedPort { address, ..port(80, 80) };
        cell.create_spec(n, 100, attached(vec![nic(1)], vec![port]));
        let answer = cell.apply(start(n));
        assert_eq!(answer.is_ok(), address_exists, "{answer:?}");
        let text = answer.map_or_else(|refused| refused.to_string(), |_| String::new());
        assert_eq!(text.contains("cannot assign requested address"), !address_exists, "{text}");
    }
}

#[test]
fn duplicate_switch_key_is_refused() {
    let mut cell = Cell::with_networks(2);
    let seen = |n, key| {
        let facts = Box::new(switched(key, facts(n, "main", &[100])));
        CommandBody::HostSeen { host: host_id(n), facts }
    };
    let refused = cell.apply(seen(3, 1)).unwrap_err().to_string();
    assert!(refused.contains("its switch has the same key as host host-1"), "{refused}");
    assert!(
        cell.apply(seen(2, 1)).is_err(),
        "an existing host cannot change to a duplicate key either"
    );
    cell.apply(seen(1, 4)).unwrap();
    cell.apply(seen(3, 1)).unwrap();
}

/// Two diverged logs create different networks at the same log index, and so give them the same
/// network number. This can happen after a restore.
#[test]
fn network_adopted_after_restore_gets_unique_number() {
    let mut cell = Cell::with_networks(1);
    let (fleet, index, time) = (cell.fleet.clone(), cell.index, cell.time);
    let mut other = Cell { fleet, index, time, log: Vec::new() };
    cell.create_network(new_network(3)).unwrap();
    other.create_network(new_network(4)).unwrap();
    let number = |cell: &Cell, n| cell.fleet.network(network_id(n)).unwrap().number;
    assert_eq!(number(&cell, 3), number(&other, 4));

    cell.create_spec(7, 100, attached(vec![nic(3)], Vec::new()));
    let epoch = cell.run(7, 1);
    let vm = cell.fleet.container(vm_id(7)).unwrap();
    let run = run_order(&cell.fleet, host_id(1), vm).unwrap();
    let (container, datastore, started_at) = (vm_id(7), store_id(100), Some(Timestamp(5)));
    let found = FoundVm { container, epoch, datastore, started_at, run };
    other.observe(1, Fact::VmFound(Box::new(found)));
    assert_ne!(number(&other, 3), number(&other, 4));
}

#[test]
fn ipv6_subnets_do_not_overlap_within_endpoint() {
    let mut cell = Cell::with_networks(1);
    let with = |n, subnet: &str| NewNetwork {
        subnet6: Some(subnet.parse::<Subnet6>().unwrap()),
        ..new_network(n)
    };
    cell.create_network(with(3, "::/64")).unwrap();
    cell.create_network(with(4, "::/64")).unwrap();
    let subnet6_of = |cell: &Cell, n| cell.fleet.network(network_id(n)).unwrap().subnet6.unwrap();
    assert_eq!(subnet6_of(&cell, 3).to_string(), "fd03:303:303:303::/64");
    assert_ne!(subnet6_of(&cell, 3), subnet6_of(&cell, 4));
    cell.create_network(with(5, "fd00:1::/64")).unwrap();
    let (subnet, network) = ("fd00:1::/48".to_owned(), "net-5".to_owned());
    let refused = cell.create_network(with(6, &subnet));
    assert_eq!(refused, Err(Rejection::SubnetTaken { subnet, network }));
}

/// Creating a network must examine only the networks of the same endpoint.
#[test]
fn endpoint_scales_to_two_thousand_networks() {
    let Cell { mut fleet, index, time, .. } = Cell::with_networks(1);
    let id = |n: u32| {
        let mut bytes = [9; 32];
        bytes[..4].copy_from_slice(&n.to_be_bytes());
        NetworkId::from_bytes(bytes)
    };
    for n in 1..=2_000 {
        let (index, time) = (index + u64::from(n), Timestamp(time + u64::from(n)));
        let new =
            NewNetwork { id: id(n), name: format!("many-{n}"), subnet: None, ..new_network(3) };
        let body = CommandBody::CreateNetwork(Box::new(new));
        fleet.apply(index, time, command(ENDPOINT, body)).unwrap();
    }
    assert_eq!(fleet.networks_of(ENDPOINT).count(), 2_002);
    assert_eq!(fleet.network(id(2_000)).unwrap().subnet.to_string(), "10.135.177.0/24");
    fleet.check_invariants().unwrap();
}

#[test]
fn automatic_ports_use_the_ephemeral_range_last() {
    let mut cell = Cell::with_networks(2);
    cell.raise_level(berth_model::FeatureLevel::NEWEST);
    let full = (30_001..=32_767).chain(61_000..=65_534);
    for port in full.map(|port| berth_model::network::HostPort {
        port,
        protocol: berth_model::Protocol::Tcp,
        address: std::net::Ipv4Addr::UNSPECIFIED,
    }) {
        cell.fleet.indexes.hold_port(port, vm_id(9), crate::fleet::ServingClusters::All);
    }
    let mut own = Vec::new();
    for expected in [30_000, 65_535, 32_768] {
        let taken =
            cell.fleet.allocate_service_port((vm_id(1), ENDPOINT), &port(0, 0), &own).unwrap();
        assert_eq!(taken, expected);
        own.push(PublishedPort { taken, ..port(0, 0) });
    }
}
