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

pub fn host(number: u8) -> SwitchAddress {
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

pub fn nic_socket(nics: Vec<Nic>) -> NicSocketSpec {
    NicSocketSpec { container: ContainerId::from_bytes([0; 32]), nics, dns: vec![], ports: vec![] }
}

fn neighbour(last: u8, at: u8) -> Neighbour {
    let container = ContainerId::from_bytes([last; 32]);
    Neighbour { container, mac: mac_of(address(last)), names: vec![], at: host(at) }
}

/// Host 1: `a` has 10.0.0.2 on network 1 and 10.0.0.3 on network 2, `b` 10.0.0.4 and `c` 10.0.0.5 on network 1.
/// Others on network 1: 10.0.0.6 and 10.0.0.7 at host 2, 10.0.0.8 at host 3, which is in another cluster. Port 80
/// leads to 10.0.0.9 on network 3. Host 4 runs nothing.
pub fn fabric() -> Fabric {
    let mut state = NetworkState::default();
    state.cables.insert("a".into(), nic_socket(vec![nic(1, 2, 0), nic(2, 3, 1)]));
    state.cables.insert("b".into(), nic_socket(vec![nic(1, 4, 0)]));
    state.cables.insert("c".into(), nic_socket(vec![nic(1, 5, 2)]));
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
pub fn frame(from: u8, to: [u8; 6]) -> Vec<u8> {
    framed(&ipv4(address(from), address(99)), mac_of(address(from)), to)
}

fn to(last: u8) -> [u8; 6] {
    mac_of(address(last))
}

fn at(socket_id: &str, slot: u8) -> FrameRoute {
    FrameRoute::NicSocket { socket_id: socket_id.into(), slot }
}

fn check(socket_id: &str, frame: Vec<u8>, expected: Result<Vec<FrameRoute>, DropReason>) {
    assert_eq!(
        fabric().forward_from_vm(socket_id, frame).map(|accepted| accepted.routes),
        expected
    );
}

pub fn arp_request(from: Ipv4Addr, wanted: Ipv4Addr) -> Vec<u8> {
    arp_frame(ArpOperation::Request, from, wanted)
}

/// Builds a broadcast ARP frame.
fn arp_frame(operation: ArpOperation, from: Ipv4Addr, wanted: Ipv4Addr) -> Vec<u8> {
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
pub fn directory_network(number: u8, external: Option<ExternalNetwork>) -> Network {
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
        outer: external,
    }
}

/// A fabric in which network 1 (number 7) is the external network `lan`, and network 2 (number 8)
/// is a berth network.
fn with_lan() -> Fabric {
    let lan = ExternalNetwork { uplink: "lan".into(), dhcp: false, dns: vec![] };
    let mut state = NetworkState::clone(fabric().state());
    let networks = [directory_network(1, Some(lan)), directory_network(2, None)];
    state.directory.networks = networks.map(|network| (network.id, network)).into();
    Fabric::new(Arc::new(state), Some(host(1)))
}

#[test]
fn uplink_frames_reach_only_nics_on_external_network() {
    let check = |uplink: &str, frame: Vec<u8>, expected: Result<Vec<FrameRoute>, DropReason>| {
        let passed = with_lan().forward_from_uplink(uplink, frame).map(|accepted| accepted.routes);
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
fn external_network_frames_reach_local_nics_or_uplink_only() {
    let check = |frame: Vec<u8>, expected: Result<Vec<FrameRoute>, DropReason>| {
        assert_eq!(
            with_lan().forward_from_vm("a", frame).map(|accepted| accepted.routes),
            expected
        );
    };
    let lan = || FrameRoute::Uplink("lan".into());
    check(frame(2, to(4)), Ok(vec![at("b", 0)]));
    // Frames for a container VM on another host (6) and for a device on the external network (77)
    // both go to the uplink.
    for last in [6, 77] {
        check(frame(2, to(last)), Ok(vec![lan()]));
    }
    check(frame(2, BROADCAST), Ok(vec![at("b", 0), at("c", 2), lan()]));
    // On an external network, the switch forwards ARP requests and replies, because each VM answers
    // ARP itself.
    check(arp_request(address(2), address(4)), Ok(vec![at("b", 0), at("c", 2), lan()]));
    let answer = arp_frame(ArpOperation::Reply, address(2), address(77));
    check(answer, Ok(vec![at("b", 0), at("c", 2), lan()]));
    check(arp_request(address(4), address(77)), Err(DropReason::Address));
    check(framed(&ipv4(address(4), address(77)), to(2), to(77)), Err(DropReason::Address));
    check(frame(2, GATEWAY_MAC), Err(DropReason::Receiver));
    let passed = with_lan().forward_from_host(&host(2), [1; 16], frame(6, to(4)));
    assert_eq!(passed.err(), Some(DropReason::Receiver));
}

#[test]
fn ipv6_is_routed_like_ipv4_when_enabled() {
    let mut state = NetworkState::clone(fabric().state());
    let subnet: Subnet6 = "fd00:1::/64".parse().unwrap();
    state.directory.networks =
        [(network(1), Network { subnet6: Some(subnet), ..directory_network(1, None) })].into();
    let fabric = Fabric::new(Arc::new(state), Some(host(1)));
    let packet = |from: u8, next: u8| {
        let mut packet = vec![0x60, 0, 0, 0, 0, 20, next, 64];
        packet.extend([from, 9].map(|last| subnet.of(address(last)).octets()).concat());
        packet.extend([0; 20]);
        packet
    };
    let sent = |from: u8, receiver| {
        let passed = fabric.forward_from_vm("a", framed(&packet(from, 6), to(2), receiver));
        passed.map(|accepted| accepted.routes)
    };
    assert_eq!(sent(2, to(4)), Ok(vec![at("b", 0)]));
    assert_eq!(sent(2, to(7)), Ok(vec![FrameRoute::Host(host(2))]));
    assert_eq!(sent(2, GATEWAY_MAC), Ok(vec![FrameRoute::Gateway]));
    assert_eq!(sent(4, to(5)), Err(DropReason::Address));
    assert_eq!(sent(2, [0x33, 0x33, 0, 0, 0, 1]), Err(DropReason::Receiver));
    assert_eq!(fabric.sender(network(1), &packet(7, 17)), Ok(address(7)));
    let from_host = |from: u8, sender: [u8; 6]| {
        let passed =
            fabric.forward_from_host(&host(2), [1; 16], framed(&packet(from, 6), sender, to(4)));
        passed.map(|accepted| accepted.routes)
    };
    assert_eq!(from_host(6, to(6)), Ok(vec![at("b", 0)]));
    assert_eq!(from_host(7, to(6)), Err(DropReason::Address));
    assert_eq!(from_host(99, GATEWAY_MAC), Ok(vec![at("b", 0)]));
}

#[test]
fn gateway_flow_notices_are_accepted_only_for_networks_with_members() {
    let mut notice = framed(&[7; 9], GATEWAY_MAC, GATEWAY_MAC);
    notice[12..14].copy_from_slice(&[0x88, 0xb5]);
    let fabric = fabric();
    assert_eq!(fabric.parse_notice(0x88b5, [1; 16], &notice), Some((network(1), &[7; 9][..])));
    assert_eq!(fabric.parse_notice(0x88b5, [9; 16], &notice), None);
    notice[6..12].copy_from_slice(&to(6));
    assert_eq!(
        fabric.parse_notice(0x88b5, [1; 16], &notice),
        None,
        "only gateways may send notices"
    );
    assert_eq!(
        fabric.forward_from_host(&host(2), [1; 16], notice).err(),
        Some(DropReason::Receiver)
    );
}

#[test]
fn vm_is_found_by_network_number_nic_slot_and_mac() {
    let fabric = with_lan();
    for (number, slot, last, expected) in
        [(7, 0, 2, Some("a")), (7, 1, 3, Some("a")), (8, 1, 3, None), (7, 2, 5, Some("c"))]
    {
        assert_eq!(fabric.find_vm(number, slot, to(last)), expected, "{number} {slot} {last}");
    }
    let mut state = NetworkState::clone(fabric.state());
    state.cables.insert("d".into(), nic_socket(vec![nic(1, 8, 0), nic(2, 5, 2)]));
    let fabric = Fabric::new(Arc::new(state), Some(host(1)));
    assert_eq!(fabric.find_vm(7, 2, to(5)), None, "the lookup is ambiguous between two VMs");
    assert_eq!([frame(2, to(4)), tagged(&frame(3, to(4)), 1)].map(|frame| slot(&frame)), [0, 1]);
}

#[test]
fn unicast_reaches_local_nic_remote_host_or_gateway() {
    check("a", frame(2, to(4)), Ok(vec![at("b", 0)]));
    check("a", frame(2, to(5)), Ok(vec![at("c", 2)]));
    check("a", frame(2, to(7)), Ok(vec![FrameRoute::Host(host(2))]));
    check("a", frame(2, GATEWAY_MAC), Ok(vec![FrameRoute::Gateway]));
    check("a", tagged(&frame(3, GATEWAY_MAC), 1), Ok(vec![FrameRoute::Gateway]));
}

#[test]
fn broadcast_reaches_every_other_nic_and_host_once() {
    let hosts = [FrameRoute::Host(host(2)), FrameRoute::Host(host(3))];
    let all = [vec![at("b", 0), at("c", 2)], hosts.to_vec()].concat();
    check("a", frame(2, BROADCAST), Ok(all));
    check("a", tagged(&frame(3, BROADCAST), 1), Err(DropReason::Receiver));
}

#[test]
fn frames_without_valid_receiver_are_dropped() {
    check("a", frame(2, to(77)), Err(DropReason::Receiver));
    check("a", frame(2, to(2)), Err(DropReason::Receiver));
    check("a", tagged(&frame(3, to(4)), 1), Err(DropReason::Receiver));
}

#[test]
fn spoofed_tag_mac_or_address_is_dropped() {
    check("z", frame(2, to(4)), Err(DropReason::Unplugged));
    check("a", tagged(&frame(2, to(4)), 3), Err(DropReason::Tag));
    check("c", frame(5, to(4)), Err(DropReason::Tag));
    check("a", frame(4, to(5)), Err(DropReason::Mac));
    let spoofed = framed(&ipv4(address(4), address(5)), to(2), to(5));
    check("a", spoofed, Err(DropReason::Address));
    check("a", vec![0; 13], Err(DropReason::Malformed));
}

#[test]
fn ipv6_frames_are_dropped_on_ipv4_only_network() {
    for receiver in [to(4), BROADCAST] {
        let mut other = frame(2, receiver);
        other[12..14].copy_from_slice(&[0x86, 0xdd]);
        check("a", other, Err(DropReason::Receiver));
    }
}

#[test]
fn switch_answers_arp_requests_locally() {
    let answered = fabric().forward_from_vm("a", arp_request(address(2), address(8))).unwrap();
    assert!(!answered.is_broadcast());
    let [FrameRoute::Reply(answer)] = answered.routes.as_slice() else { panic!("{answered:?}") };
    let packet = ArpPacket::new_checked(&answer[14..]).unwrap();
    assert_eq!(packet.operation(), ArpOperation::Reply);
    assert_eq!(packet.source_hardware_addr(), to(8));
    check("a", arp_request(address(2), address(77)), Err(DropReason::Receiver));
    check("a", arp_request(address(2), address(2)), Err(DropReason::Receiver));
    check("a", arp_request(address(4), address(8)), Err(DropReason::Address));
    check("a", arp_request(Ipv4Addr::UNSPECIFIED, address(2)), Err(DropReason::Address));
}

#[test]
fn remote_host_may_send_frames_only_from_its_own_vms() {
    let check = |from, on: u8, frame, expected| {
        let passed = fabric().forward_from_host(&host(from), [on; 16], frame);
        assert_eq!(passed.map(|accepted| accepted.routes), expected);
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
fn route_lookup_prefers_local_nics_then_neighbours_then_port_targets() {
    let fabric = fabric();
    assert_eq!(fabric.route_to(network(1), address(2)), Some((at("a", 0), to(2))));
    assert_eq!(fabric.route_to(network(1), address(8)), Some((FrameRoute::Host(host(3)), to(8))));
    assert_eq!(fabric.route_to(network(3), address(9)), Some((FrameRoute::Host(host(2)), to(9))));
    assert_eq!(fabric.route_to(network(2), address(4)), None);
}

/// A cluster host that shares no network with this host is still a peer, because it may serve a
/// published port of a local VM.
#[test]
fn peer_hosts_include_cluster_members_and_remote_neighbours() {
    assert_eq!(fabric().hosts(), BTreeSet::from([2, 3, 4].map(host)));
    let port = framed(&ipv4(address(200), address(4)), GATEWAY_MAC, to(4));
    let passed = fabric().forward_from_host(&host(4), [1; 16], port);
    assert_eq!(passed.map(|accepted| accepted.routes), Ok(vec![at("b", 0)]));
}

/// Random NIC sockets, each with NICs on a subset of four networks. Addresses are unique.
fn nic_sockets() -> impl Strategy<Value = Vec<Vec<u8>>> {
    let networks = proptest::sample::subsequence(vec![1_u8, 2, 3, 4], 0..=4);
    proptest::collection::vec(networks, 1..8)
}

/// Generates a spoofed address in one case of five, and `None` otherwise.
fn spoofed() -> impl Strategy<Value = Option<u8>> {
    proptest::option::weighted(0.2, 1_u8..9)
}

proptest! {
    #[test]
    fn frames_never_leak_between_networks(
        nic_sockets in nic_sockets(),
        sender in 1_u8..9,
        claimed in spoofed(),
        source in spoofed(),
        receiver in prop_oneof![(1_u8..9).prop_map(to), Just(BROADCAST), Just(GATEWAY_MAC)],
        slot in 0_u8..5,
    ) {
        let mut state = NetworkState::default();
        for (number, networks) in (1_u8..).zip(&nic_sockets) {
            let nics = (0_u8..).zip(networks).map(|(slot, on)| nic(*on, number, slot)).collect();
            state.cables.insert(number.to_string(), nic_socket(nics));
        }
        let socket_id = sender.to_string();
        let (claimed, source) = (claimed.unwrap_or(sender), source.unwrap_or(sender));
        let fabric = Fabric::new(Arc::new(state), None);
        let sent = framed(&ipv4(address(source), address(99)), to(claimed), receiver);
        let Ok(accepted) = fabric.forward_from_vm(&socket_id, tagged(&sent, slot)) else { return Ok(()) };
        prop_assert_eq!((claimed, source), (sender, sender));
        prop_assert_eq!(&accepted.frame, &sent);
        let nic_sockets = &fabric.state().cables;
        let mine = nic_sockets[&socket_id].nics.iter().find(|nic| nic.slot == slot).unwrap();
        prop_assert_eq!(mine.network, accepted.network);
        let routes: BTreeSet<&FrameRoute> = accepted.routes.iter().collect();
        prop_assert_eq!(routes.len(), accepted.routes.len(), "duplicate route");
        for route in routes {
            let FrameRoute::NicSocket { socket_id: other, slot } = route else {
                prop_assert_eq!((route, receiver), (&FrameRoute::Gateway, GATEWAY_MAC));
                continue;
            };
            prop_assert_ne!(other, &socket_id);
            let theirs = nic_sockets[other].nics.iter().find(|nic| nic.slot == *slot).unwrap();
            prop_assert_eq!(theirs.network, accepted.network);
            prop_assert!(receiver == BROADCAST || receiver == theirs.mac);
        }
    }

    #[test]
    fn forwarding_arbitrary_bytes_never_panics(bytes: Vec<u8>, head in 0_usize..40) {
        let fabric = fabric();
        let own = [&frame(2, to(4))[..head.min(38)], &bytes].concat();
        for frame in [bytes, own] {
            let _passed = fabric.forward_from_vm("a", frame.clone());
            let _passed = with_lan().forward_from_uplink("lan", frame.clone());
            let _passed = fabric.forward_from_host(&host(2), [1; 16], frame);
        }
    }
}
