//! Computes the network directory of one host's switch from the fleet.
//!
//! Guarantees: incremental updates give the same result as the full directory. A host receives the
//! networks of its container VMs, the published ports that its cluster serves, and the hosts of all
//! clusters that serve a port together with its own. While it has a container VM on a network,
//! it also receives the addresses of all hosts. Only changes since the
//! last update are examined.
//!
//! Does not: send; the session does.

use crate::fleet::{Fleet, NetworkLocations, PublishedPorts, ServingClusters};
use berth_model::network::{DirectoryUpdate, HostAddresses, Neighbour, PortTarget};
use berth_model::{Cluster, ClusterId, HostId, HostPort, Network, NetworkId, SwitchAddress};
use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::sync::Arc;

/// The directory that a host was last sent.
#[derive(Clone, Debug)]
pub struct SentDirectory {
    seen: NetworkLocations,
    place: PortScope,
    /// The clusters whose switch addresses the host was sent.
    peers: BTreeSet<ClusterId>,
    /// The networks that the host's container VMs are attached to.
    on: BTreeSet<NetworkId>,
}

/// Determines which published ports a host is sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct PortScope {
    cluster: ClusterId,
    /// Each host of the cluster serves only the published ports of its own container VMs.
    alone: bool,
}

impl PortScope {
    fn of(fleet: &Fleet, seen: &NetworkLocations, host: HostId) -> Option<PortScope> {
        let cluster = fleet.host(host)?.cluster;
        let alone = seen.clusters.get(&cluster).is_some_and(serves_alone);
        Some(PortScope { cluster, alone })
    }

    /// Returns the target of a published port, if this cluster serves the port.
    fn target(&self, published: Option<&Arc<PublishedPorts>>) -> Option<PortTarget> {
        let (_, target) = published?.at.as_ref()?;
        let is_known = published?.served_by.contains(self.cluster);
        is_known.then(|| PortTarget { alone: self.alone, ..target.clone() })
    }
}

/// Returns the changes to the directory of `host` since `sent`, and updates `sent`. Returns the
/// full directory if `sent` is `None`, and `None` if nothing has changed.
pub fn directory_for(
    fleet: &Fleet,
    host: HostId,
    sent: &mut Option<SentDirectory>,
) -> Option<DirectoryUpdate> {
    let seen = fleet.network_locations();
    let place = PortScope::of(fleet, &seen, host)?;
    let peers = peer_clusters(&seen, place.cluster);
    let now = SentDirectory { seen, place, peers, on: networks_on(fleet, host) };
    let before = sent.take().filter(|sent| sent.place == place);
    let whole = before.is_none();
    let nothing = || SentDirectory {
        seen: NetworkLocations::default(),
        place,
        peers: BTreeSet::new(),
        on: BTreeSet::new(),
    };
    let before = before.unwrap_or_else(nothing);
    let update = DirectoryUpdate {
        whole,
        networks: networks(&before, &now),
        neighbours: neighbours(&before, &now),
        ports: ports(&before, &now),
        hosts: hosts(&before, &now),
        addresses: addresses(&before, &now),
    };
    *sent = Some(now);
    let nothing_new = DirectoryUpdate { whole, ..DirectoryUpdate::default() };
    (whole || update != nothing_new).then_some(update)
}

/// Returns the hosts whose directory may have changed since `seen`, and updates `seen`. Hosts that
/// joined or left a network are detected through their changed assignments instead.
pub fn hosts_concerned(fleet: &Fleet, seen: &mut NetworkLocations) -> BTreeSet<HostId> {
    let now = fleet.network_locations();
    let before = std::mem::replace(seen, now.clone());
    if changes(&before.addresses, &now.addresses).next().is_some() {
        return fleet.hosts().map(|host| host.id).collect();
    }
    let clusters = clusters_concerned(&before, &now);
    let members = clusters.into_iter().flat_map(|cluster| fleet.hosts_of(cluster));
    let members = members.map(|host| host.id);
    let neighbours = changes(&before.neighbours, &now.neighbours).map(|((network, _), _)| network);
    let networks = changes(&before.networks, &now.networks).map(|(network, _)| network);
    let changed: BTreeSet<NetworkId> = neighbours.chain(networks).collect();
    let users = changed.into_iter().flat_map(|network| fleet.network_users(network));
    let ends = users.flat_map(|vm| {
        let target = fleet.migration_of(vm.id).map(|migration| migration.to);
        vm.state.charged().map(|(host, _)| host).into_iter().chain(target)
    });
    ends.chain(members).collect()
}

/// Returns the clusters whose published ports or peer switches have changed.
fn clusters_concerned(before: &NetworkLocations, now: &NetworkLocations) -> BTreeSet<ClusterId> {
    let mut scopes = BTreeSet::new();
    for (port, new) in changes(&before.published, &now.published) {
        let both = [before.published.get(&port), new].into_iter().flatten();
        scopes.extend(both.map(|published| &published.served_by));
    }
    let mut clusters = clusters_in(now, scopes.into_iter());
    let mut switched = BTreeSet::new();
    for (host, new) in changes(&before.switches, &now.switches) {
        let both = [before.switches.get(&host), new].into_iter().flatten();
        switched.extend(both.map(|(cluster, _)| *cluster));
    }
    clusters.extend(switched.into_iter().flat_map(|cluster| peer_clusters(now, cluster)));
    for (cluster, new) in changes(&before.clusters, &now.clusters) {
        let old = before.clusters.get(&cluster).is_some_and(serves_alone);
        if old != new.is_some_and(serves_alone) {
            clusters.insert(cluster);
        }
    }
    clusters
}

/// Returns `cluster` and every cluster that serves a published port together with it.
fn peer_clusters(seen: &NetworkLocations, cluster: ClusterId) -> BTreeSet<ClusterId> {
    let mut peers = clusters_in(seen, seen.port_scopes.keys().filter(|it| it.contains(cluster)));
    peers.insert(cluster);
    peers
}

fn clusters_in<'a>(
    seen: &NetworkLocations,
    scopes: impl Iterator<Item = &'a ServingClusters>,
) -> BTreeSet<ClusterId> {
    let mut clusters = BTreeSet::new();
    for scope in scopes {
        match scope {
            ServingClusters::All => return seen.clusters.keys().copied().collect(),
            ServingClusters::Only(some) => clusters.extend(some.iter()),
        }
    }
    clusters
}

fn serves_alone(cluster: &Arc<Cluster>) -> bool {
    cluster.serves_ports_where_it_runs()
}

fn networks_on(fleet: &Fleet, host: HostId) -> BTreeSet<NetworkId> {
    let coming = fleet.migrations_to(host).filter_map(|one| fleet.container(one.container));
    let here = fleet.placed_on(host).chain(coming);
    let networks = here.flat_map(|vm| {
        let nics =
            vm.spec.network.attachments().into_iter().flat_map(|attachments| &attachments.nics);
        nics.map(|nic| nic.network).chain(vm.spec.storage_nics().map(|nic| nic.network))
    });
    networks.filter(|network| fleet.network(*network).is_some()).collect()
}

fn networks(before: &SentDirectory, now: &SentDirectory) -> Vec<(NetworkId, Option<Box<Network>>)> {
    let left = before.on.difference(&now.on).map(|id| (*id, None));
    let there = now.on.iter().filter_map(|id| {
        let network = now.seen.networks.get(id)?;
        let known = before.seen.networks.get(id).filter(|_| before.on.contains(id));
        (known != Some(network)).then(|| (*id, Some(Box::new(Network::clone(network)))))
    });
    left.chain(there).collect()
}

fn neighbours(
    before: &SentDirectory,
    now: &SentDirectory,
) -> Vec<((NetworkId, Ipv4Addr), Option<Neighbour>)> {
    let mut news = Vec::new();
    for network in before.on.difference(&now.on) {
        news.extend(all_on(&before.seen, *network).map(|(key, _)| (key, None)));
    }
    for network in now.on.difference(&before.on) {
        let all = all_on(&now.seen, *network);
        news.extend(all.map(|(key, neighbour)| (key, Some(Neighbour::clone(neighbour)))));
    }
    let changed = changes(&before.seen.neighbours, &now.seen.neighbours);
    let stays = |network: &NetworkId| before.on.contains(network) && now.on.contains(network);
    let changed = changed.filter(|((network, _), _)| stays(network));
    news.extend(changed.map(|(key, new)| (key, new.map(|new| Neighbour::clone(new)))));
    news
}

fn all_on(
    seen: &NetworkLocations,
    network: NetworkId,
) -> impl Iterator<Item = ((NetworkId, Ipv4Addr), &Arc<Neighbour>)> {
    let range = (network, Ipv4Addr::UNSPECIFIED)..=(network, Ipv4Addr::BROADCAST);
    seen.neighbours.range(range).map(|(key, neighbour)| (*key, neighbour))
}

fn ports(before: &SentDirectory, now: &SentDirectory) -> Vec<(HostPort, Option<PortTarget>)> {
    let changed = changes(&before.seen.published, &now.seen.published);
    let news = changed.filter_map(|(port, new)| {
        let old = now.place.target(before.seen.published.get(&port));
        let new = now.place.target(new);
        (old != new).then_some((port, new))
    });
    news.collect()
}

fn hosts(before: &SentDirectory, now: &SentDirectory) -> Vec<(HostId, Option<SwitchAddress>)> {
    let switch = |sent: &SentDirectory, host: HostId| {
        let (cluster, switch) = sent.seen.switches.get(&host)?;
        sent.peers.contains(cluster).then_some(*switch)
    };
    let changed = changes(&before.seen.switches, &now.seen.switches);
    let mut hosts: BTreeSet<HostId> = changed.map(|(host, _)| host).collect();
    if before.peers != now.peers {
        hosts.extend(now.seen.switches.keys());
    }
    let news = hosts.into_iter().map(|host| (host, switch(now, host)));
    news.filter(|(host, new)| switch(before, *host) != *new).collect()
}

/// Returns the changed host addresses. A switch needs them only to block traffic from guests to
/// hosts, so a host without guests on a network receives none.
fn addresses(before: &SentDirectory, now: &SentDirectory) -> Vec<(HostId, Option<HostAddresses>)> {
    let needed = |sent: &SentDirectory| {
        if sent.on.is_empty() { OrdMap::new() } else { sent.seen.addresses.clone() }
    };
    let (old, new) = (needed(before), needed(now));
    let moved = changes(&before.seen.switches, &now.seen.switches).map(|(host, _)| host);
    let changed = changes(&old, &new).map(|(host, _)| host);
    let hosts: BTreeSet<HostId> = changed.chain(moved.filter(|it| new.contains_key(it))).collect();
    // VXLAN is not encrypted, so traffic between clusters always takes the tunnel.
    let shown = |host: HostId, addresses: &HostAddresses| {
        let is_near = now.seen.switches.get(&host).is_some_and(|it| it.0 == now.place.cluster);
        HostAddresses { all: addresses.all.clone(), vxlan: addresses.vxlan.filter(|_| is_near) }
    };
    hosts.into_iter().map(|host| (host, new.get(&host).map(|it| shown(host, it)))).collect()
}

/// Returns each changed key with its new value, or with `None` if the key was removed.
fn changes<'a, K: Ord + Copy, V: PartialEq>(
    before: &'a OrdMap<K, V>,
    now: &'a OrdMap<K, V>,
) -> impl Iterator<Item = (K, Option<&'a V>)> {
    before.diff(now).map(|item| match item {
        DiffItem::Add(key, new) | DiffItem::Update { new: (key, new), .. } => (*key, Some(new)),
        DiffItem::Remove(key, _) => (*key, None),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fleet::testing::*;
    use berth_model::network::Directory;
    use berth_model::{CommandBody, EndpointPolicy, FeatureLevel};

    /// Creates a cell whose endpoint may use only the cluster `main`. `fleet::tests::clusters`
    /// covers wider scopes.
    fn limited_to_main(hosts: u8) -> Cell {
        let mut cell = Cell::with_networks(hosts);
        cell.raise_level(FeatureLevel::TENANTS);
        let policy = Box::new(EndpointPolicy { clusters: [CLUSTER].into(), ..Default::default() });
        let body = CommandBody::SetEndpointPolicy { endpoint: ENDPOINT, policy, image_store: None };
        cell.apply_as_system(body).unwrap();
        cell
    }

    #[derive(Default)]
    struct Switch {
        sent: Option<SentDirectory>,
        told: Directory,
    }

    impl Switch {
        /// Applies the next incremental update and checks the result against the full directory.
        /// Returns the counts of networks, neighbours, ports, hosts and host addresses, or `None`
        /// if there was no update.
        fn tell(&mut self, cell: &Cell, host: u8) -> Option<[usize; 5]> {
            let update = directory_for(&cell.fleet, host_id(host), &mut self.sent);
            let is_told = update.is_some();
            update.into_iter().for_each(|update| self.told.update(update));
            let mut whole = Directory::default();
            whole.update(directory_for(&cell.fleet, host_id(host), &mut None).unwrap());
            assert_eq!(self.told, whole);
            let Directory { networks, neighbours, ports, hosts, addresses } = whole;
            let known = [networks.len(), neighbours.len(), ports.len(), hosts.len()];
            is_told.then_some([known[0], known[1], known[2], known[3], addresses.len()])
        }
    }

    #[test]
    fn a_host_hears_of_the_networks_that_it_has_and_of_all_ports_and_hosts_of_its_cluster() {
        let mut cell = limited_to_main(2);
        cell.host(3, switched(3, facts(3, "side", &[100])));
        let mut switches = [Switch::default(), Switch::default(), Switch::default()];
        let mut tell = |cell: &Cell| [1, 2, 3].map(|n| switches[n - 1].tell(cell, n as u8));
        let alone = Some([0, 0, 0, 1, 0]);
        assert_eq!(tell(&cell), [Some([0, 0, 0, 2, 0]), Some([0, 0, 0, 2, 0]), alone]);
        assert_eq!(tell(&cell), [None; 3]);
        cell.create_spec(1, 100, attached(vec![nic(1)], vec![port(80, 80)]));
        cell.create_spec(2, 100, attached(vec![nic(2)], Vec::new()));
        cell.start(1, 1);
        let epoch = cell.run(2, 2);
        assert_eq!(tell(&cell), [Some([1, 1, 1, 2, 3]), Some([1, 1, 1, 2, 3]), None]);
        let nic = Box::new(nic(1));
        cell.apply(CommandBody::ConnectContainer { id: vm_id(2), nic }).unwrap();
        assert_eq!(tell(&cell), [Some([1, 2, 1, 2, 3]), Some([2, 3, 1, 2, 3]), None]);
        cell.exited(2, 2, epoch, 0);
        assert_eq!(tell(&cell), [Some([1, 1, 1, 2, 3]), Some([0, 0, 1, 2, 0]), None]);
        // A host that moves to another cluster receives that cluster's ports instead.
        cell.host(2, switched(2, facts(2, "side", &[100])));
        let other = Some([0, 0, 0, 2, 0]);
        assert_eq!(tell(&cell), [Some([1, 1, 1, 1, 3]), other, other]);
    }

    #[test]
    fn ports_that_are_served_where_they_lead_are_known_to_all_hosts_of_the_cluster() {
        let mut cell = Cell::with_networks(2);
        cell.create_spec(1, 100, attached(vec![nic(1)], vec![port(80, 80)]));
        cell.run(1, 1);
        let mut switches = [Switch::default(), Switch::default()];
        let mut ports = |cell: &Cell| {
            [1, 2].map(|n| {
                switches[n - 1].tell(cell, n as u8);
                switches[n - 1].told.ports.values().map(|target| target.alone).collect::<Vec<_>>()
            })
        };
        assert_eq!(ports(&cell), [[false], [false]]);
        let mut seen = cell.fleet.network_locations();
        let policy = cell.fleet.cluster(CLUSTER).unwrap().policy.clone();
        let set_up = |ports_where_it_runs| CommandBody::SetUpCluster {
            cluster: CLUSTER,
            policy: policy.clone(),
            ports_where_it_runs,
        };
        cell.apply(set_up(true)).unwrap();
        assert_eq!(hosts_concerned(&cell.fleet, &mut seen).len(), 2);
        assert_eq!(ports(&cell), [[true], [true]]);
        cell.apply(set_up(false)).unwrap();
        assert_eq!(ports(&cell), [[false], [false]]);
    }

    #[test]
    fn those_are_concerned_who_share_a_network_and_a_cluster_by_its_ports_and_hosts() {
        let mut cell = limited_to_main(3);
        cell.host(5, switched(5, facts(5, "side", &[100])));
        let mut seen = cell.fleet.network_locations();
        let mut concerned = |cell: &Cell| hosts_concerned(&cell.fleet, &mut seen).len();
        cell.create_spec(1, 100, attached(vec![nic(1)], Vec::new()));
        cell.create_spec(2, 100, attached(vec![nic(1)], vec![port(80, 80)]));
        assert_eq!(concerned(&cell), 0);
        cell.run(1, 1);
        assert_eq!(concerned(&cell), 1);
        cell.apply(CommandBody::StartContainer { id: vm_id(2) }).unwrap();
        assert_eq!(concerned(&cell), 3, "a new port may give the cluster other peers");
        let host =
            berth_model::command::Decision::Host { host: host_id(2), epoch: berth_model::Epoch(1) };
        cell.place(2, host).unwrap();
        assert_eq!(concerned(&cell), 3);
        cell.host(4, switched(4, facts(4, "main", &[100])));
        assert_eq!(concerned(&cell), 5, "guests reach it at none of its addresses");
    }
}
