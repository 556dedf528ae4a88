//! Decides which of a container's configured DNS servers berth's gateway queries, and which the
//! guest queries itself. Performs no I/O.
//!
//! The gateway sends queries from the host's network stack. On the host, an address from the
//! container's networks would reach a different machine, and a loopback address would reach the
//! host itself. So the guest queries servers with such addresses itself, after the gateway has
//! failed to answer.
//!
//! Servers are queried in the order in which the client listed them. This module does not decide
//! whether a container is allowed to reach a server.

use super::Network;
use std::net::{IpAddr, Ipv4Addr};

/// The address of Docker Engine's embedded DNS server, which corresponds to berth's gateway.
const EMBEDDED: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);

/// A container's DNS servers, split by the component that queries them. If both lists are empty,
/// the gateway uses its host's servers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NameServers {
    pub by_gateway: Vec<IpAddr>,
    /// The DNS servers that the guest queries itself: the first server that only the guest can
    /// reach, and all servers after it.
    pub by_guest: Vec<IpAddr>,
}

impl NameServers {
    /// Splits the `configured` servers for a container on `networks`. berth's own gateways are
    /// omitted, because they are always queried.
    pub fn divide(configured: &[IpAddr], networks: &[&Network]) -> NameServers {
        let is_ours = |server: IpAddr| {
            server == IpAddr::V4(EMBEDDED) || networks.iter().any(|it| is_gateway(it, server))
        };
        let mut by_gateway: Vec<IpAddr> = configured.to_vec();
        by_gateway.retain(|server| !is_ours(*server));
        let first = by_gateway.iter().position(|server| {
            server.is_loopback() || networks.iter().any(|network| is_on(network, *server))
        });
        let by_guest = first.map_or_else(Vec::new, |first| by_gateway.split_off(first));
        NameServers { by_gateway, by_guest }
    }
}

/// Whether `address` is the network's berth gateway. The router of an external network does not
/// count: it is an ordinary name server.
fn is_gateway(network: &Network, address: IpAddr) -> bool {
    let address = match address {
        IpAddr::V4(address) => Some(address),
        IpAddr::V6(address) => network.subnet6.and_then(|subnet| subnet.embedded_ipv4(address)),
    };
    network.outer.is_none() && address == Some(network.gateway)
}

fn is_on(network: &Network, address: IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => network.subnet.contains(address),
        IpAddr::V6(address) => network.subnet6.is_some_and(|subnet| subnet.contains(address)),
    }
}
