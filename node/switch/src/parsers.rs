//! Fuzz tests for guest input: frames and DNS queries.

use super::dns::DnsServer;
use super::fabric::packet_filter::PacketFilter;
use super::fabric::services::tests::{VIRTUAL_IP, backend, directory as service_directory};
use super::fabric::{DropReason, Fabric, framed, tagged};
use super::state::{NetworkState, NicSocketSpec};
use berth_fuzz::Fuzz;
use berth_model::network::{Directory, ExternalNetwork, GATEWAY_MAC, MTU, Neighbour, mac_of};
use berth_model::{
    ContainerId, EndpointId, Meta, Network, NetworkId, Nic, Rates, Subnet, Subnet6, SwitchAddress,
    Timestamp, Trust,
};
use std::collections::BTreeMap;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::sync::Arc;
use std::time::Duration;

const SOCKET_ID: &str = "00000000000000aa";
const SUBNET: Subnet = Subnet { address: Ipv4Addr::new(10, 0, 0, 0), prefix: 24 };
const SUBNET6: Subnet6 =
    Subnet6 { address: Ipv6Addr::new(0xfd00, 1, 0, 0, 0, 0, 0, 0), prefix: 64 };
const GATEWAY: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 1);
const OWN: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 2);
const OTHER: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 3);

/// One container with a NIC on each of two internal networks, and a neighbour `web` on both. The
/// service `api` is on the first network.
fn state() -> NetworkState {
    let at = SwitchAddress { address: ([192, 0, 2, 1], 7950).into(), key: [1; 32] };
    let mut directory = Directory::default();
    let mut nics = Vec::new();
    for slot in [0, 2] {
        let network = Network {
            id: NetworkId::from_bytes([slot; 32]),
            name: format!("back-{slot}"),
            subnet: SUBNET,
            gateway: GATEWAY,
            range: SUBNET,
            reserved: BTreeMap::new(),
            // Make the network internal, so that fuzzed DNS queries are never forwarded to a real
            // name server.
            internal: true,
            mtu: MTU,
            planned: false,
            options: BTreeMap::new(),
            meta: Meta {
                endpoint: EndpointId::SYSTEM,
                created: 1,
                modified: 1,
                created_at: Timestamp(1),
                labels: BTreeMap::new(),
            },
            number: slot.into(),
            trust: Trust::Open,
            subnet6: Some(SUBNET6),
            outer: None,
        };
        let container = ContainerId::from_bytes([2; 32]);
        let neighbour =
            Neighbour { container, mac: mac_of(OTHER), names: vec!["web".to_owned()], at };
        directory.neighbours.insert((network.id, OTHER), neighbour);
        nics.push(Nic {
            network: network.id,
            address: OWN,
            fixed: false,
            mac: mac_of(OWN),
            slot,
            aliases: Vec::new(),
            links: Vec::new(),
            priority: 0,
            found: Some(Arc::new(network.clone())),
            rates: Rates::default(),
            trust: None,
        });
        directory.networks.insert(network.id, network);
    }
    let container = ContainerId::from_bytes([1; 32]);
    let nic_socket = NicSocketSpec { container, nics, dns: Vec::new(), ports: Vec::new() };
    let mut services = service_directory([backend(3, 2)]);
    for frontend in services.frontends.values_mut() {
        frontend.addresses[0].network = NetworkId::from_bytes([0; 32]);
    }
    NetworkState {
        services: Arc::new(services),
        cables: [(SOCKET_ID.to_owned(), nic_socket)].into(),
        directory,
        way_out: true,
        ..NetworkState::default()
    }
}

/// An empty UDP datagram in an IPv4 packet.
fn packet(from: Ipv4Addr, to: Ipv4Addr) -> Vec<u8> {
    let mut packet = vec![0x45, 0, 0, 28, 0, 0, 0, 0, 64, 17, 0, 0];
    packet.extend([from, to].map(|address| address.octets()).concat());
    packet.extend([0, 53, 0, 53, 0, 8, 0, 0]);
    packet
}

/// An ARP request for the address `wanted`.
fn question(from: Ipv4Addr, wanted: Ipv4Addr) -> Vec<u8> {
    let mut question = [[0xff; 6], mac_of(from)].concat();
    question.extend([8, 6, 0, 1, 8, 0, 6, 4, 0, 1]);
    question.extend(mac_of(from));
    question.extend(from.octets());
    question.extend([0; 6]);
    question.extend(wanted.octets());
    question
}

#[test]
fn arbitrary_guest_frames_do_not_panic() {
    let packet = packet(OWN, OTHER);
    let unicast = framed(&packet, mac_of(OWN), mac_of(OTHER));
    let outward = framed(&packet, mac_of(OWN), GATEWAY_MAC);

    // A neighbour solicitation, the IPv6 equivalent of the ARP request.
    let mut solicitation = vec![0x60, 0, 0, 0, 0, 24, 58, 255];
    solicitation.extend([OWN, OTHER].map(|address| SUBNET6.of(address).octets()).concat());
    solicitation.extend([135, 0, 0, 0, 0, 0, 0, 0]);
    solicitation.extend(SUBNET6.of(OTHER).octets());
    let solicitation = framed(&solicitation, mac_of(OWN), [0x33, 0x33, 0xff, 0, 0, 3]);

    let fabric = Fabric::new(Arc::new(state()), None);
    let policy = fabric.nic_policy(SOCKET_ID, 0).unwrap();
    let mut filter = PacketFilter::default();
    let [for_gateway, for_service] = [GATEWAY, VIRTUAL_IP].map(|wanted| question(OWN, wanted));
    let seeds = [tagged(&unicast, 2), unicast, outward, for_gateway, for_service, solicitation];
    Fuzz::new(seeds).run(|input| {
        let mut frame = input.to_vec();
        let _passes = filter.filter_ingress(policy, &mut frame, Duration::ZERO);
        let forwarded = fabric.forward_from_vm(SOCKET_ID, frame).map_err(DropReason::name)?;
        let mut frame = forwarded.frame;
        if filter.filter_egress(policy, &mut frame, Duration::ZERO) {
            Ok(frame)
        } else {
            Err("trust")
        }
    });
}

#[test]
fn arbitrary_offloaded_frames_do_not_panic() {
    use crate::offload::tests::{merged, stream};
    use crate::offload::{Coalesced, segment};
    let seed = |is_ipv4| merged(&stream(is_ipv4, &[7; 50], 20)).with_vnet_header().to_vec();
    Fuzz::new([true, false].map(seed)).run(|input| {
        let mut all = Coalesced::new(input);
        let merge = |frame: Vec<u8>| {
            if !all.append(&frame) {
                all = Coalesced::new(&frame);
            }
        };
        segment(input, merge).map(|()| all.plain().len()).map_err(DropReason::name)
    });
}

#[test]
fn arbitrary_large_tcp_segments_do_not_panic() {
    use crate::offload::tests::{stream, syn};
    let seeds = [syn([2, 4, 5, 80, 1, 1, 4, 2]), stream(true, &[7; 200], 200).remove(0)];
    Fuzz::new(seeds).run(|input| {
        crate::offload::raise_mss(&mut input.to_vec(), 1400);
        crate::offload::fit(input, 100, drop).map_err(DropReason::name)
    });
}

#[test]
fn arbitrary_external_network_frames_do_not_panic() {
    let mut state = state();
    for network in state.directory.networks.values_mut() {
        network.outer =
            Some(ExternalNetwork { uplink: "lan".to_owned(), dhcp: false, dns: Vec::new() });
    }
    let fabric = Fabric::new(Arc::new(state), None);
    let unicast = framed(&packet(OTHER, OWN), mac_of(OTHER), mac_of(OWN));
    Fuzz::new([unicast, question(OTHER, OWN)])
        .run(|input| fabric.forward_from_uplink("lan", input.to_vec()).map_err(DropReason::name));
}

#[test]
fn arbitrary_dns_queries_do_not_panic() {
    let question = |labels: &[&str], kind: u8| {
        let mut message = vec![0, 1, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
        for label in labels {
            message.push(u8::try_from(label.len()).expect("a short label"));
            message.extend(label.as_bytes());
        }
        message.extend([0, 0, kind, 0, 1]);
        message
    };
    let seeds = [
        question(&["web"], 1),
        question(&["WEB", "back-2"], 28),
        question(&["3", "0", "0", "10", "in-addr", "arpa"], 12),
        question(&["tasks", "api"], 1),
        question(&["100", "0", "0", "10", "in-addr", "arpa"], 12),
        question(&["example", "com"], 1),
    ];
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let (names, state) = (DnsServer::new(), Arc::new(state()));
    Fuzz::new(seeds).run(|input| {
        runtime.block_on(names.answer(&state, SOCKET_ID, input, false)).ok_or("no answer")
    });
}
