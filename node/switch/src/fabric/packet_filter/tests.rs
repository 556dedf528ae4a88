//! Tests of the packet filter: every trust level, and the recognition of replies.

use super::*;
use crate::fabric::framed;
use crate::fabric::tests::{address, directory_network, nic, nic_socket};
use crate::state::NicSocketSpec;
use berth_model::network::{ExternalNetwork, Nic, PublishedPort, mac_of};

const OUTSIDE: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 7);
const PORT: u16 = 80;
const OTHER: u16 = 81;
const NOW: Duration = Duration::from_secs(100);

type End = (Ipv4Addr, u16);

/// The policy of a container's only NIC, at level `trust`, with port 80 published as 8080.
fn policy(last: u8, trust: Trust, external: Option<ExternalNetwork>) -> NicPolicy {
    let published = PublishedPort {
        protocol: Protocol::Tcp,
        port: PORT,
        address: Ipv4Addr::UNSPECIFIED,
        among: (8080, 8080),
        taken: 8080,
    };
    let datagrams = PublishedPort { protocol: Protocol::Udp, ..published.clone() };
    let nics = vec![Nic { trust: Some(trust), ..nic(1, last, 0) }];
    let nic_socket = NicSocketSpec { ports: vec![published, datagrams], ..nic_socket(nics) };
    let network = directory_network(1, external);
    NicPolicy::all(&nic_socket, |_| Some(&network)).remove(&0).unwrap()
}

fn lan() -> Option<ExternalNetwork> {
    Some(ExternalNetwork { uplink: "lan".into(), dhcp: false, dns: vec![] })
}

/// Builds a TCP segment with `flags`, or a UDP datagram. An outside address gets the gateway's MAC.
fn frame(protocol: Protocol, flags: u8, from: End, to: End) -> Vec<u8> {
    let number = match protocol {
        Protocol::Tcp => 6,
        Protocol::Udp => 17,
    };
    let header = [0x45, 0, 0, 40, 0, 0, 0, 0, 64, number, 0, 0];
    let mut packet = [&header[..], &from.0.octets(), &to.0.octets()].concat();
    packet.extend([from.1, to.1].map(u16::to_be_bytes).concat());
    packet.resize(40, 0);
    packet[33] = flags;
    let mac = |end: End| if end.0 == OUTSIDE { GATEWAY_MAC } else { mac_of(end.0) };
    framed(&packet, mac(from), mac(to))
}

fn opening_frame(protocol: Protocol, from: End, to: End) -> Vec<u8> {
    frame(protocol, 0x02, from, to)
}

#[test]
fn each_trust_level_allows_expected_tcp_and_udp_traffic() {
    let (own, other) = (address(2), address(3));
    for row in ROWS {
        let [mine, theirs] = [2, 3].map(|last| policy(last, row.trust, None));
        for protocol in [Protocol::Tcp, Protocol::Udp] {
            let passes = |from: End, to: End| {
                let (mut filter, mut frame) =
                    (PacketFilter::default(), opening_frame(protocol, from, to));
                let left = from.0 == OUTSIDE || filter.filter_egress(&mine, &mut frame, NOW);
                left && (to.0 == OUTSIDE || {
                    let policy = if to.0 == own { &mine } else { &theirs };
                    filter.filter_ingress(policy, &mut frame, NOW)
                })
            };
            assert_eq!(passes((own, 4000), (OUTSIDE, 443)), row.out, "{row:?}");
            assert_eq!(passes((own, 4000), (other, OTHER)), row.peer, "{row:?}");
            assert_eq!(passes((own, 4000), (other, PORT)), row.peer_at_port, "{row:?}");
            assert_eq!(passes((OUTSIDE, 4000), (own, PORT)), row.outside_at_port, "{row:?}");
            assert_eq!(passes((OUTSIDE, 4000), (own, OTHER)), row.outside, "{row:?}");
        }
    }
}

#[test]
fn replies_pass_when_inbound_connections_are_blocked() {
    let (own, remote) = ((address(2), 4000), (OUTSIDE, 53));
    let policy = policy(2, Trust::Outbound, None);
    let mut filter = PacketFilter::default();
    let mut answer = frame(Protocol::Tcp, 0x12, remote, own);
    assert!(filter.filter_ingress(&policy, &mut answer, NOW));
    let mut datagram = opening_frame(Protocol::Udp, remote, own);
    assert!(
        !filter.filter_ingress(&policy, &mut datagram, NOW),
        "an unsolicited datagram is dropped"
    );
    assert!(filter.filter_egress(&policy, &mut opening_frame(Protocol::Udp, own, remote), NOW));
    assert!(filter.filter_ingress(&policy, &mut datagram, NOW + Duration::from_secs(59)));
    assert!(
        !filter.filter_ingress(&policy, &mut datagram, NOW + Duration::from_secs(61)),
        "a reply after the timeout is dropped"
    );
    let mut other = opening_frame(Protocol::Udp, (OUTSIDE, 54), own);
    assert!(
        !filter.filter_ingress(&policy, &mut other, NOW),
        "a reply from a different port is dropped"
    );
}

#[test]
fn dhcp_replies_pass_only_for_leased_addresses() {
    let with_dhcp = ExternalNetwork { uplink: "lan".into(), dhcp: true, dns: vec![] };
    for (external, passes) in [(Some(with_dhcp), true), (lan(), false), (None, false)] {
        let policy = policy(2, Trust::Outbound, external);
        let enters = |from: u16, to: u16| {
            let mut answer = opening_frame(Protocol::Udp, (OUTSIDE, from), (address(2), to));
            PacketFilter::default().filter_ingress(&policy, &mut answer, NOW)
        };
        assert_eq!([enters(67, 68), enters(67, 69), enters(66, 68)], [passes, false, false]);
    }
}

#[test]
fn gateway_dns_is_reachable_at_all_levels_except_closed() {
    for trust in Trust::ALL {
        let policy = policy(2, trust, None);
        let ask = |port: u16| {
            let request = opening_frame(Protocol::Udp, (address(2), 4000), (address(1), port));
            let mut frame = framed(&request[14..], mac_of(address(2)), GATEWAY_MAC);
            PacketFilter::default().filter_egress(&policy, &mut frame, NOW)
        };
        assert_eq!(ask(53), trust != Trust::Closed, "{trust:?}");
        let reaches_ports = ![Trust::Closed, Trust::Peers].contains(&trust);
        assert_eq!(ask(8080), reaches_ports, "{trust:?}");
    }
}

#[test]
fn published_port_is_rewritten_both_ways_on_external_network() {
    let (own, client) = (address(2), (address(77), 4000));
    for trust in [Trust::Published, Trust::Open] {
        let policy = policy(2, trust, lan());
        let mut filter = PacketFilter::default();
        let mut request = opening_frame(Protocol::Tcp, client, (own, 8080));
        assert!(filter.filter_ingress(&policy, &mut request, NOW));
        assert_eq!(request[36..38], PORT.to_be_bytes());
        let mut answer = frame(Protocol::Tcp, 0x12, (own, PORT), client);
        assert!(filter.filter_egress(&policy, &mut answer, NOW));
        assert_eq!(answer[34..36], 8080_u16.to_be_bytes());
        let mut other = opening_frame(Protocol::Tcp, client, (own, PORT));
        assert!(!filter.filter_ingress(&policy, &mut other, NOW), "{trust:?}");
    }
}

#[test]
fn peers_on_external_network_are_defined_by_subnet() {
    let policy = policy(2, Trust::Peers, lan());
    for (other, passes) in [(address(77), true), (OUTSIDE, false)] {
        let mut filter = PacketFilter::default();
        let (own, other) = ((address(2), 4000), (other, 4000));
        assert_eq!(
            filter.filter_egress(&policy, &mut opening_frame(Protocol::Tcp, own, other), NOW),
            passes
        );
        assert_eq!(
            filter.filter_ingress(&policy, &mut opening_frame(Protocol::Tcp, other, own), NOW),
            passes
        );
    }
}

#[test]
fn udp_peers_are_capped_per_nic_and_expire() {
    let mut filter = PacketFilter::default();
    let [loud, quiet] = [2, 3].map(|last| policy(last, Trust::Outbound, None));
    for port in 1..=20_000 {
        filter.filter_egress(
            &loud,
            &mut opening_frame(Protocol::Udp, (address(2), 1), (OUTSIDE, port)),
            NOW,
        );
    }
    assert_eq!(filter.udp_peers[&loud.nic].len(), UDP_PEERS_MAX);
    let own = (address(3), 4000);
    assert!(filter.filter_egress(
        &quiet,
        &mut opening_frame(Protocol::Udp, own, (OUTSIDE, 53)),
        NOW + UDP_REPLY_TIMEOUT
    ));
    assert!(filter.filter_ingress(
        &quiet,
        &mut opening_frame(Protocol::Udp, (OUTSIDE, 53), own),
        NOW + UDP_REPLY_TIMEOUT
    ));
    assert!(!filter.udp_peers.contains_key(&loud.nic), "expired peers are removed");
}
