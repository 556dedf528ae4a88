//! Classifies addresses as outside or forbidden for guests. Pure. The caller supplies the host's
//! own addresses.
//!
//! Every connection that the switch makes for a guest is checked here first, including DNS queries.

use crate::state::NetworkState;
use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// Cloud metadata services outside the link-local range: Azure, Alibaba and Oracle.
const METADATA: [Ipv4Addr; 3] = [
    Ipv4Addr::new(168, 63, 129, 16),
    Ipv4Addr::new(100, 100, 100, 200),
    Ipv4Addr::new(192, 0, 0, 192),
];
/// IPv6 addresses of cloud metadata services: Amazon, Google, Oracle and Scaleway.
const METADATA6: [Ipv6Addr; 4] = [
    Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254),
    Ipv6Addr::new(0xfd20, 0xce, 0, 0, 0, 0, 0, 0x254),
    Ipv6Addr::new(0xfd00, 0xc1, 0, 0, 0, 0, 0xa9fe, 0xa9fe),
    Ipv6Addr::new(0xfd00, 0x42, 0, 0, 0, 0, 0, 0x42),
];
/// The NAT64 prefix `64:ff9b::/96`. A router on the path translates these addresses to IPv4.
const NAT64_PREFIX: [u8; 12] = [0, 0x64, 0xff, 0x9b, 0, 0, 0, 0, 0, 0, 0, 0];

/// Whether guests may connect to an IP address, and with which restrictions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AddressClass {
    /// A host of this cluster. Guests may reach only its published ports.
    Host,
    /// Forbidden to all guests: loopback, link-local, multicast, metadata services, schedulers,
    /// hosts of other clusters, and addresses that the operator blocks.
    Closed,
    Outside,
}

/// The policy for the addresses that guests may reach.
pub struct EgressPolicy {
    /// Addresses of this cluster's hosts.
    hosts: BTreeSet<IpAddr>,
    /// Addresses of other clusters' hosts, which are blocked in addition to `NetworkState::closed`.
    closed: BTreeSet<IpAddr>,
    /// Lets guests connect to loopback addresses as if they were outside addresses. Only tests set
    /// this.
    loopback: bool,
}

impl EgressPolicy {
    pub fn new(state: &NetworkState, loopback: bool) -> EgressPolicy {
        let directory = &state.directory;
        let neighbours = directory.neighbours.values().map(|neighbour| neighbour.at);
        let switches = directory.hosts.values().copied().chain(neighbours);
        let mut hosts: BTreeSet<IpAddr> = switches.map(|at| at.address.ip()).collect();
        let mut closed = BTreeSet::new();
        for (host, addresses) in &directory.addresses {
            let is_in_cluster = directory.hosts.contains_key(host);
            let known = if is_in_cluster { &mut hosts } else { &mut closed };
            known.extend(&addresses.all);
        }
        EgressPolicy { hosts, closed, loopback }
    }

    /// Classifies `address`. `state` must be the state that this policy was built from. `is_own`
    /// checks whether this host owns an address.
    pub fn classify(
        &self,
        state: &NetworkState,
        address: IpAddr,
        is_own: fn(IpAddr) -> bool,
    ) -> AddressClass {
        if self.is_special(address) {
            return AddressClass::Closed;
        }
        // Treat the cluster's other hosts like this host: all serve the same published ports, so
        // the local gateway can handle a connection to any of them.
        if self.hosts.contains(&address) || (!address.is_loopback() && is_own(address)) {
            return AddressClass::Host;
        }
        if self.closed.contains(&address) || state.closed.contains(&address) {
            return AddressClass::Closed;
        }
        let is_closed = match address {
            IpAddr::V4(address) => state.closed_subnets.iter().any(|it| it.contains(address)),
            IpAddr::V6(address) => nat64_target(address).is_some_and(|ipv4| {
                self.classify(state, ipv4.into(), is_own) != AddressClass::Outside
            }),
        };
        if is_closed { AddressClass::Closed } else { AddressClass::Outside }
    }

    fn is_special(&self, address: IpAddr) -> bool {
        if address.is_loopback() {
            return !self.loopback;
        }
        match address {
            IpAddr::V4(address) => {
                let first = address.octets()[0];
                first == 0 || first >= 224 || address.is_link_local() || METADATA.contains(&address)
            }
            IpAddr::V6(address) => {
                // Sockets treat IPv4-mapped addresses as IPv4, which would bypass the IPv4 checks.
                let is_mapped = address.segments()[..5] == [0; 5];
                is_mapped
                    || address.is_multicast()
                    || address.is_unicast_link_local()
                    || METADATA6.contains(&address)
            }
        }
    }
}

fn nat64_target(address: Ipv6Addr) -> Option<Ipv4Addr> {
    let octets = address.octets();
    let (prefix, ipv4) = octets.split_last_chunk::<4>()?;
    (prefix == NAT64_PREFIX).then(|| Ipv4Addr::from(*ipv4))
}
