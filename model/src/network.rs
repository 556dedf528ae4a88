//! Networks of container VMs: subnets that span the hosts of a cell, their members, and published
//! ports.
//!
//! A container VM's NICs and ports are in its spec, as [`Attachments`], and the fleet allocates
//! their addresses. Hosts learn about all other members from a [`Directory`].
//!
//! A network with [`ExternalNetwork`] is a container network: an external network that hosts reach
//! and on which container VMs have their own addresses. All other networks exist only inside berth.
//!
//! For the networks that each host reaches, see [`crate::Supply`].

mod address_ranges;
mod directory;
mod kept_addresses;
mod name_servers;
mod subnet;

pub use address_ranges::{AddressRanges, AddressRangesUpdate};
pub(crate) use directory::apply_changes;
pub use directory::{
    Directory, DirectoryUpdate, HostAddresses, Neighbour, PortTarget, SwitchAddress,
};
pub use kept_addresses::KeptAddresses;
pub use name_servers::NameServers;
pub use subnet::{ParseError, Subnet, Subnet6};

use crate::ids::{ContainerId, NetworkId};
use crate::meta::Meta;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

#[doc(hidden)]
pub use crate::compat::in_network::*;

/// Label of hosts whose nodes and switches support networks. The value is [`crate::volume::KNOWN`].
pub const NETWORKS_LABEL: &str = "berth.networks";
/// Label of hosts whose nodes accept an [`AddressRangesUpdate`]. The value is
/// [`crate::volume::KNOWN`].
pub const ADDRESS_RANGES_LABEL: &str = "berth.address-ranges";
/// Label of hosts whose nodes accept [`FromScheduler::Drained`](crate::session::FromScheduler::Drained).
pub const RESETS_CONNECTIONS_LABEL: &str = "berth.resets-connections";
/// A drained host has this label once it relays nothing for the container VMs that have left. The value
/// is the number of TCP connections that could not move, and were reset.
pub const CONNECTIONS_RESET_LABEL: &str = "berth.connections-reset";
/// Host label with the host's [`SwitchAddress`].
pub const SWITCH_LABEL: &str = "berth.switch";
/// Host label with all of the host's addresses except loopback and link-local, separated by commas.
pub const ADDRESSES_LABEL: &str = "berth.addresses";
/// Host label with the ports that the host reserves for itself, separated by commas. Containers
/// cannot publish these ports.
pub const OWN_PORTS_LABEL: &str = "berth.own-ports";
/// Host label with the `address:port` at which the host's kernel receives VXLAN frames.
pub const VXLAN_LABEL: &str = "berth.vxlan";
/// Label of clusters in which only a container's own host serves its published ports. The value is
/// [`crate::volume::KNOWN`].
pub const PORTS_WHERE_IT_RUNS: &str = "berth.ports-where-it-runs";
/// Name of the default network, for containers that specify none. Each endpoint gets this network
/// with its first container.
pub const DEFAULT_NETWORK: &str = "bridge";
/// The maximum MTU of a network: the payload that fits after encapsulation over IPv4 on 1,500-byte
/// links. Over IPv6, 20 fewer bytes fit, so a full-size frame is sent in two parts.
pub const MTU: u16 = 1400;
/// The MTU of external networks on which container VMs have their own addresses. Frames on these
/// networks are not encapsulated.
pub const EXTERNAL_MTU: u16 = 1500;
/// Exclusive upper bound of a network's `number`, which serves as its 24-bit VXLAN ID. 0 is not a
/// valid number.
pub const NUMBERS: u32 = 1 << 24;
/// Maximum number of NICs per container VM.
pub const NICS_MAX: usize = 16;
/// The MAC address of every network's gateway, on every host. It cannot collide with a NIC's
/// default MAC, which is `02:42` followed by the NIC's IPv4 address.
pub const GATEWAY_MAC: [u8; 6] = [0x02, 0x42, 0xff, 0xff, 0xff, 0xff];
/// Address pools from which subnets are allocated, each with the prefix length of those subnets:
/// Docker's default pools, then 32,768 small subnets.
pub const POOLS: [(Subnet, u8); 3] = [
    (Subnet { address: Ipv4Addr::new(172, 16, 0, 0), prefix: 12 }, 16),
    (Subnet { address: Ipv4Addr::new(192, 168, 0, 0), prefix: 16 }, 20),
    (Subnet { address: Ipv4Addr::new(10, 128, 0, 0), prefix: 9 }, 24),
];

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Network {
    pub id: NetworkId,
    /// The network's name, unique in the endpoint.
    pub name: String,
    pub subnet: Subnet,
    pub gateway: Ipv4Addr,
    /// The range from which addresses are allocated. Defaults to the whole subnet.
    pub range: Subnet,
    /// Addresses that are never allocated, keyed by the name that the client gave each address.
    pub reserved: BTreeMap<String, Ipv4Addr>,
    /// Whether the network is internal, as with `docker network create --internal`: no traffic
    /// enters or leaves it. Its gateway still resolves names.
    pub internal: bool,
    pub mtu: u16,
    /// Whether the client specified the subnet. Only then may clients request static addresses.
    pub planned: bool,
    /// The options with which the client created the network, kept for `docker network inspect`.
    /// Only [`KeptAddresses::OPTION`] takes effect through this map.
    pub options: BTreeMap<String, String>,
    pub meta: Meta,
    /// A number that is unique in the cell, used in interface names and as the VXLAN ID.
    pub number: u32,
    /// The network's trust level, which determines the connections that it allows. A NIC's own
    /// trust level overrides it.
    pub trust: Trust,
    /// The IPv6 subnet. Each NIC's IPv6 address ends with its IPv4 address.
    pub subnet6: Option<Subnet6>,
    /// Set if this is an external network on which container VMs have their own addresses. `None`
    /// for a network that exists only inside berth.
    pub outer: Option<ExternalNetwork>,
}

/// Trust level: which connections a network allows. Enforced on the host side of the NIC. Replies
/// are always allowed.
#[derive(
    Clone,
    Copy,
    Debug,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Serialize,
    Deserialize,
    schemars::JsonSchema,
)]
#[serde(rename_all = "kebab-case")]
pub enum Trust {
    /// Allow no connections.
    Closed,
    /// Allow outbound connections to the outside, and no inbound connections.
    Outbound,
    /// Allow connections between members of the network, and none with the outside.
    Peers,
    /// Allow all outbound connections. Allow inbound only to published ports.
    Published,
    /// Allow all connections.
    #[default]
    Open,
}

/// The settings of an external network on which container VMs have their own addresses.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExternalNetwork {
    /// The name of the external network in the hosts' configuration. See [`crate::Supply`].
    pub uplink: String,
    /// Whether addresses come from a DHCP server on the external network, instead of from the
    /// network's range.
    pub dhcp: bool,
    /// The DNS servers for containers on this external network. Not used for a container that is
    /// also on a network whose gateway berth provides.
    pub dns: Vec<IpAddr>,
}

/// Bandwidth limits in bytes per second, with directions as seen from the guest. 0 means no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rates {
    pub out: u64,
    pub into: u64,
}

/// A container VM's NICs and published ports.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attachments {
    pub nics: Vec<Nic>,
    pub ports: Vec<PublishedPort>,
    /// The external networks that were added to the VM's placement requirements only because the VM
    /// has NICs on them, named as in [`crate::Supply::networks`]. Computed by the fleet.
    pub uplinks: BTreeSet<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Nic {
    pub network: NetworkId,
    /// The NIC's IPv4 address. In a command, `UNSPECIFIED` asks the fleet to allocate one. On a
    /// DHCP network, the address stays `UNSPECIFIED` until the server grants a lease.
    pub address: Ipv4Addr,
    /// Whether the client requested the NIC's address as a static address. A static address is
    /// reserved only while the container runs, so other containers may request it too, unless the
    /// network uses [`KeptAddresses::All`].
    pub fixed: bool,
    /// In a command, all zeros request the default MAC: `02:42` followed by the IPv4 address.
    pub mac: [u8; 6],
    /// The NIC's number within its VM. The guest's interface is named `eth<slot>`, and uses the
    /// slot as its VLAN tag, except that slot 0 is untagged. A new NIC gets the lowest free slot.
    pub slot: u8,
    pub aliases: Vec<String>,
    /// Aliases for other containers that only this container sees (`--link`).
    pub links: Vec<(String, LinkTarget)>,
    /// The NIC with the highest priority gets the default route. On a tie, the network whose name
    /// sorts first wins.
    pub priority: i32,
    /// A copy of the record of the NIC's network. Set only in the assignments that the leader sends
    /// to nodes.
    pub found: Option<Arc<Network>>,
    pub rates: Rates,
    /// The connections that this NIC allows. If set, this overrides the trust level of the NIC's
    /// network.
    pub trust: Option<Trust>,
}

/// The target of a container link.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LinkTarget {
    /// A link to this specific container, and not to a later container with the same name. Used on
    /// networks without name resolution.
    Container(ContainerId),
    /// The container that has this name on the network at the time of the lookup.
    Named(String),
}

/// A published port. It is displayed as in `docker ps`: `0.0.0.0:8080->80/tcp`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PublishedPort {
    pub protocol: Protocol,
    /// The port in the container.
    pub port: u16,
    /// The host address to listen on. `UNSPECIFIED` means all addresses.
    pub address: Ipv4Addr,
    /// The range from which a host port is allocated at each start. `(0, 0)` means 32,768 to
    /// 60,999.
    pub among: (u16, u16),
    /// The allocated public port, or 0 before the container's first start. It is normally a port on
    /// the hosts. If the container's default route is on an external network, it is instead a port
    /// on the container's own address in that network.
    pub taken: u16,
}

/// A host port on which a container's port is published. Values sort by protocol, then port, then
/// address, so entries that could conflict are adjacent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct HostPort {
    pub protocol: Protocol,
    pub port: u16,
    pub address: Ipv4Addr,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Protocol {
    Tcp,
    Udp,
}

impl Network {
    /// Whether this is the endpoint's default network.
    pub fn is_default(&self) -> bool {
        self.name == DEFAULT_NETWORK
    }

    /// Returns the effective trust level of `nic` on this network.
    pub fn trust_of(&self, nic: &Nic) -> Trust {
        nic.trust.unwrap_or(self.trust)
    }

    /// Estimates the encoded size of the variable-length fields.
    pub fn text_bytes(&self) -> usize {
        let pairs = self.options.iter().chain(&self.meta.labels);
        let texts = pairs.flat_map(|(name, value)| [name, value]).chain(self.reserved.keys());
        let outer = self.outer.iter().map(|outer| outer.uplink.len() + 24 * outer.dns.len());
        // Add 8 bytes per string, for its length prefix and any address that follows it.
        texts.map(|text| text.len() + 8).chain(outer).sum()
    }
}

impl Trust {
    pub const ALL: [Trust; 5] =
        [Trust::Closed, Trust::Outbound, Trust::Peers, Trust::Published, Trust::Open];

    pub const fn name(self) -> &'static str {
        match self {
            Trust::Closed => "closed",
            Trust::Outbound => "outbound",
            Trust::Peers => "peers",
            Trust::Published => "published",
            Trust::Open => "open",
        }
    }

    /// Whether this trust level lets a container open connections to destinations outside its
    /// network.
    pub const fn allows_outbound(self) -> bool {
        match self {
            Trust::Closed | Trust::Peers => false,
            Trust::Outbound | Trust::Published | Trust::Open => true,
        }
    }
}

impl Nic {
    /// Estimates the encoded size of the NIC's variable-length fields, excluding the network's
    /// record.
    pub fn text_bytes(&self) -> usize {
        let aliases = self.aliases.iter().map(|alias| alias.len() + 8);
        let links = self.links.iter().map(|(alias, linked)| match linked {
            LinkTarget::Container(_) => alias.len() + 40,
            LinkTarget::Named(name) => alias.len() + name.len() + 16,
        });
        aliases.chain(links).sum()
    }
}

impl Attachments {
    /// Estimates the encoded size of the variable-length fields, including the networks' records.
    pub fn text_bytes(&self) -> usize {
        let found = self.nics.iter().filter_map(|nic| nic.found.as_deref());
        let networks: usize = found.map(Network::text_bytes).sum();
        networks + self.nics.iter().map(Nic::text_bytes).sum::<usize>()
    }

    /// Returns the NIC that has the default route and receives published ports, or `None` if all
    /// networks are internal. Requires [`Nic::found`] to be set.
    pub fn default_route_nic(&self) -> Option<&Nic> {
        let outward = self.nics.iter().filter_map(|nic| {
            let network = nic.found.as_deref().filter(|network| !network.internal)?;
            Some((nic, network))
        });
        let first = outward.min_by(|(nic, network), (other, its_network)| {
            let by_name = || network.name.cmp(&its_network.name);
            other.priority.cmp(&nic.priority).then_with(by_name)
        });
        first.map(|(nic, _)| nic)
    }
}

/// Returns the default MAC address of a NIC with this IPv4 address.
pub fn mac_of(address: Ipv4Addr) -> [u8; 6] {
    let [a, b, c, d] = address.octets();
    [0x02, 0x42, a, b, c, d]
}

impl fmt::Display for Protocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Protocol::Tcp => "tcp",
            Protocol::Udp => "udp",
        })
    }
}

impl fmt::Display for PublishedPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}->{}/{}", self.address, self.taken, self.port, self.protocol)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::EndpointId;
    use crate::units::Timestamp;

    fn network(id: u8, name: &str, internal: bool) -> Network {
        let subnet = Subnet { address: Ipv4Addr::new(172, 18, 0, 0), prefix: 16 };
        Network {
            id: NetworkId::from_bytes([id; 32]),
            name: name.to_owned(),
            subnet,
            gateway: Ipv4Addr::new(172, 18, 0, 1),
            range: subnet,
            reserved: BTreeMap::new(),
            internal,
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
            number: id.into(),
            trust: Trust::Open,
            subnet6: None,
            outer: None,
        }
    }

    #[test]
    fn default_route_nic_is_chosen_by_priority_then_name() {
        let nic = |priority, found: Network| Nic {
            network: found.id,
            address: Ipv4Addr::new(172, 18, 0, found.id.as_bytes()[0]),
            fixed: false,
            mac: [0; 6],
            slot: 0,
            aliases: Vec::new(),
            links: Vec::new(),
            priority,
            found: Some(Arc::new(found)),
            rates: Rates::default(),
            trust: None,
        };
        let mut attachments = Attachments::default();
        let out = |attachments: &Attachments| {
            attachments.default_route_nic().map(|nic| nic.address.octets()[3])
        };
        for (priority, found, expected) in [
            (9, network(2, "a", true), None),
            (0, network(3, "c", false), Some(3)),
            (0, network(4, "b", false), Some(4)),
            (0, network(5, "d", false), Some(4)),
            (1, network(6, "e", false), Some(6)),
            (-1, network(7, "a", false), Some(6)),
        ] {
            attachments.nics.push(nic(priority, found));
            assert_eq!(out(&attachments), expected);
        }
    }
}
