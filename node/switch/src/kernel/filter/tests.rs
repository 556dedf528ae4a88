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
const HEADERS_LEN: usize = 34;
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

fn run(program: &str, args: &str) -> String {
    let output = Command::new(program).args(args.split(' ')).output();
    let output = output.unwrap_or_else(|error| panic!("{program}: {error}"));
    assert!(output.status.success(), "{program} {args}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// A bridge with taps for two VMs, the switch's trunk and the external network.
struct Bridge {
    taps: BTreeMap<&'static str, OwnedFd>,
    filter: NftFilter,
    spec: FilterSpec,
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
        let mut bridge = Bridge { taps, filter, spec: FilterSpec::default() };
        bridge.spec.trunks.insert(TRUNK.to_owned());
        bridge.trust(trust);
        for end in [FIRST, SECOND, OUTSIDE] {
            let is_there = (0..100).any(|_| {
                bridge.write(TRUNK, &marker(&end));
                bridge.before_marker(&end).is_some()
            });
            assert!(is_there, "frames do not reach port {}", end.tap);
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
                peer_subnet: (trust == Trust::Peers).then_some(SUBNET),
                uses_dhcp: false,
                floods: false,
                rates: Rates::default(),
            };
            self.spec.vms.insert(end.tap.to_owned(), guard);
        }
        self.apply();
    }

    fn guard(&mut self, end: &End) -> &mut NicFilterSpec {
        self.spec.vms.get_mut(end.tap).unwrap()
    }

    fn apply(&mut self) {
        self.filter.apply(&self.spec).unwrap();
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

    /// Reads `to`'s tap until the marker frame that ends a test transmission. Returns the frames
    /// before the marker, or `None` if the marker never arrives.
    fn before_marker(&self, to: &End) -> Option<Vec<Vec<u8>>> {
        let tap = &self.taps[to.tap];
        let mut found = Vec::new();
        let wait = Timespec { tv_sec: 1, tv_nsec: 0 };
        while poll(&mut [PollFd::new(tap, PollFlags::IN)], Some(&wait)).unwrap() > 0 {
            let mut buffer = vec![0; 2048];
            let length = rustix::io::read(tap, buffer.as_mut_slice()).unwrap();
            buffer.truncate(length);
            if buffer.starts_with(&marker(to)[..14]) {
                return Some(found);
            }
            // Keep only frames addressed to `to`. The bridge also floods frames for destinations
            // that it has not learned.
            if buffer.starts_with(&to.mac) {
                found.push(buffer);
            }
        }
        None
    }
}

/// Builds the frame that marks the end of a test transmission. It is ARP from the gateway's MAC,
/// which passes at every trust level.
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
    let header = Ipv4Repr {
        src_addr: from.0.address,
        dst_addr: to.0.address,
        next_header,
        payload_len: content.len(),
        hop_limit: 64,
    };
    let mut bytes = vec![0; header.buffer_len()];
    let mut packet = Ipv4Packet::new_unchecked(bytes.as_mut_slice());
    header.emit(&mut packet, &ChecksumCapabilities::default());
    bytes.extend(content);
    framed(&bytes, from.0.mac, to.0.mac)
}

/// Returns the source and destination port of a frame, and asserts that its checksum is valid.
fn ports(protocol: Protocol, from: &End, to: &End, frame: &[u8]) -> (u16, u16) {
    let (source, target) = (IpAddress::from(from.address), IpAddress::from(to.address));
    match protocol {
        Protocol::Tcp => {
            let segment = TcpPacket::new_checked(&frame[HEADERS_LEN..]).unwrap();
            assert!(segment.verify_checksum(&source, &target));
            (segment.src_port(), segment.dst_port())
        }
        Protocol::Udp => {
            let datagram = UdpPacket::new_checked(&frame[HEADERS_LEN..]).unwrap();
            assert!(datagram.verify_checksum(&source, &target));
            (datagram.src_port(), datagram.dst_port())
        }
    }
}

#[test]
fn installed_rules_match_rules_nft_file() {
    if !is_alone(module_path!(), "installed_rules_match_rules_nft_file") {
        return;
    }
    // Skip the one rule that `nft` has no syntax for.
    let list = || {
        let text = run("nft", "list ruleset");
        text.lines().filter(|line| !line.contains("@th,")).collect::<Vec<_>>().join("\n")
    };
    let read = concat!(env!("CARGO_MANIFEST_DIR"), "/src/kernel/filter/rules.nft");
    run("nft", &format!("-f {read}"));
    let expected = list();
    run("nft", "flush ruleset");
    NftFilter::open().unwrap().apply(&FilterSpec::default()).unwrap();
    assert_eq!(list(), expected);
}

#[test]
fn nftables_filter_enforces_trust_level_table() {
    if !is_alone(module_path!(), "nftables_filter_enforces_trust_level_table") {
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
            let expected = [row.out, row.peer, row.peer_at_port, row.outside_at_port, row.outside];
            assert_eq!(found, expected, "{protocol:?} {row:?}");
        }
    }
}

#[test]
fn udp_peers_survive_filter_updates_and_switch_restarts() {
    if !is_alone(module_path!(), "udp_peers_survive_filter_updates_and_switch_restarts") {
        return;
    }
    let mut bridge = Bridge::new(Trust::Published);
    let answers =
        |bridge: &Bridge, port| bridge.passes(Protocol::Udp, (&OUTSIDE, 53), (&FIRST, port));
    assert!(!answers(&bridge, 1000));
    assert!(bridge.passes(Protocol::Udp, (&FIRST, 1000), (&OUTSIDE, 53)));
    assert!(answers(&bridge, 1000) && !answers(&bridge, 1001));
    bridge.guard(&FIRST).ports.insert((Protocol::Udp, 2000), 2000);
    bridge.apply();
    assert!(answers(&bridge, 1000) && answers(&bridge, 2000) && !answers(&bridge, 1001));
    bridge.filter = NftFilter::open().unwrap();
    assert!(
        answers(&bridge, 1000) && !answers(&bridge, 1001),
        "UDP peers are kept before the reopened filter is applied"
    );
    bridge.apply();
    assert!(answers(&bridge, 1000) && answers(&bridge, 2000) && !answers(&bridge, 1001));
}

#[test]
fn dhcp_replies_pass_only_for_leased_addresses() {
    if !is_alone(module_path!(), "dhcp_replies_pass_only_for_leased_addresses") {
        return;
    }
    let mut bridge = Bridge::new(Trust::Outbound);
    let answers =
        |bridge: &Bridge, from, to| bridge.passes(Protocol::Udp, (&OUTSIDE, from), (&FIRST, to));
    assert!(!answers(&bridge, 67, 68));
    bridge.guard(&FIRST).uses_dhcp = true;
    bridge.apply();
    assert_eq!(
        [(67, 68), (67, 69), (66, 68)].map(|(from, to)| answers(&bridge, from, to)),
        [true, false, false]
    );
}

#[test]
fn published_port_is_rewritten_in_both_directions() {
    if !is_alone(module_path!(), "published_port_is_rewritten_in_both_directions") {
        return;
    }
    let mut bridge = Bridge::new(Trust::Published);
    for trust in [Trust::Published, Trust::Open] {
        bridge.trust(trust);
        for protocol in [Protocol::Tcp, Protocol::Udp] {
            bridge.guard(&FIRST).ports = [((protocol, 8080), WEB)].into();
            bridge.apply();
            let request = frame(protocol, (&OUTSIDE, 5000), (&FIRST, 8080));
            let request = bridge.pass(&OUTSIDE, &FIRST, &request).unwrap();
            assert_eq!(ports(protocol, &OUTSIDE, &FIRST, &request), (5000, WEB));
            let answer = frame(protocol, (&FIRST, WEB), (&OUTSIDE, 5000));
            let answer = bridge.pass(&FIRST, &OUTSIDE, &answer).unwrap();
            assert_eq!(ports(protocol, &FIRST, &OUTSIDE, &answer), (8080, 5000));
        }
        // A UDP datagram without a checksum must stay without a checksum.
        let mut bare = frame(Protocol::Udp, (&OUTSIDE, 5000), (&FIRST, 8080));
        bare[HEADERS_LEN + 6..HEADERS_LEN + 8].fill(0);
        let arrived = bridge.pass(&OUTSIDE, &FIRST, &bare).unwrap();
        assert_eq!(arrived[HEADERS_LEN + 2..HEADERS_LEN + 8], [0, 80, 0, 8, 0, 0]);
    }
}

#[test]
fn spoofed_frames_are_dropped_and_counted() {
    if !is_alone(module_path!(), "spoofed_frames_are_dropped_and_counted") {
        return;
    }
    let bridge = Bridge::new(Trust::Open);
    let valid = frame(Protocol::Tcp, (&FIRST, 1000), (&SECOND, WEB));
    assert!(bridge.pass(&FIRST, &SECOND, &valid).is_some());
    // Send a frame from the second VM, so that the bridge learns its port. Otherwise frames to that
    // VM would be flooded, and one drop would be counted once per port.
    assert!(bridge.passes(Protocol::Tcp, (&SECOND, 1000), (&FIRST, WEB)));
    let changed = |at: usize, bytes: &[u8]| {
        let mut frame = valid.clone();
        frame[at..at + bytes.len()].copy_from_slice(bytes);
        frame
    };
    let tagged = [&valid[..12], &[0x81, 0, 0, 5], &valid[12..]].concat();
    // An unsolicited ARP reply that claims the second VM's address.
    let header = [&SECOND.mac[..], &FIRST.mac, &[8, 6, 0, 1, 8, 0, 6, 4, 0, 2]].concat();
    let claim = [&header[..], &FIRST.mac, &SECOND.address.octets(), &[0; 10]].concat();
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
fn host_does_not_answer_arp_from_guests() {
    if !is_alone(module_path!(), "host_does_not_answer_arp_from_guests") {
        return;
    }
    let bridge = Bridge::new(Trust::Open);
    run("ip", "address add 192.0.2.1/24 dev bn7");
    let question = [0, 1, 8, 0, 6, 4, 0, 1];
    let gets_reply = |end: &End| {
        let sender = [&end.mac[..], &end.address.octets()].concat();
        let ends = [&sender[..], &[0; 6], &[192, 0, 2, 1]].concat();
        let frame = [&[0xff; 6][..], &end.mac, &[8, 6], &question, &ends].concat();
        bridge.write(end.tap, &frame);
        bridge.write(TRUNK, &marker(end));
        !bridge.before_marker(end).unwrap().is_empty()
    };
    assert!(gets_reply(&OUTSIDE), "the host answers ARP requests from non-guests");
    assert!(!gets_reply(&FIRST));
}

#[test]
fn rate_limits_apply_to_bytes_and_broadcasts() {
    if !is_alone(module_path!(), "rate_limits_apply_to_bytes_and_broadcasts") {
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
        bridge.apply();
        assert!((300..500).contains(&arrived(&bridge)), "{rates:?}");
    }
    // Make the frame a broadcast. nftables rate-limits a VM's broadcasts only if they reach an
    // external network (`floods`).
    large[..6].fill(0xff);
    for (floods, expected) in [(false, 0..=0), (true, 100..=400)] {
        bridge.trust(Trust::Open);
        bridge.guard(&FIRST).floods = floods;
        bridge.apply();
        let lost = || bridge.filter.dropped().unwrap()["too_many"];
        let before = lost();
        (0..600).for_each(|_| bridge.write(FIRST.tap, &large));
        bridge.write(TRUNK, &marker(&SECOND));
        bridge.before_marker(&SECOND).expect("markers always pass");
        assert!(expected.contains(&(lost() - before)), "{floods}");
    }
}

#[test]
fn failed_batch_is_atomic_and_next_update_recovers() {
    if !is_alone(module_path!(), "failed_batch_is_atomic_and_next_update_recovers") {
        return;
    }
    let mut bridge = Bridge::new(Trust::Closed);
    let list = || run("nft", "--stateless list ruleset");
    // Empty the `closed` set with `nft`, so that the filter's next update fails when it deletes the
    // missing elements.
    run("nft", "flush set bridge berth closed");
    let before = list();
    for end in [FIRST, SECOND] {
        bridge.guard(&end).trust = Trust::Outbound;
    }
    let refused = bridge.filter.apply(&bridge.spec).unwrap_err();
    assert_eq!(refused.kind(), io::ErrorKind::NotFound);
    assert_eq!(list(), before);
    bridge.apply();
    assert!(bridge.passes(Protocol::Tcp, (&FIRST, 1000), (&OUTSIDE, WEB)));
    assert!(!bridge.passes(Protocol::Tcp, (&OUTSIDE, 1000), (&FIRST, WEB)));
}

#[test]
fn rules_are_restored_after_ruleset_flush() {
    if !is_alone(module_path!(), "rules_are_restored_after_ruleset_flush") {
        return;
    }
    let mut bridge = Bridge::new(Trust::Closed);
    let passes = |bridge: &Bridge| bridge.passes(Protocol::Tcp, (&FIRST, 1000), (&SECOND, WEB));
    assert!(!passes(&bridge));
    run("nft", "flush ruleset");
    assert!(passes(&bridge));
    bridge.apply();
    assert!(!passes(&bridge));
    // Simulate an nftables set that another berth release left behind, with the same name but a
    // different type.
    run("nft", "flush ruleset");
    run("nft", "add table bridge berth");
    run("nft", "add set bridge berth macs { type ipv4_addr ; }");
    bridge.apply();
    assert!(!passes(&bridge));
}
