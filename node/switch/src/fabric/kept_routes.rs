//! Routes that outlast the directories, for open connections. Pure.
//!
//! A host receives the members of a network only while it has a VM on that network. Any other host
//! loses the route to a backend at its withdrawal, and to a client that has migrated away.

use super::{Fabric, FabricPort, FrameRoute};
use berth_model::NetworkId;
use berth_model::network::SwitchAddress;
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

impl Fabric {
    /// Copies the missing routes to remote `guests` from `before`. A guest on a network that the
    /// directory lists gets no route, because its absence there means that it has stopped.
    pub fn keep_routes(&mut self, before: &Fabric, guests: BTreeSet<(NetworkId, Ipv4Addr)>) {
        for guest @ (network, address) in guests {
            if !self.ports.contains_key(&guest)
                && !self.state.directory.networks.contains_key(&network)
                && let Some((FrameRoute::Host(at), mac)) = before.route_to(network, address)
            {
                self.ports.insert(guest, FabricPort { route: FrameRoute::Host(at), mac });
                self.addresses.entry((network, mac)).or_insert(address);
                self.kept_routes.insert(guest, at);
            }
        }
    }

    /// Returns the guests whose routes [`Fabric::keep_routes`] has added, with their hosts.
    pub fn kept_routes(&self) -> &BTreeMap<(NetworkId, Ipv4Addr), SwitchAddress> {
        &self.kept_routes
    }
}
