//! Tests of networks in the fleet: subnets, addresses, published ports and events.

use super::super::Fleet;
use super::super::testing::*;
use crate::assignment::assignment_for;
use berth_model::change::Change;
use berth_model::command::{CommandBody, Decision, NewContainer, NewNetwork};
use berth_model::network::DEFAULT_NETWORK;
use berth_model::rejection::NameKind;
use berth_model::{
    ContainerId, ContainerSpec, DockerAction, DockerEventSubject, Epoch, FeatureLevel, HostPort,
    NetworkId, Nic, PublishedPort, Rejection, RestartPolicy, Subnet, Timestamp, Want,
};
use std::net::Ipv4Addr;

pub(super) fn start(n: u8) -> CommandBody {
    CommandBody::StartContainer { id: vm_id(n) }
}

pub(super) fn connect(n: u8, nic: Nic) -> CommandBody {
    CommandBody::ConnectContainer { id: vm_id(n), nic: Box::new(nic) }
}

pub(super) fn disconnect(n: u8, network: u8) -> CommandBody {
    CommandBody::DisconnectContainer { id: vm_id(n), network: network_id(network) }
}

pub(super) fn remove_network(n: u8) -> CommandBody {
    CommandBody::RemoveNetwork { id: network_id(n) }
}

pub(super) fn at(network: u8, address: &str) -> Nic {
    Nic { address: address.parse().unwrap(), fixed: true, ..nic(network) }
}

pub(super) fn addresses(cell: &Cell, n: u8) -> Vec<String> {
    cell.attachments(n).nics.iter().map(|nic| nic.address.to_string()).collect()
}

pub(super) fn host_ports(cell: &Cell, n: u8) -> Vec<u16> {
    cell.attachments(n).ports.iter().map(|port| port.taken).collect()
}

fn subnet(cell: &Cell, id: NetworkId) -> String {
    cell.fleet.network(id).unwrap().subnet.to_string()
}

fn auto_subnet_network(n: u8, name: &str) -> NewNetwork {
    NewNetwork { name: name.to_owned(), subnet: None, ..new_network(n) }
}

/// Returns the network name and action of each Docker network event after log index `after`.
fn network_events(cell: &Cell, after: u64) -> Vec<(String, DockerAction)> {
    let all = cell.fleet.all_docker_events_after(after).unwrap().map(|record| &record.told);
    let networks = all.filter_map(|event| match &event.subject {
        DockerEventSubject::Network { name, .. } => Some((name.clone(), event.deed.clone())),
        DockerEventSubject::Container { .. }
        | DockerEventSubject::Image { .. }
        | DockerEventSubject::Service { .. }
        | DockerEventSubject::Secret { .. }
        | DockerEventSubject::Volume { .. } => None,
    });
    networks.collect()
}

#[test]
fn subnets_follow_docker_pools_and_never_overlap_within_endpoint() {
    let mut cell = Cell::with_networks(1);
    cell.create_network(auto_subnet_network(3, "a")).unwrap();
    cell.create_network(auto_subnet_network(4, DEFAULT_NETWORK)).unwrap();
    cell.create_network(auto_subnet_network(5, "b")).unwrap();
    let subnets = [3, 4, 5].map(|n| subnet(&cell, network_id(n)));
    assert_eq!(subnets, ["172.18.0.0/16", "172.17.0.0/16", "172.19.0.0/16"]);
    cell.apply(remove_network(3)).unwrap();
    cell.create_network(auto_subnet_network(6, "c")).unwrap();
    assert_eq!(subnet(&cell, network_id(6)), "172.18.0.0/16");
    // Twelve more networks exhaust the first address pool, and allocation continues in the next
    // pool.
    for n in 7..=19 {
        cell.create_network(auto_subnet_network(n, &format!("n{n}"))).unwrap();
    }
    assert_eq!(subnet(&cell, network_id(18)), "172.31.0.0/16");
    assert_eq!(subnet(&cell, network_id(19)), "192.168.0.0/20");

    let wide = Subnet { address: Ipv4Addr::new(10, 0, 0, 0), prefix: 12 };
    let refused = cell.create_network(NewNetwork { subnet: Some(wide), ..new_network(20) });
    let (subnet, network) = (wide.to_string(), "net-1".to_owned());
    assert_eq!(refused, Err(Rejection::SubnetTaken { subnet, network }));
    // Subnets and names of networks do not conflict across endpoints.
    let new = NewNetwork { id: network_id(20), ..new_network(1) };
    let body = CommandBody::CreateNetwork(Box::new(new));
    cell.apply_command(command(OTHER_ENDPOINT, body)).unwrap();
    assert_eq!(
        cell.apply(remove_network(20)),
        Err(Rejection::NoSuchNetwork(network_id(20).to_string()))
    );
}

#[test]
fn invalid_network_definitions_are_refused() {
    let mut cell = Cell::with_networks(1);
    let name = "net-1".to_owned();
    let named = cell.create_network(NewNetwork { name: name.clone(), ..new_network(3) });
    let kind = NameKind::Network;
    assert_eq!(named, Err(Rejection::NameTaken { kind, name, holder: None }));
    let outside = Ipv4Addr::new(10, 4, 0, 1);
    let invalid_changes: [fn(&mut NewNetwork, Ipv4Addr); 12] = [
        |new, _| new.name = "a/b".to_owned(),
        |new, _| new.id = network_id(1),
        |new, _| new.mtu = 1401,
        |new, _| new.mtu = 575,
        |new, _| (new.mtu, new.subnet6) = (1279, Some("fd00:1::/64".parse().unwrap())),
        |new, outside| new.gateway = Some(outside),
        |new, _| new.gateway = new.subnet.map(|subnet| subnet.address),
        |new, outside| new.range = Some(Subnet { address: outside, prefix: 30 }),
        |new, outside| new.reserved = [("router".to_owned(), outside)].into(),
        |new, _| {
            let many = (0..257).map(|n| (n.to_string(), Ipv4Addr::new(10, 3, 0, 2)));
            new.reserved = many.collect();
        },
        |new, outside| new.subnet = Some(Subnet { address: outside, prefix: 24 }),
        |new, _| new.labels = [("note".to_owned(), "x".repeat(16 << 10))].into(),
    ];
    for (n, change) in invalid_changes.into_iter().enumerate() {
        let mut new = new_network(3);
        change(&mut new, outside);
        let refused = cell.create_network(new);
        assert!(matches!(refused, Err(Rejection::Invalid { .. })), "{n}: {refused:?}");
    }
}

#[test]
fn special_purpose_subnets_are_refused() {
    let mut cell = Cell::with_networks(1);
    let ipv4 = ["0.1.0.0/16", "127.5.0.0/24", "224.1.0.0/16", "240.0.0.0/8", "255.255.255.0/24"];
    let ipv4 =
        ipv4.map(|text| NewNetwork { subnet: Some(text.parse().unwrap()), ..new_network(3) });
    let ipv6 = ["::ffff:0:0/96", "64:ff9b::/96", "fe80::/64", "ff02::/64"];
    let ipv6 =
        ipv6.map(|text| NewNetwork { subnet6: Some(text.parse().unwrap()), ..new_network(3) });
    for new in ipv4.into_iter().chain(ipv6) {
        let refused = cell.create_network(new).unwrap_err().to_string();
        assert!(refused.contains("must be outside "), "{refused}");
    }
    let subnet = Some("223.255.255.0/24".parse().unwrap());
    let subnet6 = Some("2001:db8::/64".parse().unwrap());
    cell.create_network(NewNetwork { subnet, subnet6, ..new_network(3) }).unwrap();
}

#[test]
fn allocated_address_is_held_until_removal_and_then_reused() {
    let mut cell = Cell::with_networks(1);
    for n in 1..=5 {
        cell.create_spec(n, 100, attached(vec![nic(1)], Vec::new()));
    }
    assert_eq!(addresses(&cell, 1), ["10.1.0.2"]);
    assert_eq!(cell.attachments(1).nics[0].mac, [0x02, 0x42, 10, 1, 0, 2]);
    let full = cell.apply(new_container(6, attached(vec![nic(1)], Vec::new())));
    let (network, range) = ("net-1".to_owned(), "10.1.0.0/29".to_owned());
    assert_eq!(full, Err(Rejection::NetworkFull { network, range }));
    let epoch = cell.run(3, 1);
    cell.exited(3, 1, epoch, 0);
    assert_eq!(
        cell.fleet.network_users(network_id(1)).count(),
        5,
        "a stopped container keeps its address"
    );
    cell.apply(CommandBody::RemoveContainer { id: vm_id(3), force: false }).unwrap();
    cell.create_spec(6, 100, attached(vec![nic(1)], Vec::new()));
    assert_eq!(
        addresses(&cell, 6),
        ["10.1.0.4"],
        "the address is reused before the old container's files are deleted"
    );
    cell.discarded(3, 1);
    cell.apply(disconnect(2, 1)).unwrap();
    cell.create_spec(7, 100, attached(vec![nic(1)], Vec::new()));
    assert_eq!(addresses(&cell, 7), ["10.1.0.3"]);
}

#[test]
fn static_address_must_be_usable_host_address_in_subnet() {
    let mut cell = Cell::with_networks(1);
    let reserved = [("router".to_owned(), Ipv4Addr::new(10, 3, 0, 2))].into();
    cell.create_network(NewNetwork { reserved, ..new_network(3) }).unwrap();
    cell.create_spec(1, 100, attached(vec![at(3, "10.3.0.4")], Vec::new()));
    cell.create_spec(2, 100, attached(vec![nic(3)], Vec::new()));
    assert_eq!(addresses(&cell, 2), ["10.3.0.3"]);
    cell.create_spec(3, 100, attached(vec![nic(3)], Vec::new()));
    assert_eq!(addresses(&cell, 3), ["10.3.0.5"]);

    let mut create = |nic: Nic| cell.apply(new_container(4, attached(vec![nic], Vec::new())));
    for address in ["10.3.0.0", "10.3.0.1", "10.3.0.2", "10.3.0.7", "10.4.0.2"] {
        assert!(matches!(create(at(3, address)), Err(Rejection::Invalid { .. })), "{address}");
    }
    let multicast = Nic { mac: [1, 0, 0, 0, 0, 1], ..nic(3) };
    assert!(matches!(create(multicast), Err(Rejection::Invalid { .. })));
    assert_eq!(create(nic(9)), Err(Rejection::NoSuchNetwork(network_id(9).to_string())));
    let twice = new_container(4, attached(vec![nic(1), nic(1)], Vec::new()));
    assert!(matches!(cell.apply(twice), Err(Rejection::Invalid { .. })));
}

#[test]
fn container_with_its_networks_must_fit_in_roll_call_report() {
    let mut cell = Cell::with_networks(1);
    let nic_with_alias = |length| Nic { aliases: vec!["x".repeat(length)], ..nic(1) };
    let refused = cell.apply(new_container(1, attached(vec![nic_with_alias(4 << 10)], Vec::new())));
    assert!(refused.unwrap_err().to_string().contains("size of aliases and links"));
    let spec_with_environment = |length| ContainerSpec {
        environment: vec!["x".repeat(length)],
        ..attached(vec![nic_with_alias(4000)], Vec::new())
    };
    let refused = cell.apply(new_container(1, spec_with_environment(895 << 10))).unwrap_err();
    assert!(refused.to_string().contains("at most 917504 bytes in total"), "{refused}");
    cell.create_spec(1, 100, spec_with_environment(885 << 10));
    cell.apply(connect(1, nic(2))).unwrap();
    let labels = [("note".to_owned(), "x".repeat(15 << 10))].into();
    cell.create_network(NewNetwork { labels, ..new_network(3) }).unwrap();
    let refused = cell.apply(connect(1, nic(3))).unwrap_err();
    assert!(refused.to_string().contains("at most 917504 bytes in total"), "{refused}");
    assert_eq!(cell.attachments(1).nics.len(), 2);
}

#[test]
fn running_container_connects_to_and_disconnects_from_networks() {
    let mut cell = Cell::with_networks(1);
    cell.create_spec(1, 100, attached(vec![nic(1)], Vec::new()));
    let since = cell.index;
    let epoch = cell.run(1, 1);
    let event = |name: &str, event: DockerAction| (name.to_owned(), event);
    assert_eq!(network_events(&cell, since), [event("net-1", DockerAction::Connected)]);
    let since = cell.index;
    cell.apply(connect(1, nic(2))).unwrap();
    assert_eq!(
        cell.fleet.hosts_changed_since(since).count(),
        1,
        "the VM's host gets a new assignment"
    );
    assert_eq!(network_events(&cell, since), [event("net-2", DockerAction::Connected)]);
    let Want::Run(run) = &assignment_for(&cell.fleet, host_id(1)).vms[&vm_id(1)].want else {
        panic!("expected a run order");
    };
    let nics = &run.spec.network.attachments().unwrap().nics;
    let found = |nic: &Nic| (nic.slot, nic.found.as_ref().unwrap().name.clone());
    let assigned_nics: Vec<_> = nics.iter().map(found).collect();
    assert_eq!(assigned_nics, [(0, "net-1".to_owned()), (1, "net-2".to_owned())]);

    let again = cell.apply(connect(1, nic(2))).unwrap_err();
    assert!(
        again.to_string().contains("container vm-1, which is already connected to it"),
        "{again}"
    );
    assert!(matches!(cell.apply(remove_network(1)), Err(Rejection::InUse { .. })));
    cell.apply(disconnect(1, 1)).unwrap();
    assert!(matches!(cell.apply(disconnect(1, 1)), Err(Rejection::Invalid { .. })));
    cell.apply(connect(1, nic(1))).unwrap();
    assert_eq!(cell.attachments(1).nics[1].slot, 0, "the lowest free slot is used");
    let since = cell.index;
    cell.exited(1, 1, epoch, 0);
    let left = ["net-1", "net-2"].map(|name| event(name, DockerAction::Disconnected));
    assert_eq!(network_events(&cell, since), left);

    // A stopped container VM does not block the removal of a network.
    cell.apply(remove_network(1)).unwrap();
    let gone = Err(Rejection::NoSuchNetwork(network_id(1).to_string()));
    assert_eq!(cell.apply(start(1)), gone);
    cell.apply(disconnect(1, 1)).unwrap();
    cell.run(1, 1);
    // A container VM with outbound-only networking cannot be connected to a network.
    cell.create(2, 100, demand());
    assert!(matches!(cell.apply(connect(2, nic(2))), Err(Rejection::Invalid { .. })));
}

#[test]
fn published_port_goes_to_first_container_that_starts() {
    let mut cell = Cell::with_networks(1);
    for (n, ports) in [(1, vec![port(80, 80)]), (2, vec![port(80, 80)]), (3, vec![port(80, 82); 2])]
    {
        cell.create_spec(n, 100, attached(vec![nic(1)], ports));
    }
    let epoch = cell.run(1, 1);
    let refused = cell.apply(start(2));
    let (port, holder) = ("0.0.0.0:80".to_owned(), "container vm-1".to_owned());
    assert_eq!(refused, Err(Rejection::PortTaken { port, holder }));
    cell.run(3, 1);
    assert_eq!(host_ports(&cell, 3), [81, 82]);
    // The container keeps its port during a client-requested restart.
    cell.apply(CommandBody::RestartContainer { id: vm_id(1), order: None }).unwrap();
    cell.exited(1, 1, epoch, 0);
    assert_eq!(cell.state_name(1), "waiting");
    assert!(cell.apply(start(2)).is_err());
    cell.apply(CommandBody::StopContainer { id: vm_id(1), order: None }).unwrap();
    cell.apply(start(2)).unwrap();
    assert_eq!(host_ports(&cell, 2), [80]);
}

#[test]
fn published_ports_per_container_are_capped() {
    let mut cell = Cell::with_networks(1);
    let with = |count| attached(vec![nic(1)], vec![port(0, 0); count]);
    cell.apply(new_container(1, with(256))).unwrap();
    let refused = cell.apply(new_container(2, with(257)));
    assert!(matches!(refused, Err(Rejection::Invalid { .. })), "{refused:?}");
}

#[test]
fn port_on_specific_address_conflicts_with_wildcard_but_not_other_addresses() {
    let mut cell = Cell::with_networks(2);
    let own = |last| PublishedPort { address: Ipv4Addr::new(192, 0, 2, last), ..port(80, 80) };
    for (n, port) in [(1, own(1)), (2, own(2)), (3, port(80, 80)), (4, port(0, 0))] {
        cell.create_spec(n, 100, attached(vec![nic(1)], vec![port]));
    }
    cell.run(1, 1);
    cell.run(2, 1);
    assert!(matches!(cell.apply(start(3)), Err(Rejection::PortTaken { .. })));
    cell.run(4, 1);
    assert_eq!(host_ports(&cell, 4), [32_768]);
}

#[test]
fn policy_restart_waits_until_published_port_is_free() {
    let mut cell = Cell::with_networks(1);
    let own = attached(vec![nic(1)], vec![port(80, 80)]);
    cell.create_spec(1, 100, ContainerSpec { restart: RestartPolicy::Always, ..own.clone() });
    cell.create_spec(2, 100, own);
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
    assert_eq!((cell.state_name(1), host_ports(&cell, 1)), ("waiting", vec![80]));
}

#[test]
fn neighbour_entry_tracks_container_names_and_switch() {
    let mut cell = Cell::with_networks(2);
    let aliases = vec!["Web".to_owned(), "vm-1".to_owned()];
    cell.create_spec(1, 100, attached(vec![Nic { aliases, ..nic(1) }], vec![port(80, 80)]));
    cell.run(1, 2);
    let neighbour = |cell: &Cell| {
        let all = cell.fleet.network_locations().neighbours;
        let one = all.values().next().expect("the running container has a neighbour entry");
        (one.names.join(" "), one.at)
    };
    let id = vm_id(1).short();
    assert_eq!(neighbour(&cell), (format!("vm-1 web {id}"), switch(2)));
    cell.apply(CommandBody::RenameContainer { id: vm_id(1), name: "New".to_owned() }).unwrap();
    assert_eq!(neighbour(&cell), (format!("new web vm-1 {id}"), switch(2)));
    // The host registers a recreated switch, which has a different key.
    cell.host(2, switched(7, facts(2, "main", &[100])));
    assert_eq!(neighbour(&cell).1, switch(7));
    let published = cell.fleet.network_locations().published;
    let key =
        HostPort { protocol: port(80, 80).protocol, port: 80, address: Ipv4Addr::UNSPECIFIED };
    let (cluster, target) = published.get(&key).unwrap().at.clone().unwrap();
    assert_eq!(
        (cluster, target.address, target.at),
        (CLUSTER, Ipv4Addr::new(10, 1, 0, 2), switch(7))
    );
}

#[test]
fn network_support_requires_feature_level_and_switch_on_every_host() {
    let mut cell = Cell::new();
    assert!(!cell.fleet.knows_networks());
    let refused = cell.create_network(new_network(1));
    assert!(matches!(refused, Err(Rejection::LevelTooLow { .. })), "{refused:?}");
    cell.raise_level(FeatureLevel::NETWORKS);
    assert!(cell.fleet.knows_networks(), "a cell without hosts supports networks");
    cell.host(1, switched(1, facts(1, "main", &[100])));
    assert!(cell.fleet.knows_networks());
    cell.host(2, facts(2, "main", &[100]));
    assert!(!cell.fleet.knows_networks());
    cell.apply(CommandBody::HostSilent { host: host_id(2) }).unwrap();
    assert!(!cell.fleet.knows_networks(), "an unresponsive host without a switch may reconnect");
    cell.apply_as_system(CommandBody::RemoveHost { host: host_id(2) }).unwrap();
    assert!(cell.fleet.knows_networks());
}

#[test]
fn host_without_switch_does_not_disable_existing_networks() {
    let mut cell = Cell::with_networks(1);
    cell.host(2, facts(2, "main", &[100]));
    assert!(cell.fleet.knows_networks());
    cell.create_spec(1, 100, attached(vec![nic(1)], Vec::new()));
    cell.apply(start(1)).unwrap();
    let place = |n| Decision::Host { host: host_id(n), epoch: Epoch(1) };
    assert!(cell.place(1, place(2)).is_err(), "a host without a switch cannot run a networked VM");
    cell.place(1, place(1)).unwrap();
}

#[test]
fn endpoint_removal_deletes_default_network_and_is_blocked_by_other_networks() {
    let mut cell = Cell::with_networks(1);
    for new in [auto_subnet_network(3, DEFAULT_NETWORK), auto_subnet_network(4, "a")] {
        let body = CommandBody::CreateNetwork(Box::new(new));
        cell.apply_command(command(OTHER_ENDPOINT, body)).unwrap();
    }
    let remove = || CommandBody::RemoveEndpoint { id: OTHER_ENDPOINT };
    assert!(matches!(cell.apply_as_system(remove()), Err(Rejection::InUse { .. })));
    cell.apply_as_system(remove_network(4)).unwrap();
    cell.apply_as_system(remove()).unwrap();
    assert!(cell.fleet.network(network_id(3)).is_none());
}

#[test]
fn snapshot_preserves_networks_and_attachments() {
    let mut cell = Cell::with_networks(1);
    cell.create_spec(1, 100, attached(vec![nic(1), nic(2)], vec![port(80, 80)]));
    cell.run(1, 1);
    let mut decoded = Fleet::decode(&cell.fleet.encode()).unwrap();
    decoded.check_invariants().unwrap();
    assert_eq!(decoded.state_hash(), cell.fleet.state_hash());
    assert_eq!(decoded.network(network_id(1)), cell.fleet.network(network_id(1)));
    // The fleet decoded from a snapshot must allocate the same next IP address as the original,
    // although snapshots do not store where the last address search ended.
    let body = new_container(2, attached(vec![nic(1)], Vec::new()));
    let (index, time) = (cell.index + 1, Timestamp(cell.time + 1));
    decoded.apply(index, time, command(ENDPOINT, body.clone())).unwrap();
    cell.apply(body).unwrap();
    assert_eq!(decoded.state_hash(), cell.fleet.state_hash());
}

/// Address allocation must not scan the earlier allocations, or this test would take minutes.
#[test]
fn network_scales_to_twenty_thousand_containers() {
    let mut cell = Cell::with_networks(1);
    cell.create_network(auto_subnet_network(3, "large")).unwrap();
    let mut fleet = cell.fleet.clone();
    let mut apply = |n: u32, body: CommandBody| {
        let (index, time) = (cell.index + u64::from(n), Timestamp(cell.time + u64::from(n)));
        fleet.apply(index, time, command(ENDPOINT, body)).unwrap()
    };
    let id = |n: u32| {
        let mut bytes = [9; 32];
        bytes[..4].copy_from_slice(&n.to_be_bytes());
        ContainerId::from_bytes(bytes)
    };
    let create = |n: u32| {
        CommandBody::CreateContainer(Box::new(NewContainer {
            id: id(n),
            name: format!("many-{n}"),
            spec: attached(vec![nic(3)], Vec::new()),
            labels: Default::default(),
            reservation: None,
        }))
    };
    for n in 1..=20_000 {
        assert_eq!(apply(n, create(n)), Change::ContainerCreated { container: id(n) });
    }
    apply(20_001, CommandBody::RemoveContainer { id: id(300), force: false });
    apply(20_002, create(20_002));
    let address = |n: u32| {
        let vm = fleet.container(id(n)).unwrap();
        vm.spec.network.attachments().unwrap().nics[0].address
    };
    assert_eq!(address(20_000), Ipv4Addr::new(172, 18, 78, 33));
    assert_eq!(address(20_002), Ipv4Addr::new(172, 18, 1, 45));
}
