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

mod directory;
mod kept_addresses;
mod name_servers;
mod subnet;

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

/// Label of hosts whose nodes and switches know networks; its value is [`crate::volume::KNOWN`].
pub const NETWORKS_LABEL: &str = "berth.networks";
/// Label of the same hosts: their [`SwitchAddress`].
pub const SWITCH_LABEL: &str = "berth.switch";
/// Label of hosts: all their addresses but loopback and link-local ones, with commas between.
pub const ADDRESSES_LABEL: &str = "berth.addresses";
/// Label of hosts: ports that they need themselves and no container gets, with commas between.
pub const OWN_PORTS_LABEL: &str = "berth.own-ports";
/// Label of hosts whose kernels take frames by vxlan: where, as `address:port`.
pub const VXLAN_LABEL: &str = "berth.vxlan";
/// Label of clusters whose published ports are served by the container's host alone; its value is
/// [`crate::volume::KNOWN`].
pub const PORTS_WHERE_IT_RUNS: &str = "berth.ports-where-it-runs";
/// Name of the network of containers that name none. Each endpoint has it from the first container on.
pub const DEFAULT_NETWORK: &str = "bridge";
/// What fits between hosts that reach each other over IPv4, by links that carry 1,500 bytes; the
/// most that a network may have. Over IPv6 20 bytes less fit, and a full frame goes in two pieces.
pub const MTU: u16 = 1400;
/// The MTU of container networks, whose frames are not encapsulated.
pub const EXTERNAL_MTU: u16 = 1500;
/// Numbers of networks lie below it: a vxlan has 24 bits for them. 0 is none.
pub const NUMBERS: u32 = 1 << 24;
/// Most of one container VM.
pub const NICS_MAX: usize = 16;
/// Of every network's gateway, on every host. No address gives it to a NIC.
pub const GATEWAY_MAC: [u8; 6] = [0x02, 0x42, 0xff, 0xff, 0xff, 0xff];
/// Subnets that are cut into networks, and the prefix of each: Docker's, then 32,768 small ones.
pub const POOLS: [(Subnet, u8); 3] = [
    (Subnet { address: Ipv4Addr::new(172, 16, 0, 0), prefix: 12 }, 16),
    (Subnet { address: Ipv4Addr::new(192, 168, 0, 0), prefix: 16 }, 20),
    (Subnet { address: Ipv4Addr::new(10, 128, 0, 0), prefix: 9 }, 24),
];

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Network {
    pub id: NetworkId,
    /// Unique in the endpoint.
    pub name: String,
    pub subnet: Subnet,
    pub gateway: Ipv4Addr,
    /// Addresses are drawn from it; the subnet, if the client says nothing.
    pub range: Subnet,
    /// Never drawn, by what the client calls them.
    pub reserved: BTreeMap<String, Ipv4Addr>,
    /// Its gateway resolves names, and nothing goes out or comes in.
    pub internal: bool,
    pub mtu: u16,
    /// The client named the subnet: only then may it name addresses.
    pub planned: bool,
    /// As the client gave them, for inspect. One counts here: see [`KeptAddresses`].
    pub options: BTreeMap<String, String>,
    pub meta: Meta,
    /// Unique in the cell, for names of interfaces and as the id of its vxlan.
    pub number: u32,
    /// Of NICs that have none of their own.
    pub trust: Trust,
    /// Each NIC's IPv6 address ends with its IPv4 address.
    pub subnet6: Option<Subnet6>,
    /// `Some` makes it a container network.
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
    /// As configurations of hosts name it, see [`crate::Supply`].
    pub uplink: String,
    /// Addresses come from a server there; else from the network's range.
    pub dhcp: bool,
    /// Whom containers ask for names that are on no network with a gateway of ours.
    pub dns: Vec<IpAddr>,
}

/// Bytes a second, seen from the guest; 0 is no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rates {
    pub out: u64,
    pub into: u64,
}

/// What a container VM has of networks and ports.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attachments {
    pub nics: Vec<Nic>,
    pub ports: Vec<PublishedPort>,
    /// What its demand names of [`crate::Supply::networks`] for the sake of its NICs alone. Found by the
    /// fleet.
    pub uplinks: BTreeSet<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Nic {
    pub network: NetworkId,
    /// `UNSPECIFIED` in a command: one is drawn. It stays so where a server gives addresses, until
    /// that has.
    pub address: Ipv4Addr,
    /// The client named the address. Others may name it too: it is held only from a start to the end
    /// of that run. Not so with [`KeptAddresses::All`].
    pub fixed: bool,
    /// Zeros in a command: `02:42` and the address.
    pub mac: [u8; 6],
    /// `eth<slot>`, and its tag; 0 has none. Drawn: the least that is free.
    pub slot: u8,
    pub aliases: Vec<String>,
    /// What this container alone calls others.
    pub links: Vec<(String, LinkTarget)>,
    /// The highest has the default route; then the least name of network.
    pub priority: i32,
    /// Only in what nodes are told.
    pub found: Option<Arc<Network>>,
    pub rates: Rates,
    /// Instead of its network's.
    pub trust: Option<Trust>,
}

/// The target of a container link.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LinkTarget {
    /// This one and no successor, as on networks where nobody has a name.
    Container(ContainerId),
    /// The container that has this name on the network at the time of the lookup.
    Named(String),
}

/// Its text is that of `docker ps`: `0.0.0.0:8080->80/tcp`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PublishedPort {
    pub protocol: Protocol,
    /// In the container.
    pub port: u16,
    /// At hosts; `UNSPECIFIED` for all addresses.
    pub address: Ipv4Addr,
    /// One of these is taken at each start; `(0, 0)` for any from 32,768 to 60,999.
    pub among: (u16, u16),
    /// Which one; 0 before the first start. If its way out is a container network, it is a port of
    /// the container's own address there, and none of hosts.
    pub taken: u16,
}

/// In this order those that exclude each other are neighbours.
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
    /// Whether it is the one of containers that name none.
    pub fn is_default(&self) -> bool {
        self.name == DEFAULT_NETWORK
    }

    /// What is enforced for this NIC on it.
    pub fn trust_of(&self, nic: &Nic) -> Trust {
        nic.trust.unwrap_or(self.trust)
    }

    /// How much text there is in it.
    pub fn text_bytes(&self) -> usize {
        let pairs = self.options.iter().chain(&self.meta.labels);
        let texts = pairs.flat_map(|(name, value)| [name, value]).chain(self.reserved.keys());
        let outer = self.outer.iter().map(|outer| outer.uplink.len() + 24 * outer.dns.len());
        // Each has its length before it, and some an address behind them.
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

    /// Whether a container of this level may begin to speak with the outside.
    pub const fn goes_out(self) -> bool {
        match self {
            Trust::Closed | Trust::Peers => false,
            Trust::Outbound | Trust::Published | Trust::Open => true,
        }
    }
}

impl Nic {
    /// How much text there is in it, without its network's.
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
    /// How much text there is in it, that of its networks as well.
    pub fn text_bytes(&self) -> usize {
        let found = self.nics.iter().filter_map(|nic| nic.found.as_deref());
        let networks: usize = found.map(Network::text_bytes).sum();
        networks + self.nics.iter().map(Nic::text_bytes).sum::<usize>()
    }

    /// Has the default route, and published ports lead to it: none if all its networks are internal. Needs
    /// `found`.
    pub fn way_out(&self) -> Option<&Nic> {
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

/// That of a NIC whose client names none.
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
    fn the_way_out_is_by_priority_then_by_name() {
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
        let mut has = Attachments::default();
        let out = |has: &Attachments| has.way_out().map(|nic| nic.address.octets()[3]);
        for (priority, found, way) in [
            (9, network(2, "a", true), None),
            (0, network(3, "c", false), Some(3)),
            (0, network(4, "b", false), Some(4)),
            (0, network(5, "d", false), Some(4)),
            (1, network(6, "e", false), Some(6)),
            (-1, network(7, "a", false), Some(6)),
        ] {
            has.nics.push(nic(priority, found));
            assert_eq!(out(&has), way);
        }
    }
}
