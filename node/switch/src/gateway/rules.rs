//! Decides where guests may connect through the gateway. The caller supplies the host's own
//! addresses.
//!
//! Guarantees:
//! - Guests cannot reach the host, other hosts, schedulers or addresses that the operator has
//!   closed, except through published ports.
//! - A guest on an internal network, or with a trust level that forbids it, reaches nothing
//!   outside.
//! - A virtual IP is reachable only from its network, at the trust levels that may reach peers.

use super::packets::{Flow, FlowProtocol};
use super::reach::{AddressClass, EgressPolicy};
use crate::fabric::Fabric;
use crate::fabric::services::{ServiceTarget, Services};
use crate::state::NetworkState;
use berth_model::NetworkId;
use berth_model::network::{HostPort, Network, Nic, PortTarget, Protocol, Trust};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

pub const DNS_PORT: u16 = 53;

/// The address of `--add-host NAME:host-gateway`, which serves the published ports on every network.
/// The API stores it in specs (`translate::network::host_gateway`), so it must not change.
const HOST_GATEWAY: Ipv4Addr = Ipv4Addr::new(169, 254, 1, 2);

/// The state from which the gateway decides where guests may connect.
pub struct GatewayRules {
    state: Arc<NetworkState>,
    services: Arc<Services>,
    egress_policy: EgressPolicy,
}

/// The decision on a flow that a guest opens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FlowVerdict {
    /// The gateway answers the flow's DNS queries.
    Dns,
    /// The gateway answers the ping itself.
    Pong,
    Published(PortTarget),
    Service(ServiceTarget),
    Outside,
    Refused,
}

impl GatewayRules {
    pub fn new(fabric: &Fabric, loopback: bool) -> GatewayRules {
        let (state, services) = (Arc::clone(fabric.state()), Arc::clone(fabric.services()));
        GatewayRules { egress_policy: EgressPolicy::new(&state, loopback), state, services }
    }

    /// Decides how to handle a new flow from a local VM. `is_own` checks whether this host owns an
    /// address.
    pub fn decide(&self, socket_id: &str, flow: &Flow, is_own: fn(IpAddr) -> bool) -> FlowVerdict {
        let Some((nic, network)) = self.nic(socket_id, flow.network) else {
            return FlowVerdict::Refused;
        };
        let trust = network.trust_of(nic);
        // The gateway does not serve external networks, which have their own routers.
        if trust == Trust::Closed
            || network.outer.is_some()
            || !has_valid_source(flow, nic, network)
        {
            return FlowVerdict::Refused;
        }
        let to = flow.remote.ip();
        let to_gateway = to == address(network, network.gateway, to);
        if to_gateway && flow.kind == FlowProtocol::Echo {
            return FlowVerdict::Pong;
        }
        if to_gateway && flow.remote.port() == DNS_PORT {
            return FlowVerdict::Dns;
        }
        if let Some(target) = self.virtual_ip(flow) {
            return match flow.kind {
                _ if trust == Trust::Outbound => FlowVerdict::Refused,
                FlowProtocol::Echo => FlowVerdict::Pong,
                FlowProtocol::Tcp | FlowProtocol::Udp => FlowVerdict::Service(target),
            };
        }
        if network.internal || trust == Trust::Peers {
            return FlowVerdict::Refused;
        }
        let to_host_gateway = to == IpAddr::V4(HOST_GATEWAY);
        if to_host_gateway && flow.kind == FlowProtocol::Echo {
            return FlowVerdict::Pong;
        }
        let class = if to_gateway || to_host_gateway {
            AddressClass::Host
        } else {
            self.egress_policy.classify(&self.state, to, is_own)
        };
        match class {
            AddressClass::Host => self.published(flow).unwrap_or(FlowVerdict::Refused),
            AddressClass::Outside if self.state.way_out => FlowVerdict::Outside,
            AddressClass::Outside | AddressClass::Closed => FlowVerdict::Refused,
        }
    }

    /// Returns the VM's NIC on network `id`, and that network's record from the cell's network
    /// directory. Until the directory lists the network, uses the copy in the node's assignment.
    fn nic(&self, socket_id: &str, id: NetworkId) -> Option<(&Nic, &Network)> {
        let nic = self.state.cables.get(socket_id)?.nics.iter().find(|nic| nic.network == id)?;
        let network = self.state.directory.networks.get(&id).or(nic.found.as_deref())?;
        Some((nic, network))
    }

    fn virtual_ip(&self, flow: &Flow) -> Option<ServiceTarget> {
        let IpAddr::V4(address) = flow.remote.ip() else { return None };
        self.services.target(flow.network, address, flow.remote.port())
    }

    fn published(&self, flow: &Flow) -> Option<FlowVerdict> {
        let protocol = match flow.kind {
            FlowProtocol::Tcp => Protocol::Tcp,
            FlowProtocol::Udp => Protocol::Udp,
            FlowProtocol::Echo => return None,
        };
        // Only ports published on the wildcard address are reachable over IPv6.
        let own = match flow.remote.ip() {
            IpAddr::V4(address) => address,
            IpAddr::V6(_) => Ipv4Addr::UNSPECIFIED,
        };
        [Ipv4Addr::UNSPECIFIED, own].into_iter().find_map(|address| {
            let port = HostPort { protocol, port: flow.remote.port(), address };
            let of_guest = self.state.directory.ports.get(&port).cloned();
            let of_service = || self.services.port(&port).map(FlowVerdict::Service);
            of_guest.map(FlowVerdict::Published).or_else(of_service)
        })
    }
}

/// Whether the flow's source is the NIC's own address. For IPv6 the full address must match,
/// although replies are routed by its last four bytes alone.
fn has_valid_source(flow: &Flow, nic: &Nic, network: &Network) -> bool {
    flow.guest.ip() == address(network, nic.address, flow.guest.ip())
}

/// Converts a network member's IPv4 `address` to the address family of `like`. Returns it unchanged
/// if the network has no IPv6 subnet.
fn address(network: &Network, address: Ipv4Addr, like: IpAddr) -> IpAddr {
    match (like, network.subnet6) {
        (IpAddr::V6(_), Some(subnet)) => subnet.of(address).into(),
        (IpAddr::V4(_), _) | (IpAddr::V6(_), None) => address.into(),
    }
}
