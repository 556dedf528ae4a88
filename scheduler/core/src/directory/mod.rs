//! Computes the network directory of one host's switch from the fleet.
//!
//! A host receives:
//!
//! - the networks of its container VMs, with their members, except host-local tasks elsewhere
//! - the published ports that its cluster serves
//! - the switches of its own cluster, and of all clusters that serve a port together with it
//! - the switch at the other end of each of its migrations
//! - while it has a container VM on a network, the addresses that guests may not reach: those of
//!   these switches' hosts one by one, and the rest of the cell's as ranges
//!
//! Guarantees: incremental updates give the same result as the full directory. An update examines
//! only the changes to the parts that the host receives.
//!
//! [`SharedTables`] has the same content in the form that hosts share. The functions here give it in the
//! form that nodes of earlier releases accept.
//!
//! Does not: send; the session does.

mod concerned;
mod rows;
mod services;
mod table_check;
mod tables;
#[cfg(test)]
mod tests;

pub use concerned::hosts_concerned;
pub use rows::TableUpdate;
pub use services::{SentServices, services_for};
#[doc(hidden)]
pub use table_check::TableSessions;
pub use tables::{SentTables, SharedTables};

use crate::fleet::{
    Fleet, LocalMembers, Members, PublishedPorts, ServingClusters, Switches, visit,
};
use berth_model::network::{
    ADDRESS_RANGES_LABEL, AddressRangesUpdate, DirectoryUpdate, HostAddresses, Neighbour,
    PortTarget, VXLAN_LABEL,
};
use berth_model::{
    ClusterId, ContainerVm, Host, HostId, HostPort, Network, NetworkId, SwitchAddress,
};
use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;

/// The hosts of a larger cluster receive each other's switches only for a port or for VXLAN.
const SMALL_CLUSTER_MAX: usize = 256;

/// The network directory that was last sent to a host's switch. The next update contains only the
/// differences from it. The maps are shared with the fleet.
#[derive(Clone, Debug, Default)]
pub struct SentDirectory {
    cluster: Option<ClusterId>,
    /// Each host of the cluster serves only the published ports of its own container VMs.
    alone: bool,
    /// The log index of the fleet, and the networks of the container VMs that were placed on the host.
    placed: (u64, Arc<BTreeSet<NetworkId>>),
    /// The networks that the host's container VMs are attached to.
    networks: BTreeMap<NetworkId, (Arc<Network>, Members)>,
    /// The members on this host that other hosts do not learn about.
    local: LocalMembers,
    /// The ports that all clusters serve, and the other ports of the host's cluster.
    ports: [OrdMap<HostPort, Arc<PublishedPorts>>; 2],
    peers: BTreeMap<ClusterId, Switches>,
    /// The other hosts of the host's migrations. The two switches forward the VM's frames.
    partners: BTreeMap<HostId, SwitchAddress>,
    /// The addresses that are sent even for hosts outside `peers`.
    others: OrdMap<HostId, Arc<HostAddresses>>,
    /// The ranges of host addresses, if the host needs and accepts them.
    ranges: Option<OrdMap<Ipv4Addr, Ipv4Addr>>,
}

/// The ranges of host addresses that were last sent to a node.
#[derive(Clone, Debug, Default)]
pub struct SentRanges(Option<OrdMap<Ipv4Addr, Ipv4Addr>>);

/// Returns the changes to the directory of `host` since `sent`, and updates `sent`. Returns the
/// full directory if `sent` is `None`, and `None` if nothing has changed.
pub fn directory_for(
    fleet: &Fleet,
    host: HostId,
    sent: &mut Option<SentDirectory>,
) -> Option<DirectoryUpdate> {
    let now = SentDirectory::of(fleet, fleet.host(host)?, sent.as_ref());
    let before = sent.take().filter(|sent| (sent.cluster, sent.alone) == (now.cluster, now.alone));
    let (whole, before) = (before.is_none(), before.unwrap_or_default());
    let update = DirectoryUpdate {
        whole,
        networks: networks(&before, &now),
        neighbours: neighbours(&before, &now),
        ports: ports(&before, &now),
        hosts: hosts(&before, &now),
        addresses: addresses(&before, &now),
    };
    *sent = Some(now);
    (update != DirectoryUpdate::default()).then_some(update)
}

/// Returns the changes to the ranges of host addresses that a node needs before it applies
/// `directory`, and updates `sent`.
pub fn ranges_for(directory: &SentDirectory, sent: &mut SentRanges) -> Option<AddressRangesUpdate> {
    let now = directory.ranges.as_ref()?;
    let before = sent.0.replace(now.clone());
    let (whole, before) = (before.is_none(), before.unwrap_or_default());
    let ranges = changes(&before, now).map(|(first, last)| (first, last.copied())).collect();
    Some(AddressRangesUpdate { whole, ranges }).filter(|it| it.whole || !it.ranges.is_empty())
}

impl SentDirectory {
    fn of(fleet: &Fleet, host: &Host, before: Option<&SentDirectory>) -> SentDirectory {
        let (index, labels) = (fleet.directory_index(), &host.facts.labels);
        // Most updates concern other hosts' VMs, and reading the host's own is the costliest part.
        let known = before.map(|it| &it.placed).filter(|it| fleet.last_change_of(host.id) < it.0);
        let read = || Arc::new(fleet.placed_on(host.id).flat_map(networks_of).collect());
        let placed = known.map_or_else(read, |(_, ids)| Arc::clone(ids));
        let networks = networks_on(fleet, host.id, &placed);
        let has_guests = !networks.is_empty();
        let mut peers = port_peers(fleet, host.cluster);
        if index.switches.get(&host.cluster).is_none_or(|own| own.len() <= SMALL_CLUSTER_MAX)
            || has_guests && labels.contains_key(VXLAN_LABEL)
        {
            peers.insert(host.cluster);
        }
        let peers = peers.into_iter().filter_map(|id| Some((id, index.switches.get(&id)?.clone())));
        let (others, ranges) = match (has_guests, labels.contains_key(ADDRESS_RANGES_LABEL)) {
            (false, _) => (OrdMap::new(), None),
            (true, true) => (index.ipv6.clone(), Some(index.ranges.clone())),
            (true, false) => (fleet.all_host_addresses().clone(), None),
        };
        let partners = fleet.migrations().filter_map(|it| {
            let other = [(it.from, it.to), (it.to, it.from)]
                .into_iter()
                .find(|(own, _)| *own == host.id)?
                .1;
            Some((other, fleet.switch_of(Some(other))?.1))
        });
        let served = |key| index.served.get(&key).map(|it| it.ports.clone()).unwrap_or_default();
        SentDirectory {
            cluster: Some(host.cluster),
            alone: fleet.cluster(host.cluster).is_some_and(|it| it.serves_ports_where_it_runs()),
            placed: (fleet.index(), placed),
            networks,
            local: index.local.get(&host.id).cloned().unwrap_or_default(),
            ports: [None, Some(host.cluster)].map(served),
            peers: peers.collect(),
            partners: partners.collect(),
            others,
            ranges,
        }
    }

    fn peer(&self, host: HostId) -> Option<SwitchAddress> {
        self.peers.values().find_map(|switches| Some(switches.get(&host)?.0))
    }

    fn target(&self, port: &HostPort) -> Option<PortTarget> {
        let (_, target) = self.ports.iter().find_map(|ports| ports.get(port))?.at.as_ref()?;
        Some(PortTarget { alone: self.alone, ..target.clone() })
    }

    /// A switch needs a host's addresses only to restrict its guests, so a host with no guest on any
    /// network receives none.
    fn addresses_of(&self, host: HostId) -> Option<HostAddresses> {
        if self.networks.is_empty() {
            return None;
        }
        let peer = self.peers.iter().find_map(|(id, all)| Some((*id, all.get(&host)?.1.as_ref()?)));
        let addresses = peer.map(|(_, addresses)| addresses).or_else(|| self.others.get(&host))?;
        // VXLAN is not encrypted, so traffic between clusters always takes the switches' tunnel.
        let vxlan = addresses.vxlan.filter(|_| peer.map(|(id, _)| id) == self.cluster);
        Some(HostAddresses { all: addresses.all.clone(), vxlan })
    }
}

/// Returns the clusters that serve a published port together with `cluster`, which is among them if
/// it serves any.
fn port_peers(fleet: &Fleet, cluster: ClusterId) -> BTreeSet<ClusterId> {
    let served = &fleet.directory_index().served;
    let served = [None, Some(cluster)].into_iter().filter_map(|key| served.get(&key));
    clusters_in(fleet, served.flat_map(|served| served.scopes.keys()))
}

fn clusters_in<'a>(
    fleet: &Fleet,
    scopes: impl Iterator<Item = &'a ServingClusters>,
) -> BTreeSet<ClusterId> {
    let mut clusters = BTreeSet::new();
    for scope in scopes {
        match scope {
            ServingClusters::All => return fleet.clusters().map(|cluster| cluster.id).collect(),
            ServingClusters::Only(some) => clusters.extend(some.iter()),
        }
    }
    clusters
}

fn networks_of(vm: &ContainerVm) -> impl Iterator<Item = NetworkId> {
    let nics = vm.spec.network.attachments().into_iter().flat_map(|attachments| &attachments.nics);
    nics.map(|nic| nic.network).chain(vm.spec.storage_nics().map(|nic| nic.network))
}

/// Returns the networks `placed` and those of the VMs that migrate to the host, with their members.
fn networks_on(
    fleet: &Fleet,
    host: HostId,
    placed: &BTreeSet<NetworkId>,
) -> BTreeMap<NetworkId, (Arc<Network>, Members)> {
    let incoming = fleet.migrations_to(host).filter_map(|one| fleet.container(one.container));
    let networks = placed.iter().copied().chain(incoming.flat_map(networks_of));
    let with_members = |id| {
        let members = fleet.directory_index().members.get(&id).cloned().unwrap_or_default();
        Some((id, (Arc::clone(fleet.shared_network(id)?), members)))
    };
    networks.filter_map(with_members).collect()
}

fn networks(before: &SentDirectory, now: &SentDirectory) -> Vec<(NetworkId, Option<Box<Network>>)> {
    let changed = pairs(&before.networks, &now.networks).filter_map(|(id, old, new)| {
        let [old, new] = [old, new].map(|entry| entry.map(|(network, _)| network));
        (old != new).then(|| (id, new.map(|new| Box::new(Network::clone(new)))))
    });
    changed.collect()
}

fn neighbours(
    before: &SentDirectory,
    now: &SentDirectory,
) -> Vec<((NetworkId, Ipv4Addr), Option<Neighbour>)> {
    let (none, mut updates) = (Members::new(), Vec::new());
    for (network, old, new) in pairs(&before.networks, &now.networks) {
        let [old, new] = [old, new].map(|entry| entry.map_or(&none, |(_, members)| members));
        for (address, member) in changes(old, new) {
            let member = member.or_else(|| now.local.get(&(network, address)));
            updates.push(((network, address), member.map(|member| Neighbour::clone(member))));
        }
    }
    for (key @ (network, address), member) in changes(&before.local, &now.local) {
        let member = member.or_else(|| now.networks.get(&network)?.1.get(&address));
        updates.push((key, member.map(|member| Neighbour::clone(member))));
    }
    updates
}

fn ports(before: &SentDirectory, now: &SentDirectory) -> Vec<(HostPort, Option<PortTarget>)> {
    let changed = before.ports.iter().zip(&now.ports).flat_map(|(old, new)| changes(old, new));
    let changed: BTreeSet<HostPort> = changed.map(|(port, _)| port).collect();
    let updates = changed.into_iter().map(|port| (port, now.target(&port)));
    updates.filter(|(port, new)| before.target(port) != *new).collect()
}

fn hosts(before: &SentDirectory, now: &SentDirectory) -> Vec<(HostId, Option<SwitchAddress>)> {
    let switch = |sent: &SentDirectory, host: &HostId| {
        sent.peer(*host).or_else(|| sent.partners.get(host).copied())
    };
    let mut changed = changed_peers(&before.peers, &now.peers);
    changed.extend(before.partners.keys().chain(now.partners.keys()));
    let updates = changed.into_iter().map(|host| (host, switch(now, &host)));
    updates.filter(|(host, new)| switch(before, host) != *new).collect()
}

fn addresses(before: &SentDirectory, now: &SentDirectory) -> Vec<(HostId, Option<HostAddresses>)> {
    let none = BTreeMap::new();
    let [old, new] = [before, now].map(|it| if it.networks.is_empty() { &none } else { &it.peers });
    let mut changed = changed_peers(old, new);
    changed.extend(changes(&before.others, &now.others).map(|(host, _)| host));
    let updates = changed.into_iter().map(|host| (host, now.addresses_of(host)));
    updates.filter(|(host, new)| before.addresses_of(*host) != *new).collect()
}

fn changed_peers(
    before: &BTreeMap<ClusterId, Switches>,
    now: &BTreeMap<ClusterId, Switches>,
) -> BTreeSet<HostId> {
    let none = Switches::new();
    let changed = pairs(before, now)
        .flat_map(|(_, old, new)| changes(old.unwrap_or(&none), new.unwrap_or(&none)));
    changed.map(|(host, _)| host).collect()
}

/// Returns each key of either map, with its value in both.
fn pairs<'a, K: Ord + Copy, V>(
    before: &'a BTreeMap<K, V>,
    now: &'a BTreeMap<K, V>,
) -> impl Iterator<Item = (K, Option<&'a V>, Option<&'a V>)> {
    let removed = before.iter().filter(|(key, _)| !now.contains_key(key));
    let removed = removed.map(|(key, old)| (*key, Some(old), None));
    removed.chain(now.iter().map(|(key, new)| (*key, before.get(key), Some(new))))
}

/// Returns each changed key with its new value, or with `None` if the key was removed.
fn changes<'a, K: Ord + Copy, V: PartialEq>(
    before: &'a OrdMap<K, V>,
    now: &'a OrdMap<K, V>,
) -> impl Iterator<Item = (K, Option<&'a V>)> {
    let items = (!before.ptr_eq(now)).then(|| before.diff(now)).into_iter().flatten();
    items.inspect(|_| visit()).map(|item| match item {
        DiffItem::Add(key, new) | DiffItem::Update { new: (key, new), .. } => (*key, Some(new)),
        DiffItem::Remove(key, _) => (*key, None),
    })
}
