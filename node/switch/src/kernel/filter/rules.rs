//! The chains of both tables, as data. `rules.nft` in this directory has the same rules in `nft`
//! syntax. Pure.
//!
//! ```text
//! prerouting ─► machine             source MAC and address checks; outbound trust level
//! input                             guest traffic never reaches this host
//! forward                           tagged frames go only to and from trunks
//! postrouting ─► guarded ─► ports   inbound trust level; port translation
//! ```
//!
//! The chains do not depend on which VMs exist. [`super::sets`] holds the per-VM data.

use super::expressions::{
    ARP_ADDRESS, ARP_MAC, FRAGMENT, FRAGMENT6, FROM_ADDRESS, FROM_ADDRESS6, FROM_MAC, FROM_PORT,
    FrameField, ICMP_TYPE, INTO, KIND, LAYER, ND_TARGET, NftRule, OUT_OF, PROTOCOL, TCP_FLAGS,
    TO_ADDRESS, TO_ADDRESS6, TO_MAC, TO_PORT, UDP_CHECKSUM, rule,
};
use crate::fabric::DropReason;
use berth_model::network::GATEWAY_MAC;
use netlink_packet_netfilter::NetfilterProtoFamily;
use netlink_packet_netfilter::nftables::InetHookNumber;

/// Family of the table that filters bridged frames.
pub const BRIDGE: NetfilterProtoFamily = NetfilterProtoFamily::Bridge;
/// Family of the table that filters packets addressed to this host.
pub const HOST: NetfilterProtoFamily = NetfilterProtoFamily::Inet;

/// EtherTypes.
const IP: &[u8] = &[0x08, 0x00];
const ARP: &[u8] = &[0x08, 0x06];
const IP6: &[u8] = &[0x86, 0xdd];
const TAGGED: &[u8] = &[0x81, 0x00];
/// Mask of the group bit, which is set in broadcast and multicast MACs.
const GROUP: &[u8] = &[1, 0, 0, 0, 0, 0];
/// IP protocol numbers.
const TCP: &[u8] = &[6];
const UDP: &[u8] = &[17];
const ICMP: &[u8] = &[1];
const ICMP6: &[u8] = &[58];
/// ICMP and ICMPv6 message types.
const ECHO: &[u8] = &[8];
const ECHO6: &[u8] = &[128];
const ROUTER: &[u8] = &[134];
const NEIGHBOUR: &[u8] = &[136];
const REDIRECT: &[u8] = &[137];
const SOLICITATION: &[u8] = &[135];
/// DHCP ports.
const SERVER: &[u8] = &[0, 67];
const CLIENT: &[u8] = &[0, 68];
/// The checksum field of a UDP datagram without a checksum.
const NONE: &[u8] = &[0, 0];

pub struct Chain {
    pub family: NetfilterProtoFamily,
    pub name: &'static str,
    /// The hook and priority of a base chain. `None` for a chain that only other chains call.
    pub hook: Option<(InetHookNumber, i32)>,
    pub rules: Vec<NftRule>,
}

pub fn chains() -> Vec<Chain> {
    let chain = |name, hook, rules| Chain { family: BRIDGE, name, hook, rules };
    vec![
        chain("prerouting", Some((InetHookNumber::PreRouting, -200)), prerouting()),
        chain("machine", None, machine()),
        chain("input", Some((InetHookNumber::LocalIn, -200)), input()),
        chain("forward", Some((InetHookNumber::Forward, 0)), forward()),
        chain("postrouting", Some((InetHookNumber::PostRouting, 0)), postrouting()),
        chain("guarded", None, guarded()),
        chain("ports", None, ports()),
        Chain {
            family: HOST,
            name: "input",
            hook: Some((InetHookNumber::LocalIn, 0)),
            rules: vec![
                unknown_senders(2, FROM_ADDRESS, "hosts"),
                unknown_senders(10, FROM_ADDRESS6, "hosts6"),
            ],
        },
    ]
}

fn prerouting() -> Vec<NftRule> {
    vec![
        // Stop devices on an external network from spoofing the gateway's MAC, which all trust
        // levels accept.
        rule().is(FROM_MAC, &GATEWAY_MAC).not_among(&[OUT_OF], "trunks").lost(DropReason::Mac),
        rule().among(&[OUT_OF], "machines").jump("machine"),
    ]
}

fn machine() -> Vec<NftRule> {
    let mut rules = vec![
        rule().not_among(&[OUT_OF, FROM_MAC], "macs").lost(DropReason::Mac),
        // Tagged frames come from additional NICs, and the switch filters them.
        rule().is(KIND, TAGGED).accept(),
        rule().has(TO_MAC, GROUP).among(&[OUT_OF], "loud").lost(DropReason::TooMany),
        rule().differs(KIND, ARP).among(&[OUT_OF], "slow_out").lost(DropReason::Full),
        sender(ARP, &[OUT_OF, ARP_MAC, ARP_ADDRESS], "senders"),
        sender(IP, &[OUT_OF, FROM_MAC, FROM_ADDRESS], "senders"),
        rule().is(KIND, IP6).not_among(&[OUT_OF], "speakers6").lost(DropReason::Receiver),
        sender(IP6, &[OUT_OF, FROM_MAC, FROM_ADDRESS6], "senders6"),
        // A router advertisement from a guest would misdirect all other guests.
        icmp6().is(ICMP_TYPE, ROUTER).lost(DropReason::Address),
        icmp6().is(ICMP_TYPE, REDIRECT).lost(DropReason::Address),
        announced(),
        rule().differs(KIND, ARP).differs(KIND, IP).differs(KIND, IP6).lost(DropReason::Receiver),
        rule().among(&[OUT_OF], "closed").lost(DropReason::Trust),
        initiates_inside(IP).lost(DropReason::Trust),
        initiates_inside(IP6).differs(PROTOCOL, ICMP6).lost(DropReason::Trust),
        // Neighbour solicitations must pass, so that the guest can find the gateway.
        initiates_inside(IP6)
            .is(PROTOCOL, ICMP6)
            .differs(ICMP_TYPE, SOLICITATION)
            .lost(DropReason::Trust),
        leaves(IP, TO_ADDRESS, "fellows"),
        leaves(IP6, TO_ADDRESS6, "fellows6"),
    ];
    rules.extend(renumbered(OUT_OF, FROM_PORT, "back"));
    rules.push(rule().among(&[OUT_OF], "open").accept());
    rules.extend(track_udp(IP, TO_ADDRESS, "spoken"));
    rules.extend(track_udp(IP6, TO_ADDRESS6, "spoken6"));
    rules
}

/// Drops guest traffic to the host. The host answers ARP for all its addresses on every interface,
/// including bridges, so local guests and guests behind a VXLAN could otherwise reach the host's
/// services.
fn input() -> Vec<NftRule> {
    vec![rule().among(&[OUT_OF], "sealed").dropped()]
}

/// Allows tagged frames only between a VM and a trunk. Otherwise another VM on the bridge would
/// receive a tagged frame as traffic of a different network. Bridges that berth does not own are
/// unaffected.
fn forward() -> Vec<NftRule> {
    let tagged = || rule().is(KIND, TAGGED);
    vec![
        tagged().among(&[OUT_OF], "machines").not_among(&[INTO], "trunks").lost(DropReason::Tag),
        tagged().not_among(&[OUT_OF], "trunks").among(&[INTO], "machines").lost(DropReason::Tag),
    ]
}

fn postrouting() -> Vec<NftRule> {
    vec![rule().among(&[INTO], "machines").jump("guarded")]
}

fn guarded() -> Vec<NftRule> {
    let udp = |kind| rule().is(KIND, kind).is(PROTOCOL, UDP);
    vec![
        rule().differs(KIND, IP).differs(KIND, IP6).accept(),
        rule().among(&[INTO], "slow_into").lost(DropReason::Full),
        rule().among(&[INTO], "closed").lost(DropReason::Trust),
        // The switch has already filtered frames from the gateway.
        rule().is(FROM_MAC, &GATEWAY_MAC).accept(),
        rule().among(&[INTO], "open").goto("ports"),
        // A different DHCP server may answer the renewal of a lease.
        udp(IP).is(FROM_PORT, SERVER).is(TO_PORT, CLIENT).among(&[INTO], "lent").accept(),
        // Non-initial fragments have no ports, and are useless without the first fragment.
        rule().is(KIND, IP).has(FRAGMENT, &[0x1f, 0xff]).accept(),
        rule().is(KIND, IP6).has(FRAGMENT6, &[0xff, 0xf8]).accept(),
        // Accept all TCP segments except an initial SYN.
        rule().is(PROTOCOL, TCP).masked_is_not(TCP_FLAGS, &[0x12], &[0x02]).goto("ports"),
        udp(IP).among(&[INTO, FROM_ADDRESS, FROM_PORT, TO_PORT], "spoken").goto("ports"),
        udp(IP6).among(&[INTO, FROM_ADDRESS6, FROM_PORT, TO_PORT], "spoken6").goto("ports"),
        rule().is(KIND, IP).is(PROTOCOL, ICMP).differs(ICMP_TYPE, ECHO).accept(),
        icmp6().differs(ICMP_TYPE, ECHO6).accept(),
        rule().is(KIND, IP).among(&[INTO, FROM_ADDRESS], "fellows").accept(),
        rule().is(KIND, IP6).among(&[INTO, FROM_ADDRESS6], "fellows6").accept(),
        rule().among(&[INTO, PROTOCOL, TO_PORT], "published").goto("ports"),
        rule().lost(DropReason::Trust),
    ]
}

fn ports() -> Vec<NftRule> {
    renumbered(INTO, TO_PORT, "renumber").into()
}

fn icmp6() -> NftRule {
    rule().is(KIND, IP6).is(PROTOCOL, ICMP6)
}

/// Drops frames with a spoofed source.
fn sender(kind: &[u8], key: &[FrameField], set: &str) -> NftRule {
    rule().is(KIND, kind).not_among(key, set).lost(DropReason::Address)
}

/// Matches frames that a VM at trust level `outbound` sends to peers on its network.
fn initiates_inside(kind: &[u8]) -> NftRule {
    rule().is(KIND, kind).among(&[OUT_OF], "outbound").differs(TO_MAC, &GATEWAY_MAC)
}

/// Drops frames that a VM at trust level `peers` sends outside its subnet.
fn leaves(kind: &[u8], to: FrameField, fellows: &str) -> NftRule {
    let sent = rule().is(KIND, kind).among(&[OUT_OF], "peers");
    sent.not_among(&[OUT_OF, to], fellows).lost(DropReason::Trust)
}

/// Drops neighbour advertisements for addresses that the VM does not own. `nft` has no syntax for
/// this rule.
fn announced() -> NftRule {
    let said = icmp6().is(ICMP_TYPE, NEIGHBOUR);
    said.not_among(&[OUT_OF, FROM_MAC, ND_TARGET], "senders6").lost(DropReason::Address)
}

/// Records a VM's UDP peers. New peers are rate-limited, because all VMs share the set.
fn track_udp(kind: &[u8], to: FrameField, set: &str) -> [NftRule; 2] {
    let key = [OUT_OF, to, TO_PORT, FROM_PORT];
    let udp = || rule().is(KIND, kind).is(PROTOCOL, UDP);
    [
        udp().not_among(&key, set).among(&[OUT_OF], "talkative").lost(DropReason::TooMany),
        udp().remember(&key, set),
    ]
}

/// Rewrites a port to its value in `map`, if there is an entry.
fn renumbered(interface: FrameField, port: FrameField, map: &str) -> [NftRule; 3] {
    let key = [interface, PROTOCOL, port];
    let udp = || rule().is(PROTOCOL, UDP);
    [
        rule().is(PROTOCOL, TCP).renumber(&key, map, port, Some(16)),
        udp().is(UDP_CHECKSUM, NONE).renumber(&key, map, port, None),
        udp().differs(UDP_CHECKSUM, NONE).renumber(&key, map, port, Some(6)),
    ]
}

/// Drops VXLAN packets from unknown hosts. `layer` is the netfilter protocol number of IPv4 or
/// IPv6.
fn unknown_senders(layer: u8, from: FrameField, hosts: &str) -> NftRule {
    let arrived = rule().is(LAYER, &[layer]).is(PROTOCOL, UDP).among(&[TO_PORT], "vxlans");
    arrived.not_among(&[from], hosts).lost(DropReason::Mac)
}
