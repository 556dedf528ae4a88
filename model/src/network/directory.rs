//! The directory that a host's switch receives: the addresses of other switches and the members of
//! its networks. Pure.

use super::subnet::{ParseError, Subnet};
use super::{HostPort, Network};
use crate::ids::{ContainerId, HostId, NetworkId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::str::FromStr;

/// The address and public key of a host's switch: `10.0.0.5:7950/<64 hex digits>`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SwitchAddress {
    pub address: SocketAddr,
    pub key: [u8; 32],
}

/// The state that a host's switch needs: the networks of its container VMs, their members, and
/// published ports.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Directory {
    pub networks: BTreeMap<NetworkId, Network>,
    /// The members of the networks that this host's container VMs use. Includes only container VMs
    /// that are running or starting.
    pub neighbours: BTreeMap<(NetworkId, Ipv4Addr), Neighbour>,
    pub ports: BTreeMap<HostPort, PortTarget>,
    /// The switch addresses of the hosts in this host's cluster, and of the hosts in other clusters
    /// that serve a published port together with this cluster.
    pub hosts: BTreeMap<HostId, SwitchAddress>,
    /// The addresses of the hosts in `hosts`, which guests may reach only on published ports, and
    /// those of other hosts that are not sent as [`super::AddressRanges`].
    pub addresses: BTreeMap<HostId, HostAddresses>,
}

/// A host's addresses other than its switch address, which other hosts need to know.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostAddresses {
    /// All addresses except loopback and link-local.
    pub all: BTreeSet<IpAddr>,
    /// The address at which the host's kernel receives VXLAN frames, if any.
    pub vxlan: Option<SocketAddr>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Neighbour {
    pub container: ContainerId,
    pub mac: [u8; 6],
    /// The member's DNS names in lower case: container name, aliases, first 12 digits of its ID,
    /// and host name. As in Docker, empty on the default network.
    pub names: Vec<String>,
    pub at: SwitchAddress,
}

/// The destination of a published port, with enough detail to reach it from a host that has no
/// other state for that network.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PortTarget {
    pub network: NetworkId,
    pub subnet: Subnet,
    pub gateway: Ipv4Addr,
    pub address: Ipv4Addr,
    pub port: u16,
    pub mac: [u8; 6],
    pub at: SwitchAddress,
    /// Whether only the container's own host accepts outside connections to the published port.
    /// Other hosts still need this entry to forward their own guests' connections to the port.
    pub alone: bool,
}

/// Changes to a [`Directory`]. A `None` value removes the entry.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DirectoryUpdate {
    /// Whether this is a full update, which replaces the entire directory.
    pub whole: bool,
    pub networks: Vec<(NetworkId, Option<Box<Network>>)>,
    pub neighbours: Vec<((NetworkId, Ipv4Addr), Option<Neighbour>)>,
    pub ports: Vec<(HostPort, Option<PortTarget>)>,
    pub hosts: Vec<(HostId, Option<SwitchAddress>)>,
    pub addresses: Vec<(HostId, Option<HostAddresses>)>,
}

impl fmt::Display for SwitchAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.address, hex::encode(self.key))
    }
}

impl FromStr for SwitchAddress {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<SwitchAddress, ParseError> {
        let read = || {
            let (address, digits) = text.split_once('/')?;
            let mut key = [0; 32];
            hex::decode_to_slice(digits, &mut key).ok()?;
            Some(SwitchAddress { address: address.parse().ok()?, key })
        };
        let expected = "`address:port/` and 64 hex digits";
        read().ok_or_else(|| ParseError::new("the address of a switch", expected, text))
    }
}

impl Directory {
    pub fn update(&mut self, update: DirectoryUpdate) {
        let DirectoryUpdate { whole, networks, neighbours, ports, hosts, addresses } = update;
        if whole {
            *self = Directory::default();
        }
        let networks = networks.into_iter().map(|(id, network)| (id, network.map(|it| *it)));
        apply_changes(&mut self.networks, networks);
        apply_changes(&mut self.neighbours, neighbours);
        apply_changes(&mut self.ports, ports);
        apply_changes(&mut self.hosts, hosts);
        apply_changes(&mut self.addresses, addresses);
    }
}

pub(crate) fn apply_changes<K: Ord, V>(
    map: &mut BTreeMap<K, V>,
    changes: impl IntoIterator<Item = (K, Option<V>)>,
) {
    for (key, value) in changes {
        match value {
            Some(value) => map.insert(key, value),
            None => map.remove(&key),
        };
    }
}

#[cfg(test)]
mod tests {
    use super::super::{MTU, Protocol, Trust};
    use super::*;
    use crate::ids::EndpointId;
    use crate::meta::Meta;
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
    fn switch_address_round_trips_as_text() {
        for address in ["10.0.0.5:7950", "[fd00::5]:7950"] {
            let text = format!("{address}/{}", "0a".repeat(32));
            let read: SwitchAddress = text.parse().unwrap();
            assert_eq!((read.key, read.to_string()), ([10; 32], text));
        }
        for text in ["", "10.0.0.5:7950", "10.0.0.5:7950/0a", "10.0.0.5/0a"] {
            assert!(text.parse::<SwitchAddress>().is_err(), "{text}");
        }
    }

    #[test]
    fn incremental_updates_match_full_update() {
        let at = SwitchAddress { address: ([10, 0, 0, 5], 7950).into(), key: [1; 32] };
        let neighbour = |id: u8| Neighbour {
            container: ContainerId::from_bytes([id; 32]),
            mac: [id; 6],
            names: vec![format!("web-{id}")],
            at,
        };
        let (gone, stays) = (network(1, "a", false), network(2, "b", true));
        let before = Network { internal: false, ..stays.clone() };
        let entry = |network: &Network| (network.id, Some(Box::new(network.clone())));
        let (left, there) = ((gone.id, gone.gateway), (stays.id, stays.gateway));
        let host = |n: u8| HostId::from_bytes([n; 16]);
        let addresses = |n: u8| {
            let all = [IpAddr::from([192, 0, 2, n])].into();
            HostAddresses { all, vxlan: Some(([192, 0, 2, n], 7151).into()) }
        };
        let port = HostPort { protocol: Protocol::Tcp, port: 80, address: Ipv4Addr::UNSPECIFIED };
        let target = PortTarget {
            network: gone.id,
            subnet: gone.subnet,
            gateway: gone.gateway,
            address: Ipv4Addr::new(172, 18, 0, 2),
            port: 80,
            mac: [2; 6],
            at,
            alone: false,
        };
        let mut directory = Directory::default();
        directory.update(DirectoryUpdate {
            whole: false,
            networks: vec![entry(&gone), entry(&before)],
            neighbours: vec![(left, Some(neighbour(2))), (there, Some(neighbour(3)))],
            ports: vec![(port, Some(target))],
            hosts: [1, 2].map(|n| (host(n), Some(at))).into(),
            addresses: [1, 2].map(|n| (host(n), Some(addresses(n)))).into(),
        });
        let mut other = directory.clone();
        directory.update(DirectoryUpdate {
            whole: false,
            networks: vec![(gone.id, None), entry(&stays)],
            neighbours: vec![(left, None), (there, Some(neighbour(4)))],
            ports: vec![(port, None)],
            hosts: vec![(host(1), None)],
            addresses: vec![(host(1), None), (host(2), Some(addresses(3)))],
        });
        other.update(DirectoryUpdate {
            whole: true,
            networks: vec![entry(&stays)],
            neighbours: vec![(there, Some(neighbour(4)))],
            ports: Vec::new(),
            hosts: vec![(host(2), Some(at))],
            addresses: vec![(host(2), Some(addresses(3)))],
        });
        assert_eq!(directory, other);
        assert_eq!(directory.networks, BTreeMap::from([(stays.id, stays)]));
        assert!(directory.ports.is_empty());
    }
}
