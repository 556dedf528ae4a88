//! Computes the set contents of both tables from the local VMs. Pure.
//!
//! VM interface names appear only in sets, never in rules. The sets of UDP peers are filled by the
//! kernel and left alone.
//!
//! A set whose type changes must get a new name. The kernel refuses to redefine a set, and a switch
//! inherits the sets of its predecessor.

use super::rules::{BRIDGE, HOST};
use super::{FilterSpec, NicFilterSpec};
use berth_model::{Protocol, Trust};
use netlink_packet_netfilter::NetfilterProtoFamily;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// Per-VM limit on the rate of new UDP destinations that nftables records in order to accept
/// replies.
const UDP_PEER_RATE: Limit = Limit { per_second: 1000, burst: 16_384, unit: Unit::Packets };
/// Rate limit on a VM's broadcasts to an external network. It equals the switch's limit on berth
/// networks.
const BROADCAST_RATE: Limit = Limit { per_second: 200, burst: 200, unit: Unit::Packets };
/// Burst size for a rate-limited VM, in bytes: a few maximum-size packets.
const BURST_BYTES: u32 = 512 * 1024;
/// The IPv6 link-local unicast and multicast ranges, which neighbour discovery needs.
const LINK_LOCAL_UNICAST: Ipv6Range =
    (Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0), Ipv6Addr::new(0xfebf, !0, !0, !0, !0, !0, !0, !0));
const LINK_LOCAL_MULTICAST: Ipv6Range =
    (Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 0), Ipv6Addr::new(0xff02, !0, !0, !0, !0, !0, !0, !0));

type Ipv6Range = (Ipv6Addr, Ipv6Addr);

pub struct Set {
    pub family: NetfilterProtoFamily,
    pub name: &'static str,
    pub key: &'static [NftKeyType],
    pub form: SetShape,
}

/// The type of a key field, numbered as in `nft`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NftKeyType {
    Address = 7,
    Address6 = 8,
    Mac = 9,
    Protocol = 12,
    Port = 13,
    Interface = 41,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SetShape {
    Members,
    /// An interval set: each element is a range of keys.
    Ranges,
    /// A map from keys to ports.
    Ports,
    /// A set that the kernel fills. Elements expire after a minute.
    Dynamic,
}

pub const SETS: &[Set] = {
    use NftKeyType::{Address, Address6, Interface, Mac, Port, Protocol};
    use SetShape::{Dynamic, Members, Ports, Ranges};
    &[
        bridge_set("machines", &[Interface], Members),
        bridge_set("trunks", &[Interface], Members),
        bridge_set("sealed", &[Interface], Members),
        bridge_set("macs", &[Interface, Mac], Members),
        bridge_set("senders", &[Interface, Mac, Address], Members),
        bridge_set("speakers6", &[Interface], Members),
        bridge_set("senders6", &[Interface, Mac, Address6], Members),
        bridge_set("closed", &[Interface], Members),
        bridge_set("outbound", &[Interface], Members),
        bridge_set("peers", &[Interface], Members),
        bridge_set("open", &[Interface], Members),
        bridge_set("fellows", &[Interface, Address], Ranges),
        bridge_set("fellows6", &[Interface, Address6], Ranges),
        bridge_set("lent", &[Interface], Members),
        bridge_set("published", &[Interface, Protocol, Port], Members),
        bridge_set("renumber", &[Interface, Protocol, Port], Ports),
        bridge_set("back", &[Interface, Protocol, Port], Ports),
        bridge_set("slow_out", &[Interface], Members),
        bridge_set("slow_into", &[Interface], Members),
        bridge_set("talkative", &[Interface], Members),
        bridge_set("loud", &[Interface], Members),
        bridge_set("spoken", &[Interface, Address, Port, Port], Dynamic),
        bridge_set("spoken6", &[Interface, Address6, Port, Port], Dynamic),
        Set { family: HOST, name: "vxlans", key: &[Port], form: Members },
        Set { family: HOST, name: "hosts", key: &[Address], form: Members },
        Set { family: HOST, name: "hosts6", key: &[Address6], form: Members },
    ]
};

const fn bridge_set(name: &'static str, key: &'static [NftKeyType], form: SetShape) -> Set {
    Set { family: BRIDGE, name, key, form }
}

impl NftKeyType {
    pub fn length(self) -> u32 {
        match self {
            NftKeyType::Address => 4,
            NftKeyType::Address6 => 16,
            NftKeyType::Mac => 6,
            NftKeyType::Protocol => 1,
            NftKeyType::Port => 2,
            NftKeyType::Interface => super::expressions::IFNAMSIZ,
        }
    }
}

/// Set elements, by set name and key.
pub type Elements = BTreeMap<&'static str, BTreeMap<Vec<u8>, ElementData>>;

/// The data of an element, apart from its key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ElementData {
    Nothing,
    /// The last key of the element's range.
    RangeEnd(Vec<u8>),
    Port(u16),
    /// The element matches only while traffic exceeds this limit.
    OverLimit(Limit),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limit {
    pub per_second: u64,
    pub burst: u32,
    pub unit: Unit,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unit {
    Packets,
    Bytes,
}

pub fn elements(spec: &FilterSpec) -> Elements {
    let mut all = Sets::default();
    for trunk in &spec.trunks {
        all.add("trunks", &[&name(trunk)]);
    }
    let own = spec.vms.keys().chain(&spec.trunks);
    for interface in own.chain(&spec.sealed) {
        all.add("sealed", &[&name(interface)]);
    }
    for (tap, guard) in &spec.vms {
        all.add_vm(&name(tap), guard);
    }
    if let Some((port, hosts)) = &spec.vxlan {
        all.add("vxlans", &[&port.to_be_bytes()]);
        for host in hosts {
            match host {
                IpAddr::V4(host) => all.add("hosts", &[&host.octets()]),
                IpAddr::V6(host) => all.add("hosts6", &[&host.octets()]),
            }
        }
    }
    all.0
}

#[derive(Default)]
struct Sets(Elements);

impl Sets {
    fn add_vm(&mut self, tap: &[u8], guard: &NicFilterSpec) {
        self.add("machines", &[tap]);
        for mac in &guard.macs {
            self.add("macs", &[tap, mac]);
        }
        if let Some((mac, address, address6)) = &guard.sender {
            self.add("senders", &[tap, mac, &address.octets()]);
            if let Some(address6) = address6 {
                self.add("speakers6", &[tap]);
                // Also allow `::` as a source address, because IPv6 duplicate address detection
                // sends from it.
                for address in [*address6, link_local(*mac), Ipv6Addr::UNSPECIFIED] {
                    self.add("senders6", &[tap, mac, &address.octets()]);
                }
            }
        }
        self.trust(tap, guard);
        if guard.uses_dhcp {
            self.add("lent", &[tap]);
        }
        if guard.floods {
            self.put("loud", &[tap], ElementData::OverLimit(BROADCAST_RATE));
        }
        let rates = [("slow_out", guard.rates.out), ("slow_into", guard.rates.into)];
        for (set, per_second) in rates.into_iter().filter(|(_, rate)| *rate != 0) {
            let limit = Limit { per_second, burst: BURST_BYTES, unit: Unit::Bytes };
            self.put(set, &[tap], ElementData::OverLimit(limit));
        }
    }

    fn trust(&mut self, tap: &[u8], guard: &NicFilterSpec) {
        match guard.trust {
            Trust::Closed => self.add("closed", &[tap]),
            Trust::Outbound if guard.peer_subnet.is_some() => self.add("outbound", &[tap]),
            // Level `outbound` blocks traffic to peers. On an external network all other members
            // count as outside, so there is nothing to block.
            Trust::Outbound => {}
            Trust::Peers => {
                self.add("peers", &[tap]);
                self.add_peer_ranges(tap, guard);
            }
            Trust::Published => {
                for (protocol, port) in guard.ports.keys() {
                    self.add("published", &[tap, &[number(*protocol)], &port.to_be_bytes()]);
                }
                self.ports(tap, guard);
            }
            Trust::Open => {
                self.add("open", &[tap]);
                self.ports(tap, guard);
            }
        }
        if guard.trust != Trust::Open {
            self.put("talkative", &[tap], ElementData::OverLimit(UDP_PEER_RATE));
        }
    }

    fn add_peer_ranges(&mut self, tap: &[u8], guard: &NicFilterSpec) {
        let Some(subnet) = guard.peer_subnet else { return };
        let (first, last) = (subnet.address & subnet.mask(), subnet.address | !subnet.mask());
        let groups = (Ipv4Addr::new(224, 0, 0, 0), Ipv4Addr::new(239, 255, 255, 255));
        let all = (Ipv4Addr::BROADCAST, Ipv4Addr::BROADCAST);
        for (first, last) in [(first, last), groups, all] {
            self.range("fellows", tap, &first.octets(), &last.octets());
        }
        let own = guard.sender.and_then(|(_, _, address6)| address6);
        // Peers' IPv6 addresses have this VM's prefix and end with their IPv4 addresses.
        let start = own.map(|own| own.to_bits() & !u128::from(u32::MAX));
        let with = |start: u128, address: Ipv4Addr| {
            Ipv6Addr::from_bits(start | u128::from(address.to_bits()))
        };
        let peers = start.map(|start| (with(start, first), with(start, last)));
        for (first, last) in peers.into_iter().chain([LINK_LOCAL_UNICAST, LINK_LOCAL_MULTICAST]) {
            self.range("fellows6", tap, &first.octets(), &last.octets());
        }
    }

    /// Adds the mappings for ports whose published and container numbers differ. If several
    /// published ports map to one container port, all replies from that port get the lowest
    /// published number as their source port.
    fn ports(&mut self, tap: &[u8], guard: &NicFilterSpec) {
        for (&(protocol, port), &container_port) in &guard.ports {
            let key = |port: u16| concat_key(&[tap, &[number(protocol)], &port.to_be_bytes()]);
            if port == container_port {
                continue;
            }
            self.0
                .entry("renumber")
                .or_default()
                .insert(key(port), ElementData::Port(container_port));
            if guard.ports.get(&(protocol, container_port)) != Some(&container_port) {
                let back = self.0.entry("back").or_default();
                back.entry(key(container_port)).or_insert(ElementData::Port(port));
            }
        }
    }

    fn range(&mut self, set: &'static str, tap: &[u8], first: &[u8], last: &[u8]) {
        self.put(set, &[tap, first], ElementData::RangeEnd(concat_key(&[tap, last])));
    }

    fn add(&mut self, set: &'static str, key: &[&[u8]]) {
        self.put(set, key, ElementData::Nothing);
    }

    fn put(&mut self, set: &'static str, key: &[&[u8]], data: ElementData) {
        self.0.entry(set).or_default().insert(concat_key(key), data);
    }
}

/// Concatenates key fields, each aligned to 4 bytes.
fn concat_key(parts: &[&[u8]]) -> Vec<u8> {
    if let [only] = parts {
        return only.to_vec();
    }
    let mut key = Vec::new();
    for part in parts {
        key.extend_from_slice(part);
        key.resize(key.len().next_multiple_of(4), 0);
    }
    key
}

fn name(interface: &str) -> Vec<u8> {
    let mut name = interface.as_bytes().to_vec();
    name.resize(16, 0);
    name
}

fn number(protocol: Protocol) -> u8 {
    match protocol {
        Protocol::Tcp => 6,
        Protocol::Udp => 17,
    }
}

/// The IPv6 link-local address that Linux derives from a MAC (RFC 4291, appendix A).
fn link_local([a, b, c, d, e, f]: [u8; 6]) -> Ipv6Addr {
    Ipv6Addr::from([0xfe, 0x80, 0, 0, 0, 0, 0, 0, a ^ 2, b, c, 0xff, 0xfe, d, e, f])
}

#[cfg(test)]
mod tests {
    use super::*;
    use berth_model::{Rates, Subnet};

    const MAC: [u8; 6] = [0x02, 0x42, 10, 7, 0, 2];

    fn guard(trust: Trust) -> NicFilterSpec {
        let address = Ipv4Addr::new(10, 7, 0, 2);
        let address6 = Ipv6Addr::new(0xfd00, 1, 0, 0, 0, 0, 0x0a07, 2);
        NicFilterSpec {
            macs: [MAC].into(),
            sender: Some((MAC, address, Some(address6))),
            trust,
            ports: BTreeMap::new(),
            peer_subnet: None,
            uses_dhcp: false,
            floods: false,
            rates: Rates::default(),
        }
    }

    fn of(guard: NicFilterSpec) -> Elements {
        let machines = [("b0aa".to_owned(), guard)].into();
        elements(&FilterSpec { vms: machines, ..FilterSpec::default() })
    }

    fn ports(elements: &Elements, set: &str) -> Vec<(u16, u16)> {
        let of = |(key, data): (&Vec<u8>, &ElementData)| {
            assert_eq!(key.len(), 24, "the key's name, protocol and port are word-aligned");
            let ElementData::Port(port) = data else { panic!("{data:?}") };
            (u16::from_be_bytes([key[20], key[21]]), *port)
        };
        elements.get(set).into_iter().flatten().map(of).collect()
    }

    #[test]
    fn element_keys_match_declared_key_lengths() {
        let mut all = FilterSpec::default();
        for (trust, name) in Trust::ALL.into_iter().zip(["b00", "b01", "b02", "b03", "b04"]) {
            let fellows = Some(Subnet { address: Ipv4Addr::new(10, 7, 0, 0), prefix: 24 });
            let ports = [((Protocol::Tcp, 8080), 80)].into();
            let rates = Rates { out: 1, into: 2 };
            let guard = NicFilterSpec {
                peer_subnet: fellows,
                ports,
                uses_dhcp: true,
                floods: true,
                rates,
                ..guard(trust)
            };
            all.vms.insert(name.to_owned(), guard);
        }
        all.trunks.insert("bg1".to_owned());
        let hosts = [IpAddr::from([192, 0, 2, 1]), IpAddr::from([0u8; 16])];
        all.vxlan = Some((7151, hosts.into()));
        let elements = elements(&all);
        for set in SETS.iter().filter(|set| set.form != SetShape::Dynamic) {
            let length: u32 = match set.key {
                [only] => only.length(),
                parts => parts.iter().map(|part| part.length().next_multiple_of(4)).sum(),
            };
            let set_elements =
                elements.get(set.name).unwrap_or_else(|| panic!("{} is empty", set.name));
            for key in set_elements.keys() {
                assert_eq!(u32::try_from(key.len()), Ok(length), "{}", set.name);
            }
        }
    }

    #[test]
    fn replies_are_mapped_back_to_published_port() {
        let with = |ports: &[(u16, u16)]| {
            let ports = ports
                .iter()
                .map(|(port, container_port)| ((Protocol::Tcp, *port), *container_port));
            of(NicFilterSpec { ports: ports.collect(), ..guard(Trust::Published) })
        };
        let one = with(&[(8080, 80)]);
        assert_eq!(ports(&one, "renumber"), [(8080, 80)]);
        assert_eq!(ports(&one, "back"), [(80, 8080)]);
        let crossed = with(&[(80, 8080), (8080, 80)]);
        assert_eq!(ports(&crossed, "back"), [(80, 8080), (8080, 80)]);
        let same = with(&[(80, 80)]);
        assert!(ports(&same, "renumber").is_empty());
        // Container port 80 is published as both 80 and 8080. Replies can have only one source
        // port, and the unchanged number takes precedence, so they are not rewritten.
        assert!(ports(&with(&[(80, 80), (8080, 80)]), "back").is_empty());
        assert_eq!(ports(&with(&[(8081, 80), (8080, 80)]), "back"), [(80, 8080)]);
    }

    #[test]
    fn vm_without_ipv6_address_has_no_ipv6_sender_entries() {
        let mut guard = guard(Trust::Open);
        assert!(of(guard.clone()).contains_key("speakers6"));
        guard.sender = guard.sender.map(|(mac, address, _)| (mac, address, None));
        let elements = of(guard);
        assert!(!elements.contains_key("speakers6") && !elements.contains_key("senders6"));
    }

    #[test]
    fn link_local_address_matches_linux_derivation() {
        assert_eq!(link_local(MAC).to_string(), "fe80::42:aff:fe07:2");
    }
}
