//! The entries of the hosts' directories, grouped by the network or cluster that needs them.
//!
//! Guarantees: a host's directory can be built and updated without visiting other groups. No group
//! is empty, so the index equals a rebuilt one.

use super::ports::{PublishedPorts, ServingClusters};
use berth_model::network::{HostAddresses, Neighbour};
use berth_model::{ClusterId, HostId, HostPort, NetworkId, SwitchAddress};
use imbl::OrdMap;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

pub(crate) type Members = OrdMap<Ipv4Addr, Arc<Neighbour>>;
pub(crate) type LocalMembers = OrdMap<(NetworkId, Ipv4Addr), Arc<Neighbour>>;
pub(crate) type Switches = OrdMap<HostId, Arc<(SwitchAddress, Option<Arc<HostAddresses>>)>>;

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct DirectoryIndex {
    pub members: OrdMap<NetworkId, Members>,
    /// The members that only their own host learns about. They are not in `members`.
    pub local: OrdMap<HostId, LocalMembers>,
    /// The ports that each cluster serves. The key `None` has the ports that all clusters serve.
    pub served: OrdMap<Option<ClusterId>, ServedPorts>,
    pub switches: OrdMap<ClusterId, Switches>,
    /// The IPv4 addresses of all hosts: the last address of each range, keyed by the first. Ranges
    /// are never adjacent.
    pub ranges: OrdMap<Ipv4Addr, Ipv4Addr>,
    /// The addresses that `ranges` cannot hold.
    pub ipv6: OrdMap<HostId, Arc<HostAddresses>>,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct ServedPorts {
    pub ports: OrdMap<HostPort, Arc<PublishedPorts>>,
    /// The number of these ports, keyed by the set of clusters that serves them.
    pub scopes: OrdMap<ServingClusters, u32>,
}

impl DirectoryIndex {
    pub fn add_port(&mut self, port: HostPort, published: &Arc<PublishedPorts>) {
        for key in keys_of(&published.served_by) {
            let served = self.served.entry(key).or_default();
            served.ports.insert(port, Arc::clone(published));
            *served.scopes.entry(published.served_by.clone()).or_default() += 1;
        }
    }

    pub fn remove_port(&mut self, port: HostPort, published: &PublishedPorts) {
        for key in keys_of(&published.served_by) {
            let Some(served) = self.served.get_mut(&key) else { continue };
            served.ports.remove(&port);
            if let Some(count) = served.scopes.remove(&published.served_by).filter(|it| *it > 1) {
                served.scopes.insert(published.served_by.clone(), count - 1);
            }
            if served.ports.is_empty() {
                self.served.remove(&key);
            }
        }
    }

    pub fn put_ipv6(&mut self, host: HostId, addresses: &HostAddresses) {
        let all = addresses.all.iter().copied().filter(IpAddr::is_ipv6).collect();
        let ipv6 = HostAddresses { all, vxlan: None };
        if !ipv6.all.is_empty() {
            self.ipv6.insert(host, Arc::new(ipv6));
        }
    }

    pub fn add_address(&mut self, address: Ipv4Addr) {
        let below = self.ranges.get_prev(&address).map(|(first, last)| (*first, *last));
        if below.is_some_and(|(_, last)| last >= address) {
            return;
        }
        let first = below.filter(|(_, last)| after(*last) == Some(address));
        let last = after(address).and_then(|next| self.ranges.remove(&next));
        self.ranges.insert(first.map_or(address, |(first, _)| first), last.unwrap_or(address));
    }

    pub fn remove_address(&mut self, address: Ipv4Addr) {
        let range = self.ranges.get_prev(&address).map(|(first, last)| (*first, *last));
        let Some((first, last)) = range.filter(|(_, last)| *last >= address) else { return };
        if first < address {
            self.ranges.insert(first, Ipv4Addr::from_bits(address.to_bits() - 1));
        } else {
            self.ranges.remove(&first);
        }
        if let Some(next) = after(address).filter(|next| *next <= last) {
            self.ranges.insert(next, last);
        }
    }
}

/// Removes one entry of a group, and then the group if it is empty.
pub(super) fn remove_from<G: Ord + Clone, K: Ord + Clone, V: Clone>(
    groups: &mut OrdMap<G, OrdMap<K, V>>,
    group: &G,
    key: &K,
) {
    if let Some(entries) = groups.get_mut(group) {
        entries.remove(key);
        if entries.is_empty() {
            groups.remove(group);
        }
    }
}

fn keys_of(scope: &ServingClusters) -> Vec<Option<ClusterId>> {
    match scope {
        ServingClusters::All => vec![None],
        ServingClusters::Only(clusters) => clusters.iter().copied().map(Some).collect(),
    }
}

fn after(address: Ipv4Addr) -> Option<Ipv4Addr> {
    address.to_bits().checked_add(1).map(Ipv4Addr::from_bits)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    proptest! {
        #[test]
        fn ranges_hold_exactly_the_added_addresses_and_are_merged(
            base in prop::sample::select(vec![0, u32::MAX - 11]),
            steps in prop::collection::vec((0..12_u32, any::<bool>()), 0..60),
        ) {
            let (mut index, mut expected) = (DirectoryIndex::default(), BTreeSet::new());
            for (offset, is_added) in steps {
                let address = base + offset;
                if is_added {
                    index.add_address(address.into());
                    expected.insert(address);
                } else {
                    index.remove_address(address.into());
                    expected.remove(&address);
                }
                let held = index.ranges.iter().flat_map(|(a, b)| a.to_bits()..=b.to_bits());
                prop_assert!(held.eq(expected.iter().copied()));
                let mut following = index.ranges.values().filter_map(|last| after(*last));
                prop_assert!(following.all(|next| !index.ranges.contains_key(&next)));
            }
        }
    }
}
