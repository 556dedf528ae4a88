//! Tests of the nftables filter. Each test runs in its own temporary network namespace.

use super::*;
use crate::fabric::framed;
use crate::fabric::packet_filter::ROWS;
use berth_model::network::GATEWAY_MAC;
use berth_node_base::tap;
use berth_node_base::testing::is_alone;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use smoltcp::phy::ChecksumCapabilities;
use smoltcp::wire::{IpAddress, IpProtocol, Ipv4Packet, Ipv4Repr, TcpPacket, UdpPacket};
use std::os::fd::OwnedFd;
use std::process::Command;

const SUBNET: Subnet = Subnet { address: Ipv4Addr::new(10, 7, 0, 0), prefix: 24 };
/// Combined length of the Ethernet and IPv4 headers.
const HEADS: usize = 34;
/// `WEB` is a published port, and `SSH` is not.
const WEB: u16 = 80;
const SSH: u16 = 22;
const TRUNK: &str = "bg7";

#[derive(Clone, Copy)]
struct End {
    tap: &'static str,
    mac: [u8; 6],
    address: Ipv4Addr,
}

const FIRST: End = end("b01", 2, Ipv4Addr::new(10, 7, 0, 2));
const SECOND: End = end("b02", 3, Ipv4Addr::new(10, 7, 0, 3));
/// A device on the external network.
const OUTSIDE: End = end("out", 9, Ipv4Addr::new(192, 0, 2, 9));

const fn end(tap: &'static str, last: u8, address: Ipv4Addr) -> End {
    End { tap, mac: [0x02, 0x42, 10, 7, 0, last], address }
}

fn run(program: &str, words: &str) -> String {
    let output = Command::new(program).args(words.split(' ')).output();
    let output = output.unwrap_or_else(|error| panic!("{program}: {error}"));
    assert!(output.status.success(), "{program} {words}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// A bridge with taps for two VMs, the switch's trunk and the external network.
struct Bridge {
    taps: BTreeMap<&'static str, OwnedFd>,
    filter: NftFilter,
    guards: FilterSpec,
}

impl Bridge {
    fn new(trust: Trust) -> Bridge {
        run("ip", "link add bn7 type bridge forward_delay 0 mcast_snooping 0");
        run("ip", "link set bn7 up");
        let names = [FIRST.tap, SECOND.tap, OUTSIDE.tap, TRUNK];
        let open = |name: &'static str| {
            let tap = tap::open(name, false).expect("this kernel has taps");
            run("ip", &format!("link set {name} master bn7 up"));
            (name, tap)
        };
        let taps = names.map(open).into();
        let filter = NftFilter::open().expect("this kernel has nftables for bridges");
        let mut bridge = Bridge { taps, filter, guards: FilterSpec::default() };
        bridge.guards.trunks.insert(TRUNK.to_owned());
        bridge.trust(trust);
        for end in [FIRST, SECOND, OUTSIDE] {
            let is_there = (0..100).any(|_| {
                bridge.write(TRUNK, &marker(&end));
                bridge.before_marker(&end).is_some()
            });
            assert!(is_there, "{} is no port that frames reach", end.tap);
        }
        bridge
    }

    /// Sets the trust level of both VMs.
    fn trust(&mut self, trust: Trust) {
        for end in [FIRST, SECOND] {
            let ports = [Protocol::Tcp, Protocol::Udp].map(|protocol| ((protocol, WEB), WEB));
            let guard = NicFilterSpec {
                macs: [end.mac].into(),
                sender: Some((end.mac, end.address, None)),
                trust,
                ports: ports.into(),
                fellows: (trust == Trust::Peers).then_some(SUBNET),
                lent: false,
                asks: false,
                rates: Rates::default(),
            };
            self.guards.machines.insert(end.tap.to_owned(), guard);
        }
        self.follow();
    }

    fn guard(&mut self, end: &End) -> &mut NicFilterSpec {
        self.guards.machines.get_mut(end.tap).unwrap()
    }

    fn follow(&mut self) {
        self.filter.follow(&self.guards).unwrap();
    }

    fn write(&self, tap: &str, frame: &[u8]) {
        rustix::io::write(&self.taps[tap], frame).unwrap();
    }

    /// Sends a frame through the bridge. Returns the frame as `to` receives it, or `None` if it was
    /// dropped.
    fn pass(&self, from: &End, to: &End, frame: &[u8]) -> Option<Vec<u8>> {
        self.write(from.tap, frame);
        self.write(TRUNK, &marker(to));
        self.before_marker(to).expect("markers always pass").pop()
    }

    /// Whether a packet between the two endpoints is delivered.
    fn passes(&self, protocol: Protocol, from: (&End, u16), to: (&End, u16)) -> bool {
        self.pass(from.0, to.0, &frame(protocol, from, to)).is_some()
    }

    /// Returns the frames that `to` receives before its marker frame, or `None` if the marker never
    /// arrives.
    fn before_marker(&self, to: &End) -> Option<Vec<Vec<u8>>> {
        let tap = &self.taps[to.tap];
        let mut found = Vec::new();
        let wait = Timespec { tv_sec: 1, tv_nsec: 0 };
        while poll(&mut [PollFd::new(tap, PollFlags::IN)], Some(&wait)).unwrap() > 0 {
            let mut room = vec![0; 2048];
            let length = rustix::io::read(tap, room.as_mut_slice()).unwrap();
            room.truncate(length);
            if room.starts_with(&marker(to)[..14]) {
                return Some(found);
            }
            // Ignore frames that the bridge floods because it has not learned their destination.
            if room.starts_with(&to.mac) {
                found.push(room);
            }
        }
        None
    }
}

/// Builds a marker frame that every trust level accepts: ARP from the gateway's MAC.
fn marker(to: &End) -> Vec<u8> {
    [&to.mac[..], &GATEWAY_MAC, &[0x08, 0x06], &[0; 46]].concat()
}

/// Builds a frame with a TCP SYN or a UDP datagram.
fn frame(protocol: Protocol, from: (&End, u16), to: (&End, u16)) -> Vec<u8> {
    let (source, target) = (IpAddress::from(from.0.address), IpAddress::from(to.0.address));
    let (next_header, content) = match protocol {
        Protocol::Tcp => {
            let mut content = vec![0; 20];
            let mut segment = TcpPacket::new_unchecked(content.as_mut_slice());
            segment.set_src_port(from.1);
            segment.set_dst_port(to.1);
            segment.set_header_len(20);
            segment.set_syn(true);
            segment.fill_checksum(&source, &target);
            (IpProtocol::Tcp, content)
        }
        Protocol::Udp => {
            let mut content = vec![0; 8];
            let mut datagram = UdpPacket::new_unchecked(content.as_mut_slice());
            datagram.set_src_port(from.1);
            datagram.set_dst_port(to.1);
            datagram.set_len(8);
            datagram.fill_checksum(&source, &target);
            (IpProtocol::Udp, content)
        }
    };
    let head = Ipv4Repr {
        src_addr: from.0.address,
        dst_addr: to.0.address,
        next_header,
        payload_len: content.len(),
        hop_limit: 64,
    };
    let mut bytes = vec![0; head.buffer_len()];
    let mut packet = Ipv4Packet::new_unchecked(bytes.as_mut_slice());
    head.emit(&mut packet, &ChecksumCapabilities::default());
    bytes.extend(content);
    framed(&bytes, from.0.mac, to.0.mac)
}

/// Returns the source and destination port of a frame, and asserts that its checksum is valid.
fn ports(protocol: Protocol, from: &End, to: &End, frame: &[u8]) -> (u16, u16) {
    let (source, target) = (IpAddress::from(from.address), IpAddress::from(to.address));
    match protocol {
        Protocol::Tcp => {
            let segment = TcpPacket::new_checked(&frame[HEADS..]).unwrap();
            assert!(segment.verify_checksum(&source, &target));
            (segment.src_port(), segment.dst_port())
        }
        Protocol::Udp => {
            let datagram = UdpPacket::new_checked(&frame[HEADS..]).unwrap();
            assert!(datagram.verify_checksum(&source, &target));
            (datagram.src_port(), datagram.dst_port())
        }
    }
}

#[test]
fn the_kernel_has_the_rules_that_people_read() {
    if !is_alone(module_path!(), "the_kernel_has_the_rules_that_people_read") {
        return;
    }
    // Skip the one rule that `nft` has no syntax for.
    let list = || {
        let text = run("nft", "list ruleset");
        text.lines().filter(|line| !line.contains("@th,")).collect::<Vec<_>>().join("\n")
    };
    let read = concat!(env!("CARGO_MANIFEST_DIR"), "/src/kernel/filter/rules.nft");
    run("nft", &format!("-f {read}"));
    let wanted = list();
    run("nft", "flush ruleset");
    NftFilter::open().unwrap().follow(&FilterSpec::default()).unwrap();
    assert_eq!(list(), wanted);
}

#[test]
fn levels_let_pass_what_their_rows_say() {
    if !is_alone(module_path!(), "levels_let_pass_what_their_rows_say") {
        return;
    }
    let mut bridge = Bridge::new(Trust::Open);
    for row in ROWS {
        bridge.trust(row.trust);
        for protocol in [Protocol::Tcp, Protocol::Udp] {
            let passes = |from, to| bridge.passes(protocol, from, to);
            let found = [
                passes((&FIRST, 1000), (&OUTSIDE, 53)),
                passes((&FIRST, 1000), (&SECOND, SSH)),
                passes((&FIRST, 1000), (&SECOND, WEB)),
                passes((&OUTSIDE, 5000), (&FIRST, WEB)),
                passes((&OUTSIDE, 5000), (&FIRST, SSH)),
            ];
            let wanted = [row.out, row.peer, row.peer_at_port, row.outside_at_port, row.outside];
            assert_eq!(found, wanted, "{protocol:?} {row:?}");
        }
    }
}

#[test]
fn whom_a_machine_spoke_with_outlives_changes_and_switches() {
    if !is_alone(module_path!(), "whom_a_machine_spoke_with_outlives_changes_and_switches") {
        return;
    }
    let mut bridge = Bridge::new(Trust::Published);
    let answers =
        |bridge: &Bridge, port| bridge.passes(Protocol::Udp, (&OUTSIDE, 53), (&FIRST, port));
    assert!(!answers(&bridge, 1000));
    assert!(bridge.passes(Protocol::Udp, (&FIRST, 1000), (&OUTSIDE, 53)));
    assert!(answers(&bridge, 1000) && !answers(&bridge, 1001));
    bridge.guard(&FIRST).ports.insert((Protocol::Udp, 2000), 2000);
    bridge.follow();
    assert!(answers(&bridge, 1000) && answers(&bridge, 2000) && !answers(&bridge, 1001));
    bridge.filter = NftFilter::open().unwrap();
    assert!(answers(&bridge, 1000) && !answers(&bridge, 1001), "before it follows");
    bridge.follow();
    assert!(answers(&bridge, 1000) && answers(&bridge, 2000) && !answers(&bridge, 1001));
}

#[test]
fn any_dhcp_server_may_answer_who_has_a_lent_address() {
    if !is_alone(module_path!(), "any_dhcp_server_may_answer_who_has_a_lent_address") {
        return;
    }
    let mut bridge = Bridge::new(Trust::Outbound);
    let answers =
        |bridge: &Bridge, from, to| bridge.passes(Protocol::Udp, (&OUTSIDE, from), (&FIRST, to));
    assert!(!answers(&bridge, 67, 68));
    bridge.guard(&FIRST).lent = true;
    bridge.follow();
    assert_eq!(
        [(67, 68), (67, 69), (66, 68)].map(|(from, to)| answers(&bridge, from, to)),
        [true, false, false]
    );
}

#[test]
fn a_port_has_another_number_outside() {
    if !is_alone(module_path!(), "a_port_has_another_number_outside") {
        return;
    }
    let mut bridge = Bridge::new(Trust::Published);
    for trust in [Trust::Published, Trust::Open] {
        bridge.trust(trust);
        for protocol in [Protocol::Tcp, Protocol::Udp] {
            bridge.guard(&FIRST).ports = [((protocol, 8080), WEB)].into();
            bridge.follow();
            let asked = frame(protocol, (&OUTSIDE, 5000), (&FIRST, 8080));
            let asked = bridge.pass(&OUTSIDE, &FIRST, &asked).unwrap();
            assert_eq!(ports(protocol, &OUTSIDE, &FIRST, &asked), (5000, WEB));
            let answer = frame(protocol, (&FIRST, WEB), (&OUTSIDE, 5000));
            let answer = bridge.pass(&FIRST, &OUTSIDE, &answer).unwrap();
            assert_eq!(ports(protocol, &FIRST, &OUTSIDE, &answer), (8080, 5000));
        }
        // A UDP datagram without a checksum must stay without a checksum.
        let mut bare = frame(Protocol::Udp, (&OUTSIDE, 5000), (&FIRST, 8080));
        bare[HEADS + 6..HEADS + 8].fill(0);
        let arrived = bridge.pass(&OUTSIDE, &FIRST, &bare).unwrap();
        assert_eq!(arrived[HEADS + 2..HEADS + 8], [0, 80, 0, 8, 0, 0]);
    }
}

#[test]
fn disguises_are_dropped_and_counted() {
    if !is_alone(module_path!(), "disguises_are_dropped_and_counted") {
        return;
    }
    let bridge = Bridge::new(Trust::Open);
    let honest = frame(Protocol::Tcp, (&FIRST, 1000), (&SECOND, WEB));
    assert!(bridge.pass(&FIRST, &SECOND, &honest).is_some());
    // Let the bridge learn the second VM's port. A flooded frame would be counted as dropped more
    // than once.
    assert!(bridge.passes(Protocol::Tcp, (&SECOND, 1000), (&FIRST, WEB)));
    let changed = |at: usize, bytes: &[u8]| {
        let mut frame = honest.clone();
        frame[at..at + bytes.len()].copy_from_slice(bytes);
        frame
    };
    let tagged = [&honest[..12], &[0x81, 0, 0, 5], &honest[12..]].concat();
    // An unsolicited ARP reply that claims the second VM's address.
    let head = [&SECOND.mac[..], &FIRST.mac, &[8, 6, 0, 1, 8, 0, 6, 4, 0, 2]].concat();
    let claim = [&head[..], &FIRST.mac, &SECOND.address.octets(), &[0; 10]].concat();
    let rows = [
        (&FIRST, "mac", changed(6, &SECOND.mac)),
        (&FIRST, "mac", changed(6, &GATEWAY_MAC)),
        (&OUTSIDE, "mac", changed(6, &GATEWAY_MAC)),
        (&FIRST, "address", changed(26, &SECOND.address.octets())),
        (&FIRST, "address", claim),
        (&FIRST, "receiver", changed(12, &[0x86, 0xdd])),
        (&FIRST, "receiver", changed(12, &[0x88, 0xb5])),
        (&FIRST, "tag", tagged),
    ];
    let counted = |reason: &str| bridge.filter.dropped().unwrap()[reason];
    for (from, reason, frame) in rows {
        let before = counted(reason);
        bridge.write(from.tap, &frame);
        bridge.write(TRUNK, &marker(&SECOND));
        assert!(bridge.before_marker(&SECOND).unwrap().is_empty(), "{reason}");
        assert_eq!(counted(reason), before + 1, "{reason}");
    }
}

#[test]
fn a_guest_hears_nothing_of_its_host() {
    if !is_alone(module_path!(), "a_guest_hears_nothing_of_its_host") {
        return;
    }
    let bridge = Bridge::new(Trust::Open);
    run("ip", "address add 192.0.2.1/24 dev bn7");
    let question = [0, 1, 8, 0, 6, 4, 0, 1];
    let asked = |end: &End| {
        let sender = [&end.mac[..], &end.address.octets()].concat();
        let ends = [&sender[..], &[0; 6], &[192, 0, 2, 1]].concat();
        let frame = [&[0xff; 6][..], &end.mac, &[8, 6], &question, &ends].concat();
        bridge.write(end.tap, &frame);
        bridge.write(TRUNK, &marker(end));
        !bridge.before_marker(end).unwrap().is_empty()
    };
    assert!(asked(&OUTSIDE), "the host answers who is no guest");
    assert!(!asked(&FIRST));
}

#[test]
fn a_limited_machine_is_held_to_its_rate() {
    if !is_alone(module_path!(), "a_limited_machine_is_held_to_its_rate") {
        return;
    }
    let mut bridge = Bridge::new(Trust::Open);
    let mut large = frame(Protocol::Udp, (&FIRST, 1000), (&SECOND, WEB));
    large.resize(1400, 0);
    let length = u16::try_from(large.len() - 14).unwrap();
    let mut packet = Ipv4Packet::new_unchecked(&mut large[14..]);
    packet.set_total_len(length);
    packet.fill_checksum();
    let mut datagram = UdpPacket::new_unchecked(packet.payload_mut());
    datagram.set_len(length - 20);
    datagram.set_checksum(0);
    let arrived = |bridge: &Bridge| {
        for _ in 0..800 {
            bridge.write(FIRST.tap, &large);
        }
        bridge.write(TRUNK, &marker(&SECOND));
        bridge.before_marker(&SECOND).unwrap().len()
    };
    assert_eq!(arrived(&bridge), 800);
    for rates in [Rates { out: 1, into: 0 }, Rates { out: 0, into: 1 }] {
        let limited = if rates.out == 0 { SECOND } else { FIRST };
        bridge.trust(Trust::Open);
        bridge.guard(&limited).rates = rates;
        bridge.follow();
        assert!((300..500).contains(&arrived(&bridge)), "{rates:?}");
    }
    // nftables limits broadcasts only if they reach an external network.
    large[..6].fill(0xff);
    for (asks, expected) in [(false, 0..=0), (true, 100..=400)] {
        bridge.trust(Trust::Open);
        bridge.guard(&FIRST).asks = asks;
        bridge.follow();
        let lost = || bridge.filter.dropped().unwrap()["too_many"];
        let before = lost();
        (0..600).for_each(|_| bridge.write(FIRST.tap, &large));
        bridge.write(TRUNK, &marker(&SECOND));
        bridge.before_marker(&SECOND).expect("markers always pass");
        assert!(expected.contains(&(lost() - before)), "{asks}");
    }
}

#[test]
fn a_refused_batch_changes_nothing_and_the_next_one_mends_it() {
    if !is_alone(module_path!(), "a_refused_batch_changes_nothing_and_the_next_one_mends_it") {
        return;
    }
    let mut bridge = Bridge::new(Trust::Closed);
    let list = || run("nft", "--stateless list ruleset");
    // Flush the set externally, so that deleting its elements fails.
    run("nft", "flush set bridge berth closed");
    let before = list();
    for end in [FIRST, SECOND] {
        bridge.guard(&end).trust = Trust::Outbound;
    }
    let refused = bridge.filter.follow(&bridge.guards).unwrap_err();
    assert_eq!(refused.kind(), io::ErrorKind::NotFound);
    assert_eq!(list(), before);
    bridge.follow();
    assert!(bridge.passes(Protocol::Tcp, (&FIRST, 1000), (&OUTSIDE, WEB)));
    assert!(!bridge.passes(Protocol::Tcp, (&OUTSIDE, 1000), (&FIRST, WEB)));
}

#[test]
fn rules_come_back_when_somebody_removes_all_of_the_host() {
    if !is_alone(module_path!(), "rules_come_back_when_somebody_removes_all_of_the_host") {
        return;
    }
    let mut bridge = Bridge::new(Trust::Closed);
    let passes = |bridge: &Bridge| bridge.passes(Protocol::Tcp, (&FIRST, 1000), (&SECOND, WEB));
    assert!(!passes(&bridge));
    run("nft", "flush ruleset");
    assert!(passes(&bridge));
    bridge.follow();
    assert!(!passes(&bridge));
    // Simulate another release's set with the same name and a different type.
    run("nft", "flush ruleset");
    run("nft", "add table bridge berth");
    run("nft", "add set bridge berth macs { type ipv4_addr ; }");
    bridge.follow();
    assert!(!passes(&bridge));
}
