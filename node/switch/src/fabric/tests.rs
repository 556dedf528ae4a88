//! Tests of each forwarding rule, and of isolation between networks.

use super::*;
use crate::state::NicSocketSpec;
use berth_model::network::{
    ExternalNetwork, HostPort, Neighbour, PortTarget, Protocol, Rates, Subnet, Subnet6, Trust,
    mac_of,
};
use berth_model::{ContainerId, EndpointId, HostId, Meta, Timestamp};
use proptest::prelude::*;
use smoltcp::wire::{ArpOperation, ArpPacket, ArpRepr, EthernetAddress, Ipv4Packet};

const BROADCAST: [u8; 6] = [0xff; 6];
const SUBNET: Subnet = Subnet { address: Ipv4Addr::new(10, 0, 0, 0), prefix: 24 };

pub fn network(number: u8) -> NetworkId {
    NetworkId::from_bytes([number; 32])
}

/// All test networks use the same subnet.
pub fn address(last: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 0, 0, last)
}

fn host(number: u8) -> SwitchAddress {
    SwitchAddress { address: ([192, 0, 2, number], 7950).into(), key: [number; 32] }
}

pub fn nic(on: u8, last: u8, slot: u8) -> Nic {
    Nic {
        network: network(on),
        address: address(last),
        fixed: false,
        mac: mac_of(address(last)),
        slot,
        aliases: vec![],
        links: vec![],
        priority: 0,
        found: None,
        rates: Rates::default(),
        trust: None,
    }
}

pub fn cable(nics: Vec<Nic>) -> NicSocketSpec {
    NicSocketSpec { container: ContainerId::from_bytes([0; 32]), nics, dns: vec![], ports: vec![] }
}

fn neighbour(last: u8, at: u8) -> Neighbour {
    let container = ContainerId::from_bytes([last; 32]);
    Neighbour { container, mac: mac_of(address(last)), names: vec![], at: host(at) }
}

/// Host 1: `a` has 10.0.0.2 on network 1 and 10.0.0.3 on network 2, `b` 10.0.0.4 and `c` 10.0.0.5 on network 1.
/// Others on network 1: 10.0.0.6 and 10.0.0.7 at host 2, 10.0.0.8 at host 3, which is in another cluster. Port 80
/// leads to 10.0.0.9 on network 3. Host 4 runs nothing.
fn fabric() -> Fabric {
    let mut state = NetworkState::default();
    state.cables.insert("a".into(), cable(vec![nic(1, 2, 0), nic(2, 3, 1)]));
    state.cables.insert("b".into(), cable(vec![nic(1, 4, 0)]));
    state.cables.insert("c".into(), cable(vec![nic(1, 5, 2)]));
    for (last, at) in [(2, 1), (6, 2), (7, 2), (8, 3)] {
        let key = (network(1), address(last));
        state.directory.neighbours.insert(key, neighbour(last, at));
    }
    let port = HostPort { protocol: Protocol::Tcp, port: 80, address: Ipv4Addr::UNSPECIFIED };
    let target = PortTarget {
        network: network(3),
        subnet: SUBNET,
        gateway: address(1),
        address: address(9),
        port: 80,
        mac: mac_of(address(9)),
        at: host(2),
        alone: false,
    };
    state.directory.ports.insert(port, target);
    let hosts = [1, 2, 4].map(|number| (HostId::from_bytes([number; 16]), host(number)));
    state.directory.hosts = hosts.into();
    Fabric::new(Arc::new(state), Some(host(1)))
}

fn ipv4(from: Ipv4Addr, to: Ipv4Addr) -> Vec<u8> {
    let mut bytes = vec![0; 24];
    let mut packet = Ipv4Packet::new_unchecked(bytes.as_mut_slice());
    packet.set_version(4);
    packet.set_header_len(20);
    packet.set_total_len(24);
    packet.set_src_addr(from);
    packet.set_dst_addr(to);
    bytes
}

/// Builds a frame from 10.0.0.`from` to the MAC `to`.
fn frame(from: u8, to: [u8; 6]) -> Vec<u8> {
    framed(&ipv4(address(from), address(99)), mac_of(address(from)), to)
}

fn to(last: u8) -> [u8; 6] {
    mac_of(address(last))
}

fn at(word: &str, slot: u8) -> FrameRoute {
    FrameRoute::Cable { word: word.into(), slot }
}

fn check(cable: &str, frame: Vec<u8>, expected: Result<Vec<FrameRoute>, DropReason>) {
    assert_eq!(fabric().forward_from_cable(cable, frame).map(|passage| passage.ways), expected);
}

fn ask(from: Ipv4Addr, wanted: Ipv4Addr) -> Vec<u8> {
    say(ArpOperation::Request, from, wanted)
}

/// Builds a broadcast ARP frame.
fn say(operation: ArpOperation, from: Ipv4Addr, wanted: Ipv4Addr) -> Vec<u8> {
    let question = ArpRepr::EthernetIpv4 {
        operation,
        source_hardware_addr: EthernetAddress(to(2)),
        source_protocol_addr: from,
        target_hardware_addr: EthernetAddress([0; 6]),
        target_protocol_addr: wanted,
    };
    let mut packet = vec![0; question.buffer_len()];
    question.emit(&mut ArpPacket::new_unchecked(packet.as_mut_slice()));
    let mut frame = framed(&packet, to(2), BROADCAST);
    frame[12..14].copy_from_slice(&[0x08, 0x06]);
    frame
}

/// Builds the directory entry of network `number`.
pub fn told(number: u8, outer: Option<ExternalNetwork>) -> Network {
    Network {
        id: network(number),
        name: number.to_string(),
        subnet: SUBNET,
        gateway: address(1),
        range: SUBNET,
        reserved: BTreeMap::new(),
        internal: false,
        mtu: 1400,
        planned: false,
        options: BTreeMap::new(),
        meta: Meta {
            endpoint: EndpointId::SYSTEM,
            created: 1,
            modified: 1,
            created_at: Timestamp(1),
            labels: BTreeMap::new(),
        },
        number: 6 + u32::from(number),
        trust: Trust::Open,
        subnet6: None,
        outer,
    }
}

/// A fabric in which network 1 (number 7) is the external network `lan`, and network 2 (number 8)
/// is a berth network.
fn with_lan() -> Fabric {
    let lan = ExternalNetwork { uplink: "lan".into(), dhcp: false, dns: vec![] };
    let mut state = NetworkState::clone(fabric().state());
    let networks = [told(1, Some(lan)), told(2, None)];
    state.directory.networks = networks.map(|network| (network.id, network)).into();
    Fabric::new(Arc::new(state), Some(host(1)))
}

#[test]
fn what_comes_from_the_building_reaches_nics_that_are_there_and_nobody_else() {
    let check = |uplink: &str, frame: Vec<u8>, expected: Result<Vec<FrameRoute>, DropReason>| {
        let passed = with_lan().forward_from_uplink(uplink, frame).map(|passage| passage.ways);
        assert_eq!(passed, expected);
    };
    check("lan", frame(77, to(4)), Ok(vec![at("b", 0)]));
    check("lan", frame(77, BROADCAST), Ok(vec![at("a", 0), at("b", 0), at("c", 2)]));
    check("lan", frame(77, to(3)), Err(DropReason::Receiver));
    check("lan", tagged(&frame(77, to(4)), 1), Err(DropReason::Tag));
    check("dmz", frame(77, to(4)), Err(DropReason::Receiver));
    check("lan", framed(&ipv4(address(77), address(4)), GATEWAY_MAC, to(4)), Err(DropReason::Mac));
}

#[test]
fn what_goes_to_the_building_reaches_nics_here_or_the_uplink_and_no_other_host() {
    let check = |frame: Vec<u8>, expected: Result<Vec<FrameRoute>, DropReason>| {
        assert_eq!(with_lan().forward_from_cable("a", frame).map(|passage| passage.ways), expected);
    };
    let lan = || FrameRoute::Uplink("lan".into());
    check(frame(2, to(4)), Ok(vec![at("b", 0)]));
    // A container VM on another host, and a device on the external network.
    for last in [6, 77] {
        check(frame(2, to(last)), Ok(vec![lan()]));
    }
    check(frame(2, BROADCAST), Ok(vec![at("b", 0), at("c", 2), lan()]));
    // Each member answers ARP requests itself, including this VM.
    check(ask(address(2), address(4)), Ok(vec![at("b", 0), at("c", 2), lan()]));
    let answer = say(ArpOperation::Reply, address(2), address(77));
    check(answer, Ok(vec![at("b", 0), at("c", 2), lan()]));
    check(ask(address(4), address(77)), Err(DropReason::Address));
    check(framed(&ipv4(address(4), address(77)), to(2), to(77)), Err(DropReason::Address));
    check(frame(2, GATEWAY_MAC), Err(DropReason::Receiver));
    let passed = with_lan().forward_from_host(&host(2), [1; 16], frame(6, to(4)));
    assert_eq!(passed.err(), Some(DropReason::Receiver));
}

#[test]
fn packets_of_ipv6_go_where_those_of_ipv4_go_if_the_network_has_it() {
    let mut state = NetworkState::clone(fabric().state());
    let subnet: Subnet6 = "fd00:1::/64".parse().unwrap();
    state.directory.networks =
        [(network(1), Network { subnet6: Some(subnet), ..told(1, None) })].into();
    let fabric = Fabric::new(Arc::new(state), Some(host(1)));
    let packet = |from: u8, next: u8| {
        let mut packet = vec![0x60, 0, 0, 0, 0, 20, next, 64];
        packet.extend([from, 9].map(|last| subnet.of(address(last)).octets()).concat());
        packet.extend([0; 20]);
        packet
    };
    let sent = |from: u8, receiver| {
        let passed = fabric.forward_from_cable("a", framed(&packet(from, 6), to(2), receiver));
        passed.map(|passage| passage.ways)
    };
    assert_eq!(sent(2, to(4)), Ok(vec![at("b", 0)]));
    assert_eq!(sent(2, to(7)), Ok(vec![FrameRoute::Host(host(2))]));
    assert_eq!(sent(2, GATEWAY_MAC), Ok(vec![FrameRoute::Gateway]));
    assert_eq!(sent(4, to(5)), Err(DropReason::Address));
    assert_eq!(sent(2, [0x33, 0x33, 0, 0, 0, 1]), Err(DropReason::Receiver));
    assert_eq!(fabric.sender(network(1), &packet(7, 17)), Ok(address(7)));
    let heard = |from: u8, sender: [u8; 6]| {
        let passed =
            fabric.forward_from_host(&host(2), [1; 16], framed(&packet(from, 6), sender, to(4)));
        passed.map(|passage| passage.ways)
    };
    assert_eq!(heard(6, to(6)), Ok(vec![at("b", 0)]));
    assert_eq!(heard(7, to(6)), Err(DropReason::Address));
    assert_eq!(heard(99, GATEWAY_MAC), Ok(vec![at("b", 0)]));
}

#[test]
fn notes_of_gateways_are_heard_where_the_network_has_somebody() {
    let mut note = framed(&[7; 9], GATEWAY_MAC, GATEWAY_MAC);
    note[12..14].copy_from_slice(&[0x88, 0xb5]);
    let fabric = fabric();
    assert_eq!(fabric.note(0x88b5, [1; 16], &note), Some((network(1), &[7; 9][..])));
    assert_eq!(fabric.note(0x88b5, [9; 16], &note), None);
    note[6..12].copy_from_slice(&to(6));
    assert_eq!(fabric.note(0x88b5, [1; 16], &note), None, "only gateways write them");
    assert_eq!(fabric.forward_from_host(&host(2), [1; 16], note).err(), Some(DropReason::Receiver));
}

#[test]
fn a_machine_is_found_by_its_first_network_and_the_nic_that_speaks() {
    let fabric = with_lan();
    for (number, slot, last, expected) in
        [(7, 0, 2, Some("a")), (7, 1, 3, Some("a")), (8, 1, 3, None), (7, 2, 5, Some("c"))]
    {
        assert_eq!(fabric.machine(number, slot, to(last)), expected, "{number} {slot} {last}");
    }
    let mut state = NetworkState::clone(fabric.state());
    state.cables.insert("d".into(), cable(vec![nic(1, 8, 0), nic(2, 5, 2)]));
    let fabric = Fabric::new(Arc::new(state), Some(host(1)));
    assert_eq!(fabric.machine(7, 2, to(5)), None, "nobody can tell which of two it is");
    assert_eq!([frame(2, to(4)), tagged(&frame(3, to(4)), 1)].map(|frame| slot(&frame)), [0, 1]);
}

#[test]
fn unicast_reaches_a_cable_a_host_or_the_gateway() {
    check("a", frame(2, to(4)), Ok(vec![at("b", 0)]));
    check("a", frame(2, to(5)), Ok(vec![at("c", 2)]));
    check("a", frame(2, to(7)), Ok(vec![FrameRoute::Host(host(2))]));
    check("a", frame(2, GATEWAY_MAC), Ok(vec![FrameRoute::Gateway]));
    check("a", tagged(&frame(3, GATEWAY_MAC), 1), Ok(vec![FrameRoute::Gateway]));
}

#[test]
fn a_broadcast_reaches_each_other_nic_and_each_host_once() {
    let hosts = [FrameRoute::Host(host(2)), FrameRoute::Host(host(3))];
    let all = [vec![at("b", 0), at("c", 2)], hosts.to_vec()].concat();
    check("a", frame(2, BROADCAST), Ok(all));
    check("a", tagged(&frame(3, BROADCAST), 1), Err(DropReason::Receiver));
}

#[test]
fn who_is_not_there_gets_nothing() {
    check("a", frame(2, to(77)), Err(DropReason::Receiver));
    check("a", frame(2, to(2)), Err(DropReason::Receiver));
    check("a", tagged(&frame(3, to(4)), 1), Err(DropReason::Receiver));
}

#[test]
fn senders_have_their_own_tag_mac_and_address() {
    check("z", frame(2, to(4)), Err(DropReason::Unplugged));
    check("a", tagged(&frame(2, to(4)), 3), Err(DropReason::Tag));
    check("c", frame(5, to(4)), Err(DropReason::Tag));
    check("a", frame(4, to(5)), Err(DropReason::Mac));
    let lie = framed(&ipv4(address(4), address(5)), to(2), to(5));
    check("a", lie, Err(DropReason::Address));
    check("a", vec![0; 13], Err(DropReason::Malformed));
}

#[test]
fn neither_ipv4_nor_arp_goes_nowhere() {
    for receiver in [to(4), BROADCAST] {
        let mut other = frame(2, receiver);
        other[12..14].copy_from_slice(&[0x86, 0xdd]);
        check("a", other, Err(DropReason::Receiver));
    }
}

#[test]
fn arp_is_answered_here() {
    let answered = fabric().forward_from_cable("a", ask(address(2), address(8))).unwrap();
    assert!(!answered.is_for_all());
    let [FrameRoute::Back(answer)] = answered.ways.as_slice() else { panic!("{answered:?}") };
    let packet = ArpPacket::new_checked(&answer[14..]).unwrap();
    assert_eq!(packet.operation(), ArpOperation::Reply);
    assert_eq!(packet.source_hardware_addr(), to(8));
    check("a", ask(address(2), address(77)), Err(DropReason::Receiver));
    check("a", ask(address(2), address(2)), Err(DropReason::Receiver));
    check("a", ask(address(4), address(8)), Err(DropReason::Address));
    check("a", ask(Ipv4Addr::UNSPECIFIED, address(2)), Err(DropReason::Address));
}

#[test]
fn hosts_speak_only_for_who_is_there() {
    let check = |from, on: u8, frame, expected| {
        let passed = fabric().forward_from_host(&host(from), [on; 16], frame);
        assert_eq!(passed.map(|passage| passage.ways), expected);
    };
    check(2, 1, frame(6, to(4)), Ok(vec![at("b", 0)]));
    check(2, 1, frame(6, BROADCAST), Ok(vec![at("a", 0), at("b", 0), at("c", 2)]));
    check(2, 1, frame(6, GATEWAY_MAC), Ok(vec![FrameRoute::Gateway]));
    check(2, 3, frame(9, GATEWAY_MAC), Ok(vec![FrameRoute::Gateway]));
    check(3, 1, framed(&ipv4(address(200), address(4)), GATEWAY_MAC, to(4)), Ok(vec![at("b", 0)]));
    check(3, 1, frame(6, to(4)), Err(DropReason::Mac));
    check(2, 1, frame(4, to(5)), Err(DropReason::Mac));
    check(2, 1, framed(&ipv4(address(7), address(4)), to(6), to(4)), Err(DropReason::Address));
    check(2, 1, frame(6, to(8)), Err(DropReason::Receiver));
    check(2, 9, frame(6, to(4)), Err(DropReason::Receiver));
}

#[test]
fn ways_lead_to_cables_then_neighbours_then_targets_of_ports() {
    let fabric = fabric();
    assert_eq!(fabric.way_to(network(1), address(2)), Some((at("a", 0), to(2))));
    assert_eq!(fabric.way_to(network(1), address(8)), Some((FrameRoute::Host(host(3)), to(8))));
    assert_eq!(fabric.way_to(network(3), address(9)), Some((FrameRoute::Host(host(2)), to(9))));
    assert_eq!(fabric.way_to(network(2), address(4)), None);
}

/// A cluster host that shares no network with this host is still a peer, because it may serve a
/// published port of a local VM.
#[test]
fn a_host_speaks_with_all_of_its_cluster_and_with_neighbours_elsewhere() {
    assert_eq!(fabric().hosts(), BTreeSet::from([2, 3, 4].map(host)));
    let port = framed(&ipv4(address(200), address(4)), GATEWAY_MAC, to(4));
    let passed = fabric().forward_from_host(&host(4), [1; 16], port);
    assert_eq!(passed.map(|passage| passage.ways), Ok(vec![at("b", 0)]));
}

/// Random NIC sockets, each with NICs on a subset of four networks. Addresses are unique.
fn cables() -> impl Strategy<Value = Vec<Vec<u8>>> {
    let networks = proptest::sample::subsequence(vec![1_u8, 2, 3, 4], 0..=4);
    proptest::collection::vec(networks, 1..8)
}

/// Occasionally a spoofed address.
fn lie() -> impl Strategy<Value = Option<u8>> {
    proptest::option::weighted(0.2, 1_u8..9)
}

proptest! {
    #[test]
    fn no_frame_leaks(
        cables in cables(),
        sender in 1_u8..9,
        claimed in lie(),
        source in lie(),
        receiver in prop_oneof![(1_u8..9).prop_map(to), Just(BROADCAST), Just(GATEWAY_MAC)],
        slot in 0_u8..5,
    ) {
        let mut state = NetworkState::default();
        for (number, networks) in (1_u8..).zip(&cables) {
            let nics = (0_u8..).zip(networks).map(|(slot, on)| nic(*on, number, slot)).collect();
            state.cables.insert(number.to_string(), cable(nics));
        }
        let word = sender.to_string();
        let (claimed, source) = (claimed.unwrap_or(sender), source.unwrap_or(sender));
        let fabric = Fabric::new(Arc::new(state), None);
        let sent = framed(&ipv4(address(source), address(99)), to(claimed), receiver);
        let Ok(passage) = fabric.forward_from_cable(&word, tagged(&sent, slot)) else { return Ok(()) };
        prop_assert_eq!((claimed, source), (sender, sender));
        prop_assert_eq!(&passage.frame, &sent);
        let cables = &fabric.state().cables;
        let mine = cables[&word].nics.iter().find(|nic| nic.slot == slot).unwrap();
        prop_assert_eq!(mine.network, passage.network);
        let ways: BTreeSet<&FrameRoute> = passage.ways.iter().collect();
        prop_assert_eq!(ways.len(), passage.ways.len(), "never twice");
        for way in ways {
            let FrameRoute::Cable { word: other, slot } = way else {
                prop_assert_eq!((way, receiver), (&FrameRoute::Gateway, GATEWAY_MAC));
                continue;
            };
            prop_assert_ne!(other, &word);
            let theirs = cables[other].nics.iter().find(|nic| nic.slot == *slot).unwrap();
            prop_assert_eq!(theirs.network, passage.network);
            prop_assert!(receiver == BROADCAST || receiver == theirs.mac);
        }
    }

    #[test]
    fn any_bytes_pass_or_are_lost(bytes: Vec<u8>, head in 0_usize..40) {
        let fabric = fabric();
        let own = [&frame(2, to(4))[..head.min(38)], &bytes].concat();
        for frame in [bytes, own] {
            let _passed = fabric.forward_from_cable("a", frame.clone());
            let _passed = with_lan().forward_from_uplink("lan", frame.clone());
            let _passed = fabric.forward_from_host(&host(2), [1; 16], frame);
        }
    }
}
