//! The policy enforced at each local NIC, derived from its network, its container and its own
//! settings. Pure.
//!
//! On berth's own networks, published ports are host ports, and peers connect to the container
//! ports behind them. On an external network, they are ports of the container's own address, if
//! that network is its default route.

use crate::state::NicSocketSpec;
use berth_model::network::{MTU, Network, Nic, Rates};
use berth_model::service::Frontend;
use berth_model::{NetworkId, Protocol, Subnet, Trust};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

/// The policy of one NIC.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NicPolicy {
    pub nic: (NetworkId, Ipv4Addr),
    pub trust: Trust,
    /// Maps each published port on the NIC's address to its container port.
    pub published_ports: BTreeMap<(Protocol, u16), u16>,
    /// Maps container ports to published ports, where the two numbers differ.
    remapped_ports: BTreeMap<(Protocol, u16), u16>,
    pub rates: Rates,
    pub mtu: u16,
    /// The NIC's address is leased from an external DHCP server.
    pub uses_dhcp: bool,
    /// The name of the external network's uplink, or `None` if the NIC is on one of berth's own
    /// networks.
    pub uplink: Option<String>,
    /// The gateway's addresses. Empty on an external network.
    gateways: Vec<IpAddr>,
    subnet: Option<Subnet>,
}

/// The kind of remote party that a NIC exchanges a packet with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerKind {
    /// Another member of the same network, directly or through a virtual IP.
    Peer,
    /// The network's gateway itself.
    Gateway,
    Outside,
}

impl NicPolicy {
    /// The policies of all NICs on a NIC socket, by slot.
    pub fn all<'a>(
        nic_socket: &'a NicSocketSpec,
        network_of: impl Fn(&'a Nic) -> Option<&'a Network>,
    ) -> BTreeMap<u8, NicPolicy> {
        let networks = nic_socket.nics.iter().map(|nic| (nic, network_of(nic)));
        let networks: Vec<(&Nic, Option<&Network>)> = networks.collect();
        let publishing_slot = publishing_slot(&networks);
        let policy = |&(nic, network): &(&Nic, Option<&Network>)| {
            let ports = nic_socket.ports.iter().map(|port| {
                let published =
                    if publishing_slot == Some(nic.slot) { port.taken } else { port.port };
                ((port.protocol, published), port.port)
            });
            let published_ports: BTreeMap<_, _> = ports.collect();
            let remapped =
                published_ports.iter().filter(|((_, published), port)| published != *port);
            let external = network.and_then(|network| network.outer.as_ref());
            let overlay = network.filter(|network| network.outer.is_none());
            let gateway6 = |network: &Network| {
                network.subnet6.map(|subnet| IpAddr::from(subnet.of(network.gateway)))
            };
            let gateways =
                overlay.map(|network| [Some(IpAddr::V4(network.gateway)), gateway6(network)]);
            let policy = NicPolicy {
                nic: (nic.network, nic.address),
                trust: network.map_or(nic.trust.unwrap_or_default(), |it| it.trust_of(nic)),
                remapped_ports: remapped
                    .map(|(&(of, published), &port)| ((of, port), published))
                    .collect(),
                published_ports,
                rates: nic.rates,
                mtu: network.map_or(MTU, |network| network.mtu),
                uses_dhcp: external.is_some_and(|external| external.dhcp),
                uplink: external.map(|external| external.uplink.clone()),
                gateways: gateways.into_iter().flatten().flatten().collect(),
                subnet: network.map(|network| network.subnet),
            };
            (nic.slot, policy)
        };
        networks.iter().map(policy).collect()
    }

    /// Lets a task's NIC accept connections at the ports that its service publishes.
    pub fn add_service_ports(&mut self, frontend: &Frontend) {
        if self.trust == Trust::Published && self.uplink.is_none() {
            for &(published, port) in &frontend.ports {
                self.published_ports.entry((published.protocol, port)).or_insert(port);
            }
        }
    }

    /// Whether the NIC's frames can bypass the packet filter.
    pub fn is_open(&self) -> bool {
        self.trust == Trust::Open && !self.remaps_ports()
    }

    /// Whether any published port differs from its container port.
    pub fn remaps_ports(&self) -> bool {
        !self.remapped_ports.is_empty()
    }

    /// Returns the published port for a container port, if the two numbers differ.
    pub fn published_port_of(&self, protocol: Protocol, port: u16) -> Option<u16> {
        self.remapped_ports.get(&(protocol, port)).copied()
    }

    /// Classifies the remote address `other`. `by_gateway` is true if the NIC exchanges the frame
    /// with the gateway's MAC.
    pub fn classify_peer(&self, other: IpAddr, by_gateway: bool) -> PeerKind {
        if self.uplink.is_some() {
            // On an external network, every address counts as outside. The exception is trust level
            // `peers`, at which addresses in the NIC's subnet count as peers.
            let is_peer = self.trust == Trust::Peers && self.is_on_link(other);
            return if is_peer { PeerKind::Peer } else { PeerKind::Outside };
        }
        match (by_gateway, self.gateways.contains(&other)) {
            (false, _) => PeerKind::Peer,
            (true, true) => PeerKind::Gateway,
            // A gateway uses another address of the subnet only for a virtual IP, which connects
            // two members. It replaces such an address if an outside client has it.
            (true, false) if self.is_in_subnet(other) => PeerKind::Peer,
            (true, false) => PeerKind::Outside,
        }
    }

    fn is_on_link(&self, other: IpAddr) -> bool {
        self.is_in_subnet(other)
            || matches!(other, IpAddr::V4(other) if other.is_broadcast() || other.is_multicast())
    }

    fn is_in_subnet(&self, other: IpAddr) -> bool {
        matches!(other, IpAddr::V4(other) if self.subnet.is_some_and(|it| it.contains(other)))
    }
}

/// Returns the slot of the NIC whose own address serves the container's published ports. This is
/// the NIC with the default route ([`berth_model::Attachments::default_route_nic`]), provided that
/// it is on an external network.
fn publishing_slot(networks: &[(&Nic, Option<&Network>)]) -> Option<u8> {
    let outward = networks.iter().filter_map(|(nic, network)| {
        let network = network.filter(|network| !network.internal)?;
        Some(((Reverse(nic.priority), &network.name), nic.slot, network.outer.is_some()))
    });
    let (_, slot, is_external) = outward.min()?;
    is_external.then_some(slot)
}
