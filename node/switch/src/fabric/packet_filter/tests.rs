//! Tests of the packet filter: every trust level, and the recognition of replies.

use super::*;
use crate::fabric::framed;
use crate::fabric::tests::{address, cable, nic, told};
use crate::state::NicSocketSpec;
use berth_model::network::{ExternalNetwork, Nic, PublishedPort, mac_of};

const OUTSIDE: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 7);
const PORT: u16 = 80;
const OTHER: u16 = 81;
const NOW: Duration = Duration::from_secs(100);

type End = (Ipv4Addr, u16);

/// The policy of a container's only NIC, at level `trust`, with port 80 published as 8080.
fn gate(last: u8, trust: Trust, outer: Option<ExternalNetwork>) -> NicPolicy {
    let published = PublishedPort {
        protocol: Protocol::Tcp,
        port: PORT,
        address: Ipv4Addr::UNSPECIFIED,
        among: (8080, 8080),
        taken: 8080,
    };
    let datagrams = PublishedPort { protocol: Protocol::Udp, ..published.clone() };
    let nics = vec![Nic { trust: Some(trust), ..nic(1, last, 0) }];
    let cable = NicSocketSpec { ports: vec![published, datagrams], ..cable(nics) };
    let network = told(1, outer);
    NicPolicy::all(&cable, |_| Some(&network)).remove(&0).unwrap()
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
    let head = [0x45, 0, 0, 40, 0, 0, 0, 0, 64, number, 0, 0];
    let mut packet = [&head[..], &from.0.octets(), &to.0.octets()].concat();
    packet.extend([from.1, to.1].map(u16::to_be_bytes).concat());
    packet.resize(40, 0);
    packet[33] = flags;
    let mac = |end: End| if end.0 == OUTSIDE { GATEWAY_MAC } else { mac_of(end.0) };
    framed(&packet, mac(from), mac(to))
}

fn call(protocol: Protocol, from: End, to: End) -> Vec<u8> {
    frame(protocol, 0x02, from, to)
}

#[test]
fn every_row_holds_for_both_protocols() {
    let (own, other) = (address(2), address(3));
    for row in ROWS {
        let [mine, theirs] = [2, 3].map(|last| gate(last, row.trust, None));
        for protocol in [Protocol::Tcp, Protocol::Udp] {
            let passes = |from: End, to: End| {
                let (mut sieve, mut frame) = (PacketFilter::default(), call(protocol, from, to));
                let left = from.0 == OUTSIDE || sieve.leaves(&mine, &mut frame, NOW);
                left && (to.0 == OUTSIDE || {
                    let gate = if to.0 == own { &mine } else { &theirs };
                    sieve.enters(gate, &mut frame, NOW)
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
fn answers_pass_whoever_may_begin() {
    let (own, far) = ((address(2), 4000), (OUTSIDE, 53));
    let gate = gate(2, Trust::Outbound, None);
    let mut sieve = PacketFilter::default();
    let mut answer = frame(Protocol::Tcp, 0x12, far, own);
    assert!(sieve.enters(&gate, &mut answer, NOW));
    let mut datagram = call(Protocol::Udp, far, own);
    assert!(!sieve.enters(&gate, &mut datagram, NOW), "nobody asked");
    assert!(sieve.leaves(&gate, &mut call(Protocol::Udp, own, far), NOW));
    assert!(sieve.enters(&gate, &mut datagram, NOW + Duration::from_secs(59)));
    assert!(!sieve.enters(&gate, &mut datagram, NOW + Duration::from_secs(61)), "too late");
    let mut other = call(Protocol::Udp, (OUTSIDE, 54), own);
    assert!(!sieve.enters(&gate, &mut other, NOW), "another port than was asked");
}

#[test]
fn any_dhcp_server_may_answer_who_has_a_lent_address() {
    let lent = ExternalNetwork { uplink: "lan".into(), dhcp: true, dns: vec![] };
    for (outer, passes) in [(Some(lent), true), (lan(), false), (None, false)] {
        let gate = gate(2, Trust::Outbound, outer);
        let enters = |from: u16, to: u16| {
            let mut answer = call(Protocol::Udp, (OUTSIDE, from), (address(2), to));
            PacketFilter::default().enters(&gate, &mut answer, NOW)
        };
        assert_eq!([enters(67, 68), enters(67, 69), enters(66, 68)], [passes, false, false]);
    }
}

#[test]
fn names_of_the_gateway_are_for_all_levels_but_closed() {
    for trust in Trust::ALL {
        let gate = gate(2, trust, None);
        let ask = |port: u16| {
            let asked = call(Protocol::Udp, (address(2), 4000), (address(1), port));
            let mut frame = framed(&asked[14..], mac_of(address(2)), GATEWAY_MAC);
            PacketFilter::default().leaves(&gate, &mut frame, NOW)
        };
        assert_eq!(ask(53), trust != Trust::Closed, "{trust:?}");
        let reaches_ports = ![Trust::Closed, Trust::Peers].contains(&trust);
        assert_eq!(ask(8080), reaches_ports, "{trust:?}");
    }
}

#[test]
fn a_port_of_an_own_address_leads_to_the_containers_and_answers_come_back_from_it() {
    let (own, client) = (address(2), (address(77), 4000));
    for trust in [Trust::Published, Trust::Open] {
        let gate = gate(2, trust, lan());
        let mut sieve = PacketFilter::default();
        let mut asked = call(Protocol::Tcp, client, (own, 8080));
        assert!(sieve.enters(&gate, &mut asked, NOW));
        assert_eq!(asked[36..38], PORT.to_be_bytes());
        let mut answer = frame(Protocol::Tcp, 0x12, (own, PORT), client);
        assert!(sieve.leaves(&gate, &mut answer, NOW));
        assert_eq!(answer[34..36], 8080_u16.to_be_bytes());
        let mut other = call(Protocol::Tcp, client, (own, PORT));
        assert!(!sieve.enters(&gate, &mut other, NOW), "{trust:?}");
    }
}

#[test]
fn on_networks_of_the_building_peers_are_those_in_the_subnet() {
    let gate = gate(2, Trust::Peers, lan());
    for (other, passes) in [(address(77), true), (OUTSIDE, false)] {
        let mut sieve = PacketFilter::default();
        let (own, other) = ((address(2), 4000), (other, 4000));
        assert_eq!(sieve.leaves(&gate, &mut call(Protocol::Tcp, own, other), NOW), passes);
        assert_eq!(sieve.enters(&gate, &mut call(Protocol::Tcp, other, own), NOW), passes);
    }
}

#[test]
fn a_guest_that_speaks_with_everybody_fills_only_its_own_room() {
    let mut sieve = PacketFilter::default();
    let [loud, quiet] = [2, 3].map(|last| gate(last, Trust::Outbound, None));
    for port in 1..=20_000 {
        sieve.leaves(&loud, &mut call(Protocol::Udp, (address(2), 1), (OUTSIDE, port)), NOW);
    }
    assert_eq!(sieve.spoken[&loud.nic].len(), UDP_PEERS_MAX);
    let own = (address(3), 4000);
    assert!(sieve.leaves(&quiet, &mut call(Protocol::Udp, own, (OUTSIDE, 53)), NOW + ANSWER));
    assert!(sieve.enters(&quiet, &mut call(Protocol::Udp, (OUTSIDE, 53), own), NOW + ANSWER));
    assert!(!sieve.spoken.contains_key(&loud.nic), "what is over is forgotten");
}
