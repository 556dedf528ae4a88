//! The names of containers and services that a container VM may resolve on its networks, taken from
//! the network state. Pure, except for reading the host's addresses.

use super::index::NameIndex;
use crate::gateway::{AddressClass, is_own};
use crate::{NetworkState, NicSocketSpec};
use berth_model::network::{LinkTarget, NameServers};
use berth_model::{Network, Nic};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// The names that the container on `nic_socket` may resolve.
#[derive(Clone, Copy)]
pub struct VisibleNames<'a> {
    pub index: &'a NameIndex,
    pub nic_socket: &'a NicSocketSpec,
}

/// The addresses of one neighbouring container.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Addresses {
    pub ipv4: Ipv4Addr,
    pub ipv6: Option<Ipv6Addr>,
}

impl<'a> VisibleNames<'a> {
    /// Resolves a lower-case name such as `web` or `web.<network>`. The container's link aliases
    /// take precedence over neighbour names.
    pub fn addresses(self, name: &str) -> Vec<Addresses> {
        let mut linked = Vec::new();
        for nic in &self.nic_socket.nics {
            for (_, target) in nic.links.iter().filter(|(own, _)| own.eq_ignore_ascii_case(name)) {
                let found = match target {
                    LinkTarget::Container(id) => self.index.of_container(nic.network, *id),
                    LinkTarget::Named(other) => self.index.find(nic.network, &other.to_lowercase()),
                };
                linked.extend(self.with_ipv6(found, network(&self.index.state, nic)));
            }
        }
        if !linked.is_empty() {
            return linked;
        }
        let mut named = Vec::new();
        for (nic, network) in self.named_networks() {
            let suffix = format!(".{}", network.name.to_lowercase());
            let mut found = self.index.find(nic.network, name);
            if let Some(short) = name.strip_suffix(&suffix) {
                found.extend(self.index.find(nic.network, short));
                found.sort_unstable();
                found.dedup();
            }
            named.extend(self.with_ipv6(found, Some(network)));
        }
        named
    }

    /// Whether a lower-case name exists, even if it has no address now.
    pub fn exists(self, name: &str) -> bool {
        self.named_networks().any(|(nic, network)| {
            let short = name.strip_suffix(&format!(".{}", network.name.to_lowercase()));
            [Some(name), short].into_iter().flatten().any(|it| self.index.has_name(nic.network, it))
        })
    }

    /// Reverse lookup: returns the neighbour or service at `address`, as `<name>.<network>`.
    pub fn name(self, address: IpAddr) -> Option<String> {
        self.named_networks().find_map(|(nic, network)| {
            if let IpAddr::V4(address) = address
                && let Some(service) = self.index.service_at(nic.network, address)
            {
                return Some(format!("{service}.{}", network.name));
            }
            let address = match address {
                IpAddr::V4(address) => address,
                IpAddr::V6(address) => network.subnet6?.embedded_ipv4(address)?,
            };
            let neighbours = &self.index.state.directory.neighbours;
            let neighbour = neighbours.get(&(nic.network, address))?;
            Some(format!("{}.{}", neighbour.names.first()?, network.name))
        })
    }

    /// Adds the IPv6 address of each member. A virtual IP has none.
    fn with_ipv6(self, found: Vec<Ipv4Addr>, on: Option<&Network>) -> Vec<Addresses> {
        let ipv6_of = |ipv4: Ipv4Addr| -> Option<Ipv6Addr> {
            let network = on?;
            let subnet = network.subnet6?;
            self.index.service_at(network.id, ipv4).is_none().then(|| subnet.of(ipv4))
        };
        found.into_iter().map(|ipv4| Addresses { ipv4, ipv6: ipv6_of(ipv4) }).collect()
    }

    /// The attached networks on which names resolve. As in Docker, this excludes the default
    /// network.
    fn named_networks(self) -> impl Iterator<Item = (&'a Nic, &'a Network)> {
        let state = &self.index.state;
        let nics = self.nic_socket.nics.iter();
        let networks = nics.filter_map(move |nic| Some((nic, network(state, nic)?)));
        networks.filter(|(_, network)| !network.is_default())
    }
}

/// Returns the name servers to forward a container's queries to. An empty list selects the host's
/// servers. `None` means no forwarding: the container has no outside access, or must query its
/// servers directly. Servers that guests may not reach are excluded.
pub fn servers(index: &NameIndex, nic_socket: &NicSocketSpec) -> Option<Vec<IpAddr>> {
    let state = &index.state;
    // Do not forward DNS queries for a container without outside access: it could leak data to an
    // outside name server through the queried name.
    let has_egress = |nic: &Nic| {
        network(state, nic).is_some_and(|on| !on.internal && on.trust_of(nic).allows_outbound())
    };
    if !state.way_out || !nic_socket.nics.iter().any(has_egress) {
        return None;
    }
    let networks: Vec<&Network> =
        nic_socket.nics.iter().filter_map(|nic| network(state, nic)).collect();
    let NameServers { mut by_gateway, by_guest } = NameServers::divide(&nic_socket.dns, &networks);
    let uses_host_servers = by_gateway.is_empty() && by_guest.is_empty();
    by_gateway.retain(|server| {
        index.egress_policy().classify(state, *server, is_own) == AddressClass::Outside
    });
    (uses_host_servers || !by_gateway.is_empty()).then_some(by_gateway)
}

fn network<'a>(state: &'a NetworkState, nic: &'a Nic) -> Option<&'a Network> {
    nic.found.as_deref().or_else(|| state.directory.networks.get(&nic.network))
}
