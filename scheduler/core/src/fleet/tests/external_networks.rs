//! External networks through commands and facts: host choice, address assignment and port
//! ownership.

use super::super::testing::*;
use super::networks::{addresses, connect, disconnect, host_ports, remove_network, start};
use berth_model::change::{Answer, Change};
use berth_model::command::{CommandBody, Decision, NewNetwork};
use berth_model::report::Fact;
use berth_model::{Epoch, NetworkId, Nic, PlacementRefusal, PublishedPort, Rejection, Subnet};
use std::net::Ipv4Addr;

/// A cell with two hosts and external network 3 on uplink `lan`, which only host 1 has.
fn cell(dhcp: bool) -> Cell {
    let mut cell = Cell::with_networks(2);
    let mut facts = switched(1, facts(1, "main", &[100]));
    facts.supply.networks.insert("lan".to_owned());
    cell.host(1, facts);
    cell.create_network(external_network(3, dhcp)).unwrap();
    cell
}

fn slots(cell: &Cell, n: u8) -> Vec<(NetworkId, u8)> {
    cell.attachments(n).nics.iter().map(|nic| (nic.network, nic.slot)).collect()
}

fn published(cell: &Cell) -> usize {
    cell.fleet.network_locations().published.len()
}

#[test]
fn external_network_takes_first_nic_and_requires_host_with_uplink() {
    let mut cell = cell(false);
    cell.create_spec(1, 100, attached(vec![nic(1), nic(3)], Vec::new()));
    assert_eq!(slots(&cell, 1), [(network_id(3), 0), (network_id(1), 1)]);
    cell.apply(start(1)).unwrap();
    let place = |n| Decision::Host { host: host_id(n), epoch: Epoch(1) };
    let refusal = PlacementRefusal::NetworkUnreachable { network: "lan".to_owned() };
    let refused = Err(Rejection::HostRefuses { host: host_id(2), refusal });
    assert_eq!(cell.place(1, place(2)), refused);
    cell.place(1, place(1)).unwrap();

    cell.create_spec(2, 100, attached(vec![nic(1)], Vec::new()));
    let epoch = cell.run(2, 2);
    let refused: Answer = refused.map(|container| Change::ContainerChanged { container });
    assert_eq!(
        cell.apply(connect(2, nic(3))),
        refused,
        "the running VM's host has no uplink to the network"
    );
    cell.exited(2, 2, epoch, 0);
    cell.apply(connect(2, nic(3))).unwrap();
    assert_eq!(slots(&cell, 2), [(network_id(1), 1), (network_id(3), 0)]);
    cell.apply(start(2)).unwrap();
    let place = |n| Decision::Host { host: host_id(n), epoch: Epoch(2) };
    assert!(cell.place(2, place(2)).is_err());
    cell.apply(disconnect(2, 3)).unwrap();
    cell.place(2, place(2)).unwrap();

    // An external network determines on which hosts its containers may run, so the network cannot
    // be removed while any container is attached, even a stopped container.
    cell.exited(1, 1, Epoch(1), 0);
    assert!(matches!(cell.apply(remove_network(3)), Err(Rejection::InUse { .. })));
    cell.apply(disconnect(1, 3)).unwrap();
    cell.apply(remove_network(3)).unwrap();
}

#[test]
fn ports_on_containers_own_address_use_no_host_ports() {
    let mut cell = cell(false);
    cell.create_spec(1, 100, attached(vec![nic(1)], vec![port(80, 80)]));
    for n in [2, 3] {
        cell.create_spec(n, 100, attached(vec![nic(3)], vec![port(80, 80), port(0, 0)]));
    }
    let epoch = cell.run(1, 1);
    cell.run(2, 1);
    cell.run(3, 1);
    assert_eq!((host_ports(&cell, 2), published(&cell)), (vec![80, 80], 1));
    // Network 1 sorts first by name, so connecting it would make it the default route. That would
    // move container 2's published port 80 to the hosts, where the port is taken.
    let refused = cell.apply(connect(2, nic(1))).unwrap_err();
    assert!(matches!(refused, Rejection::PortTaken { .. }), "{refused}");
    cell.exited(1, 1, epoch, 0);
    cell.apply(connect(2, nic(1))).unwrap();
    assert_eq!((host_ports(&cell, 2), published(&cell)), (vec![80, 32_768], 2));
    assert!(cell.apply(start(1)).is_err());
    cell.apply(disconnect(2, 1)).unwrap();
    assert_eq!((host_ports(&cell, 2), published(&cell)), (vec![80, 80], 0));
    cell.apply(start(1)).unwrap();

    let at_a_host = PublishedPort { address: Ipv4Addr::new(192, 0, 2, 1), ..port(80, 80) };
    for (n, ports) in [(4, vec![at_a_host]), (5, vec![port(81, 81), port(82, 82)])] {
        let refused = cell.apply(new_container(n, attached(vec![nic(3)], ports.clone())));
        assert!(matches!(refused, Err(Rejection::Invalid { .. })), "{n}");
        cell.create_spec(n, 100, attached(Vec::new(), ports));
        assert!(matches!(cell.apply(connect(n, nic(3))), Err(Rejection::Invalid { .. })), "{n}");
    }
}

#[test]
fn explicit_uplink_demand_survives_network_disconnect() {
    let mut cell = cell(false);
    let mut own = attached(vec![nic(1)], Vec::new());
    own.demand.networks.insert("lan".to_owned());
    cell.create_spec(1, 100, own);
    cell.create_spec(2, 100, attached(vec![nic(1)], Vec::new()));
    let demanded_uplinks = |cell: &Cell| {
        [1, 2].map(|n| cell.fleet.container(vm_id(n)).unwrap().spec.demand.networks.len())
    };
    for n in [1, 2] {
        cell.apply(connect(n, nic(3))).unwrap();
    }
    assert_eq!(demanded_uplinks(&cell), [1, 1]);
    for n in [1, 2] {
        cell.apply(disconnect(n, 3)).unwrap();
    }
    assert_eq!(demanded_uplinks(&cell), [1, 0]);
}

#[test]
fn requested_mac_cannot_collide_on_external_network() {
    let mut cell = cell(false);
    let other = NewNetwork { name: "other".to_owned(), ..external_network(4, false) };
    let body = CommandBody::CreateNetwork(Box::new(other));
    cell.apply_command(command(OTHER_ENDPOINT, body)).unwrap();
    cell.apply_command(command(OTHER_ENDPOINT, new_image(&[], 100))).unwrap();
    let with = |network, mac| attached(vec![Nic { mac, ..nic(network) }], Vec::new());
    let named = [0x0a, 0, 0, 0, 0, 1];
    let create = new_container(9, with(4, named));
    cell.apply_command(command(OTHER_ENDPOINT, create)).unwrap();
    let others = [0x02, 0x42, 10, 4, 0, 2];
    let of_a_device = [0x00, 0x1b, 0x21, 0, 0, 1];
    for mac in [named, others, of_a_device, [6, 9, 9, 9, 9, 9]] {
        let refused = cell.apply(new_container(1, with(3, mac)));
        assert!(matches!(refused, Err(Rejection::Invalid { .. })), "{mac:?}: {refused:?}");
    }
    cell.create_spec(1, 100, with(3, [0x0a, 0, 0, 0, 0, 2]));
    // Any unicast MAC is allowed on an endpoint's private network, which has no external devices.
    cell.create_spec(2, 100, with(1, of_a_device));
}

#[test]
fn dhcp_address_is_held_like_allocated_address() {
    let mut cell = cell(true);
    for n in 1..=3 {
        cell.create_spec(n, 100, attached(vec![nic(3)], Vec::new()));
    }
    assert_eq!(addresses(&cell, 1), ["0.0.0.0"]);
    assert_eq!(cell.attachments(1).nics[0].mac, [6, 1, 1, 1, 1, 1]);
    assert_eq!(cell.fleet.network_users(network_id(3)).count(), 3);
    let [one, two] = [1, 2].map(|n| cell.run(n, 1));
    let leased = |n, epoch, last| {
        let address = Ipv4Addr::new(10, 3, 0, last);
        Fact::NicLeased { container: vm_id(n), epoch, network: network_id(3), address }
    };
    assert_eq!(cell.observe(1, leased(1, one, 2)), Change::Observed { changed: 1 });
    for (why, host, fact) in [
        ("again", 1, leased(1, one, 2)),
        ("of another host", 2, leased(1, one, 3)),
        ("of another run", 1, leased(1, Epoch(9), 3)),
        ("outside", 1, leased(1, one, 9)),
        ("that of one who runs", 1, leased(2, two, 2)),
    ] {
        assert_eq!(cell.observe(host, fact), Change::Nothing, "{why}");
    }
    cell.exited(1, 1, one, 0);
    assert_eq!(
        addresses(&cell, 1),
        ["10.3.0.2"],
        "the container keeps its DHCP address for the next run"
    );
    assert_eq!(cell.observe(1, leased(2, two, 2)), Change::Observed { changed: 1 });
    assert_eq!([1, 2].map(|n| addresses(&cell, n)), [["0.0.0.0"], ["10.3.0.2"]]);

    let named = Nic { address: Ipv4Addr::new(10, 3, 0, 4), fixed: true, ..nic(3) };
    let refused = cell.apply(new_container(4, attached(vec![named], Vec::new()))).unwrap_err();
    assert!(refused.to_string().contains("network net-3 assigns addresses by DHCP"), "{refused}");
}

#[test]
fn external_address_is_never_allocated_twice() {
    let mut cell = cell(false);
    let mut create = |new: NewNetwork| {
        let body = CommandBody::CreateNetwork(Box::new(new));
        cell.apply_command(command(OTHER_ENDPOINT, body))
    };
    let same = |dhcp| NewNetwork { id: network_id(4), ..external_network(3, dhcp) };
    let (subnet, network) = ("10.3.0.0/29".to_owned(), "net-3".to_owned());
    assert_eq!(create(same(false)), Err(Rejection::SubnetTaken { subnet, network }));
    create(same(true)).unwrap();
    let mut elsewhere = NewNetwork { id: network_id(5), ..external_network(3, false) };
    elsewhere.name = "elsewhere".to_owned();
    elsewhere.outer.as_mut().unwrap().uplink = "dmz".to_owned();
    let refused = create(elsewhere.clone()).unwrap_err();
    assert!(matches!(refused, Rejection::SubnetTaken { .. }), "{refused}");
    cell.apply_command(command(OTHER_ENDPOINT, remove_network(4))).unwrap();
    let body = CommandBody::CreateNetwork(Box::new(elsewhere));
    cell.apply_command(command(OTHER_ENDPOINT, body)).unwrap();

    // Addresses outside the network's range belong to external machines.
    let range = Some(Subnet { address: Ipv4Addr::new(10, 6, 0, 4), prefix: 30 });
    cell.create_network(NewNetwork { range, ..external_network(6, false) }).unwrap();
    let mut create = |n, last| {
        let nic = Nic { address: Ipv4Addr::new(10, 6, 0, last), fixed: true, ..nic(6) };
        cell.apply(new_container(n, attached(vec![nic], Vec::new())))
    };
    assert!(matches!(create(1, 2), Err(Rejection::Invalid { .. })));
    create(1, 6).unwrap();
}

#[test]
fn invalid_external_network_settings_are_rejected() {
    let mut cell = cell(false);
    let invalid_changes: [fn(&mut NewNetwork); 6] = [
        |new| new.internal = true,
        |new| new.subnet6 = Some("fd00:1::/64".parse().unwrap()),
        |new| new.subnet = None,
        |new| new.mtu = 1501,
        |new| new.outer.as_mut().unwrap().uplink = String::new(),
        |new| new.outer.as_mut().unwrap().dns = vec![Ipv4Addr::LOCALHOST.into(); 4],
    ];
    for (n, change) in invalid_changes.into_iter().enumerate() {
        let mut new = external_network(4, false);
        change(&mut new);
        let refused = cell.create_network(new);
        assert!(matches!(refused, Err(Rejection::Invalid { .. })), "{n}: {refused:?}");
    }
}
