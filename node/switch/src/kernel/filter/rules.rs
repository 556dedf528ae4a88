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
    ARP_ADDRESS, ARP_MAC, ETHERTYPE, FRAGMENT, FRAGMENT6, FROM_ADDRESS, FROM_ADDRESS6, FROM_MAC,
    FROM_PORT, FrameField, ICMP_TYPE, IIFNAME, ND_TARGET, NFPROTO, NftRule, OIFNAME, PROTOCOL,
    TCP_FLAGS, TO_ADDRESS, TO_ADDRESS6, TO_MAC, TO_PORT, UDP_CHECKSUM, rule,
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
const VLAN: &[u8] = &[0x81, 0x00];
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
const ROUTER_ADVERTISEMENT: &[u8] = &[134];
const NEIGHBOUR_ADVERTISEMENT: &[u8] = &[136];
const REDIRECT: &[u8] = &[137];
const SOLICITATION: &[u8] = &[135];
/// DHCP ports.
const DHCP_SERVER: &[u8] = &[0, 67];
const DHCP_CLIENT: &[u8] = &[0, 68];
/// The checksum field of a UDP datagram without a checksum.
const NO_CHECKSUM: &[u8] = &[0, 0];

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
        // Stop devices on an external network from spoofing the gateway's MAC, because VMs at every
        // trust level would receive such frames as if the gateway had sent them.
        rule()
            .is(FROM_MAC, &GATEWAY_MAC)
            .not_in_set(&[IIFNAME], "trunks")
            .count_and_drop(DropReason::Mac),
        rule().in_set(&[IIFNAME], "machines").jump("machine"),
    ]
}

fn machine() -> Vec<NftRule> {
    let mut rules = vec![
        rule().not_in_set(&[IIFNAME, FROM_MAC], "macs").count_and_drop(DropReason::Mac),
        // Accept VLAN-tagged frames here. They come from a VM's additional NICs, and the switch
        // process filters them.
        rule().is(ETHERTYPE, VLAN).accept(),
        rule()
            .has_any_bit(TO_MAC, GROUP)
            .in_set(&[IIFNAME], "loud")
            .count_and_drop(DropReason::TooMany),
        rule()
            .differs(ETHERTYPE, ARP)
            .in_set(&[IIFNAME], "slow_out")
            .count_and_drop(DropReason::Full),
        check_source(ARP, &[IIFNAME, ARP_MAC, ARP_ADDRESS], "senders"),
        check_source(IP, &[IIFNAME, FROM_MAC, FROM_ADDRESS], "senders"),
        rule()
            .is(ETHERTYPE, IP6)
            .not_in_set(&[IIFNAME], "speakers6")
            .count_and_drop(DropReason::Receiver),
        check_source(IP6, &[IIFNAME, FROM_MAC, FROM_ADDRESS6], "senders6"),
        // A router advertisement from a guest would misdirect all other guests.
        icmp6().is(ICMP_TYPE, ROUTER_ADVERTISEMENT).count_and_drop(DropReason::Address),
        icmp6().is(ICMP_TYPE, REDIRECT).count_and_drop(DropReason::Address),
        check_neighbour_advertisement(),
        rule()
            .differs(ETHERTYPE, ARP)
            .differs(ETHERTYPE, IP)
            .differs(ETHERTYPE, IP6)
            .count_and_drop(DropReason::Receiver),
        rule().in_set(&[IIFNAME], "closed").count_and_drop(DropReason::Trust),
        outbound_to_peer(IP).count_and_drop(DropReason::Trust),
        outbound_to_peer(IP6).differs(PROTOCOL, ICMP6).count_and_drop(DropReason::Trust),
        // Drop ICMPv6 from a VM at trust level `outbound` to its peers, except neighbour
        // solicitations, which the guest needs to find the gateway.
        outbound_to_peer(IP6)
            .is(PROTOCOL, ICMP6)
            .differs(ICMP_TYPE, SOLICITATION)
            .count_and_drop(DropReason::Trust),
        restrict_to_peers(IP, TO_ADDRESS, "fellows"),
        restrict_to_peers(IP6, TO_ADDRESS6, "fellows6"),
    ];
    rules.extend(port_rewrite_rules(IIFNAME, FROM_PORT, "back"));
    rules.push(rule().in_set(&[IIFNAME], "open").accept());
    rules.extend(track_udp(IP, TO_ADDRESS, "spoken"));
    rules.extend(track_udp(IP6, TO_ADDRESS6, "spoken6"));
    rules
}

/// Drops guest traffic to the host. The host answers ARP for all its addresses on every interface,
/// including bridges, so local guests and guests behind a VXLAN could otherwise reach the host's
/// services.
fn input() -> Vec<NftRule> {
    vec![rule().in_set(&[IIFNAME], "sealed").dropped()]
}

/// Allows VLAN-tagged frames only between a VM and the bridge's trunk tap to the switch. Another VM
/// on the bridge would take the tag to select one of its own NICs, on a different network. Bridges
/// that berth does not own are unaffected.
fn forward() -> Vec<NftRule> {
    let tagged = || rule().is(ETHERTYPE, VLAN);
    vec![
        tagged()
            .in_set(&[IIFNAME], "machines")
            .not_in_set(&[OIFNAME], "trunks")
            .count_and_drop(DropReason::Tag),
        tagged()
            .not_in_set(&[IIFNAME], "trunks")
            .in_set(&[OIFNAME], "machines")
            .count_and_drop(DropReason::Tag),
    ]
}

fn postrouting() -> Vec<NftRule> {
    vec![rule().in_set(&[OIFNAME], "machines").jump("guarded")]
}

fn guarded() -> Vec<NftRule> {
    let udp = |kind| rule().is(ETHERTYPE, kind).is(PROTOCOL, UDP);
    vec![
        rule().differs(ETHERTYPE, IP).differs(ETHERTYPE, IP6).accept(),
        rule().in_set(&[OIFNAME], "slow_into").count_and_drop(DropReason::Full),
        rule().in_set(&[OIFNAME], "closed").count_and_drop(DropReason::Trust),
        // Accept frames from the gateway, because the switch process has already filtered them.
        rule().is(FROM_MAC, &GATEWAY_MAC).accept(),
        rule().in_set(&[OIFNAME], "open").goto("ports"),
        // Accept DHCP replies from any sender, because a lease renewal may be answered by a
        // different server than the guest asked.
        udp(IP)
            .is(FROM_PORT, DHCP_SERVER)
            .is(TO_PORT, DHCP_CLIENT)
            .in_set(&[OIFNAME], "lent")
            .accept(),
        // Accept non-initial IP fragments: they have no ports to check, and cannot be reassembled
        // if the first fragment was dropped.
        rule().is(ETHERTYPE, IP).has_any_bit(FRAGMENT, &[0x1f, 0xff]).accept(),
        rule().is(ETHERTYPE, IP6).has_any_bit(FRAGMENT6, &[0xff, 0xf8]).accept(),
        // Accept all TCP segments except an initial SYN.
        rule().is(PROTOCOL, TCP).masked_is_not(TCP_FLAGS, &[0x12], &[0x02]).goto("ports"),
        udp(IP).in_set(&[OIFNAME, FROM_ADDRESS, FROM_PORT, TO_PORT], "spoken").goto("ports"),
        udp(IP6).in_set(&[OIFNAME, FROM_ADDRESS6, FROM_PORT, TO_PORT], "spoken6").goto("ports"),
        rule().is(ETHERTYPE, IP).is(PROTOCOL, ICMP).differs(ICMP_TYPE, ECHO).accept(),
        icmp6().differs(ICMP_TYPE, ECHO6).accept(),
        rule().is(ETHERTYPE, IP).in_set(&[OIFNAME, FROM_ADDRESS], "fellows").accept(),
        rule().is(ETHERTYPE, IP6).in_set(&[OIFNAME, FROM_ADDRESS6], "fellows6").accept(),
        rule().in_set(&[OIFNAME, PROTOCOL, TO_PORT], "published").goto("ports"),
        rule().count_and_drop(DropReason::Trust),
    ]
}

fn ports() -> Vec<NftRule> {
    port_rewrite_rules(OIFNAME, TO_PORT, "renumber").into()
}

fn icmp6() -> NftRule {
    rule().is(ETHERTYPE, IP6).is(PROTOCOL, ICMP6)
}

/// Drops frames with a spoofed source.
fn check_source(kind: &[u8], key: &[FrameField], set: &str) -> NftRule {
    rule().is(ETHERTYPE, kind).not_in_set(key, set).count_and_drop(DropReason::Address)
}

/// Matches frames that a VM at trust level `outbound` sends to peers on its network.
fn outbound_to_peer(kind: &[u8]) -> NftRule {
    rule().is(ETHERTYPE, kind).in_set(&[IIFNAME], "outbound").differs(TO_MAC, &GATEWAY_MAC)
}

/// Drops frames that a VM at trust level `peers` sends outside its subnet.
fn restrict_to_peers(kind: &[u8], to: FrameField, peer_set: &str) -> NftRule {
    let sent = rule().is(ETHERTYPE, kind).in_set(&[IIFNAME], "peers");
    sent.not_in_set(&[IIFNAME, to], peer_set).count_and_drop(DropReason::Trust)
}

/// Drops neighbour advertisements for addresses that the VM does not own. `nft` has no syntax for
/// this rule.
fn check_neighbour_advertisement() -> NftRule {
    let advertisement = icmp6().is(ICMP_TYPE, NEIGHBOUR_ADVERTISEMENT);
    advertisement
        .not_in_set(&[IIFNAME, FROM_MAC, ND_TARGET], "senders6")
        .count_and_drop(DropReason::Address)
}

/// Builds the rules that record in `set` where a VM sends UDP datagrams, so that replies are
/// accepted. New entries are rate-limited per VM, because all VMs share the set.
fn track_udp(kind: &[u8], to: FrameField, set: &str) -> [NftRule; 2] {
    let key = [IIFNAME, to, TO_PORT, FROM_PORT];
    let udp = || rule().is(ETHERTYPE, kind).is(PROTOCOL, UDP);
    [
        udp()
            .not_in_set(&key, set)
            .in_set(&[IIFNAME], "talkative")
            .count_and_drop(DropReason::TooMany),
        udp().update_set(&key, set),
    ]
}

/// Rewrites a port to its value in `map`, if there is an entry.
fn port_rewrite_rules(interface: FrameField, port: FrameField, map: &str) -> [NftRule; 3] {
    let key = [interface, PROTOCOL, port];
    let udp = || rule().is(PROTOCOL, UDP);
    [
        rule().is(PROTOCOL, TCP).rewrite_port(&key, map, port, Some(16)),
        udp().is(UDP_CHECKSUM, NO_CHECKSUM).rewrite_port(&key, map, port, None),
        udp().differs(UDP_CHECKSUM, NO_CHECKSUM).rewrite_port(&key, map, port, Some(6)),
    ]
}

/// Drops VXLAN packets from unknown hosts. `layer` is the netfilter protocol number of IPv4 or
/// IPv6.
fn unknown_senders(layer: u8, from: FrameField, hosts: &str) -> NftRule {
    let arrived = rule().is(NFPROTO, &[layer]).is(PROTOCOL, UDP).in_set(&[TO_PORT], "vxlans");
    arrived.not_in_set(&[from], hosts).count_and_drop(DropReason::Mac)
}
