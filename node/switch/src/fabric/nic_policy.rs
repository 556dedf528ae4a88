//! The policy enforced at each local NIC, derived from its network, its container and its own
//! settings. Pure.
//!
//! On berth's own networks, published ports are host ports, and peers connect to the container
//! ports behind them. On an external network, they are ports of the container's own address, if
//! that network is its default route.

use crate::state::NicSocketSpec;
use berth_model::network::{MTU, Network, Nic, Rates};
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
    pub doors: BTreeMap<(Protocol, u16), u16>,
    /// Maps container ports to published ports, where the two numbers differ.
    behind: BTreeMap<(Protocol, u16), u16>,
    pub rates: Rates,
    pub mtu: u16,
    /// The NIC's address is leased from an external DHCP server.
    pub lent: bool,
    /// The uplink, if the NIC is on an external network.
    pub uplink: Option<String>,
    /// The gateway's addresses. Empty on an external network.
    gateways: Vec<IpAddr>,
    subnet: Option<Subnet>,
}

/// The kind of peer at the other end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerKind {
    /// Another member of the same network.
    Peer,
    /// The network's gateway itself.
    Gateway,
    Outside,
}

impl NicPolicy {
    /// The policies of all NICs on a NIC socket, by slot.
    pub fn all<'a>(
        cable: &'a NicSocketSpec,
        network_of: impl Fn(&'a Nic) -> Option<&'a Network>,
    ) -> BTreeMap<u8, NicPolicy> {
        let networks = cable.nics.iter().map(|nic| (nic, network_of(nic)));
        let networks: Vec<(&Nic, Option<&Network>)> = networks.collect();
        let front = front(&networks);
        let gate = |&(nic, network): &(&Nic, Option<&Network>)| {
            let ports = cable.ports.iter().map(|port| {
                let door = if front == Some(nic.slot) { port.taken } else { port.port };
                ((port.protocol, door), port.port)
            });
            let doors: BTreeMap<_, _> = ports.collect();
            let renumbered = doors.iter().filter(|((_, door), port)| door != *port);
            let outer = network.and_then(|network| network.outer.as_ref());
            let inner = network.filter(|network| network.outer.is_none());
            let gateway6 = |network: &Network| {
                network.subnet6.map(|subnet| IpAddr::from(subnet.of(network.gateway)))
            };
            let gateways =
                inner.map(|network| [Some(IpAddr::V4(network.gateway)), gateway6(network)]);
            let gate = NicPolicy {
                nic: (nic.network, nic.address),
                trust: network.map_or(nic.trust.unwrap_or_default(), |it| it.trust_of(nic)),
                behind: renumbered.map(|(&(of, door), &port)| ((of, port), door)).collect(),
                doors,
                rates: nic.rates,
                mtu: network.map_or(MTU, |network| network.mtu),
                lent: outer.is_some_and(|outer| outer.dhcp),
                uplink: outer.map(|outer| outer.uplink.clone()),
                gateways: gateways.into_iter().flatten().flatten().collect(),
                subnet: network.map(|network| network.subnet),
            };
            (nic.slot, gate)
        };
        networks.iter().map(gate).collect()
    }

    /// Whether the NIC's frames can bypass the packet filter.
    pub fn is_open(&self) -> bool {
        self.trust == Trust::Open && !self.renumbers()
    }

    /// Whether any published port differs from its container port.
    pub fn renumbers(&self) -> bool {
        !self.behind.is_empty()
    }

    /// Returns the published port for a container port, if the two numbers differ.
    pub fn door_of(&self, protocol: Protocol, port: u16) -> Option<u16> {
        self.behind.get(&(protocol, port)).copied()
    }

    /// Classifies the remote address `other`. `by_gateway` is true if the frame has the gateway's
    /// MAC on the remote side.
    pub fn whence(&self, other: IpAddr, by_gateway: bool) -> PeerKind {
        if self.uplink.is_some() {
            // On an external network, every address counts as outside, except for the subnet at
            // trust level `peers`.
            let is_fellow = self.trust == Trust::Peers && self.is_there(other);
            return if is_fellow { PeerKind::Peer } else { PeerKind::Outside };
        }
        match (by_gateway, self.gateways.contains(&other)) {
            (false, _) => PeerKind::Peer,
            (true, true) => PeerKind::Gateway,
            (true, false) => PeerKind::Outside,
        }
    }

    fn is_there(&self, other: IpAddr) -> bool {
        match other {
            IpAddr::V4(other) => {
                let is_within = self.subnet.is_some_and(|subnet| subnet.contains(other));
                is_within || other.is_broadcast() || other.is_multicast()
            }
            IpAddr::V6(_) => false,
        }
    }
}

/// The slot of the NIC that publishes ports at its own address. This is the egress NIC, as defined
/// by [`berth_model::Attachments::way_out`], if it is on an external network.
fn front(networks: &[(&Nic, Option<&Network>)]) -> Option<u8> {
    let outward = networks.iter().filter_map(|(nic, network)| {
        let network = network.filter(|network| !network.internal)?;
        Some(((Reverse(nic.priority), &network.name), nic.slot, network.outer.is_some()))
    });
    let (_, slot, is_outer) = outward.min()?;
    is_outer.then_some(slot)
}
