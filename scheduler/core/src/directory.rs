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

/// The network directory that was last sent to a host's switch. The next update contains only the
/// differences from it.
#[derive(Clone, Debug)]
pub struct SentDirectory {
    locations: NetworkLocations,
    scope: PortScope,
    /// The clusters whose switch addresses the host was sent.
    peers: BTreeSet<ClusterId>,
    /// The networks that the host's container VMs are attached to.
    networks: BTreeSet<NetworkId>,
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
    let scope = PortScope::of(fleet, &seen, host)?;
    let peers = peer_clusters(&seen, scope.cluster);
    let now = SentDirectory { locations: seen, scope, peers, networks: networks_on(fleet, host) };
    let before = sent.take().filter(|sent| sent.scope == scope);
    let is_full = before.is_none();
    let empty = || SentDirectory {
        locations: NetworkLocations::default(),
        scope,
        peers: BTreeSet::new(),
        networks: BTreeSet::new(),
    };
    let before = before.unwrap_or_else(empty);
    let update = DirectoryUpdate {
        whole: is_full,
        networks: networks(&before, &now),
        neighbours: neighbours(&before, &now),
        ports: ports(&before, &now),
        hosts: hosts(&before, &now),
        addresses: addresses(&before, &now),
    };
    *sent = Some(now);
    let nothing_new = DirectoryUpdate { whole: is_full, ..DirectoryUpdate::default() };
    (is_full || update != nothing_new).then_some(update)
}

/// Returns the hosts whose network directory may have changed since the state `seen`, and updates
/// `seen`. Does not cover hosts that joined or left a network: their changed assignments reveal
/// those.
pub fn hosts_concerned(fleet: &Fleet, seen: &mut NetworkLocations) -> BTreeSet<HostId> {
    let now = fleet.network_locations();
    let before = std::mem::replace(seen, now.clone());
    if changes(&before.addresses, &now.addresses).next().is_some() {
        return fleet.hosts().map(|host| host.id).collect();
    }
    let clusters = affected_clusters(&before, &now);
    let members = clusters.into_iter().flat_map(|cluster| fleet.hosts_of(cluster));
    let members = members.map(|host| host.id);
    let neighbours = changes(&before.neighbours, &now.neighbours).map(|((network, _), _)| network);
    let networks = changes(&before.networks, &now.networks).map(|(network, _)| network);
    let changed: BTreeSet<NetworkId> = neighbours.chain(networks).collect();
    let users = changed.into_iter().flat_map(|network| fleet.network_users(network));
    let vm_hosts = users.flat_map(|vm| {
        let target = fleet.migration_of(vm.id).map(|migration| migration.to);
        vm.state.charged().map(|(host, _)| host).into_iter().chain(target)
    });
    vm_hosts.chain(members).collect()
}

/// Returns the clusters whose published ports or peer switches have changed.
fn affected_clusters(before: &NetworkLocations, now: &NetworkLocations) -> BTreeSet<ClusterId> {
    let mut scopes = BTreeSet::new();
    for (port, new) in changes(&before.published, &now.published) {
        let both = [before.published.get(&port), new].into_iter().flatten();
        scopes.extend(both.map(|published| &published.served_by));
    }
    let mut clusters = clusters_in(now, scopes.into_iter());
    let mut changed_switches = BTreeSet::new();
    for (host, new) in changes(&before.switches, &now.switches) {
        let both = [before.switches.get(&host), new].into_iter().flatten();
        changed_switches.extend(both.map(|(cluster, _)| *cluster));
    }
    clusters.extend(changed_switches.into_iter().flat_map(|cluster| peer_clusters(now, cluster)));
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
    let incoming = fleet.migrations_to(host).filter_map(|one| fleet.container(one.container));
    let here = fleet.placed_on(host).chain(incoming);
    let networks = here.flat_map(|vm| {
        let nics =
            vm.spec.network.attachments().into_iter().flat_map(|attachments| &attachments.nics);
        nics.map(|nic| nic.network).chain(vm.spec.storage_nics().map(|nic| nic.network))
    });
    networks.filter(|network| fleet.network(*network).is_some()).collect()
}

fn networks(before: &SentDirectory, now: &SentDirectory) -> Vec<(NetworkId, Option<Box<Network>>)> {
    let left = before.networks.difference(&now.networks).map(|id| (*id, None));
    let changed = now.networks.iter().filter_map(|id| {
        let network = now.locations.networks.get(id)?;
        let known = before.locations.networks.get(id).filter(|_| before.networks.contains(id));
        (known != Some(network)).then(|| (*id, Some(Box::new(Network::clone(network)))))
    });
    left.chain(changed).collect()
}

fn neighbours(
    before: &SentDirectory,
    now: &SentDirectory,
) -> Vec<((NetworkId, Ipv4Addr), Option<Neighbour>)> {
    let mut updates = Vec::new();
    for network in before.networks.difference(&now.networks) {
        updates.extend(all_on(&before.locations, *network).map(|(key, _)| (key, None)));
    }
    for network in now.networks.difference(&before.networks) {
        let all = all_on(&now.locations, *network);
        updates.extend(all.map(|(key, neighbour)| (key, Some(Neighbour::clone(neighbour)))));
    }
    let changed = changes(&before.locations.neighbours, &now.locations.neighbours);
    let stays =
        |network: &NetworkId| before.networks.contains(network) && now.networks.contains(network);
    let changed = changed.filter(|((network, _), _)| stays(network));
    updates.extend(changed.map(|(key, new)| (key, new.map(|new| Neighbour::clone(new)))));
    updates
}

fn all_on(
    seen: &NetworkLocations,
    network: NetworkId,
) -> impl Iterator<Item = ((NetworkId, Ipv4Addr), &Arc<Neighbour>)> {
    let range = (network, Ipv4Addr::UNSPECIFIED)..=(network, Ipv4Addr::BROADCAST);
    seen.neighbours.range(range).map(|(key, neighbour)| (*key, neighbour))
}

fn ports(before: &SentDirectory, now: &SentDirectory) -> Vec<(HostPort, Option<PortTarget>)> {
    let changed = changes(&before.locations.published, &now.locations.published);
    let updates = changed.filter_map(|(port, new)| {
        let old = now.scope.target(before.locations.published.get(&port));
        let new = now.scope.target(new);
        (old != new).then_some((port, new))
    });
    updates.collect()
}

fn hosts(before: &SentDirectory, now: &SentDirectory) -> Vec<(HostId, Option<SwitchAddress>)> {
    let switch = |sent: &SentDirectory, host: HostId| {
        let (cluster, switch) = sent.locations.switches.get(&host)?;
        sent.peers.contains(cluster).then_some(*switch)
    };
    let changed = changes(&before.locations.switches, &now.locations.switches);
    let mut hosts: BTreeSet<HostId> = changed.map(|(host, _)| host).collect();
    if before.peers != now.peers {
        hosts.extend(now.locations.switches.keys());
    }
    let updates = hosts.into_iter().map(|host| (host, switch(now, host)));
    updates.filter(|(host, new)| switch(before, *host) != *new).collect()
}

/// Returns the host addresses that changed between two directories. A switch needs these addresses
/// only to block traffic from guests to hosts, so a host with no guest on any network receives
/// none.
fn addresses(before: &SentDirectory, now: &SentDirectory) -> Vec<(HostId, Option<HostAddresses>)> {
    let needed = |sent: &SentDirectory| {
        if sent.networks.is_empty() { OrdMap::new() } else { sent.locations.addresses.clone() }
    };
    let (old, new) = (needed(before), needed(now));
    let moved = changes(&before.locations.switches, &now.locations.switches).map(|(host, _)| host);
    let changed = changes(&old, &new).map(|(host, _)| host);
    let hosts: BTreeSet<HostId> = changed.chain(moved.filter(|it| new.contains_key(it))).collect();
    // Omit the VXLAN address of a host in another cluster. VXLAN is not encrypted, so traffic
    // between clusters always takes the encrypted tunnel between the switches.
    let visible = |host: HostId, addresses: &HostAddresses| {
        let in_same_cluster =
            now.locations.switches.get(&host).is_some_and(|it| it.0 == now.scope.cluster);
        HostAddresses {
            all: addresses.all.clone(),
            vxlan: addresses.vxlan.filter(|_| in_same_cluster),
        }
    };
    hosts.into_iter().map(|host| (host, new.get(&host).map(|it| visible(host, it)))).collect()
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
        directory: Directory,
    }

    impl Switch {
        /// Applies the next incremental update and checks the result against the full directory.
        /// Returns the counts of networks, neighbours, ports, hosts and host addresses, or `None`
        /// if there was no update.
        fn sync(&mut self, cell: &Cell, host: u8) -> Option<[usize; 5]> {
            let update = directory_for(&cell.fleet, host_id(host), &mut self.sent);
            let was_updated = update.is_some();
            update.into_iter().for_each(|update| self.directory.update(update));
            let mut full = Directory::default();
            full.update(directory_for(&cell.fleet, host_id(host), &mut None).unwrap());
            assert_eq!(self.directory, full);
            let Directory { networks, neighbours, ports, hosts, addresses } = full;
            let known = [networks.len(), neighbours.len(), ports.len(), hosts.len()];
            was_updated.then_some([known[0], known[1], known[2], known[3], addresses.len()])
        }
    }

    #[test]
    fn host_receives_own_networks_and_all_cluster_ports_and_hosts() {
        let mut cell = limited_to_main(2);
        cell.host(3, switched(3, facts(3, "side", &[100])));
        let mut switches = [Switch::default(), Switch::default(), Switch::default()];
        let mut sync = |cell: &Cell| [1, 2, 3].map(|n| switches[n - 1].sync(cell, n as u8));
        let alone = Some([0, 0, 0, 1, 0]);
        assert_eq!(sync(&cell), [Some([0, 0, 0, 2, 0]), Some([0, 0, 0, 2, 0]), alone]);
        assert_eq!(sync(&cell), [None; 3]);
        cell.create_spec(1, 100, attached(vec![nic(1)], vec![port(80, 80)]));
        cell.create_spec(2, 100, attached(vec![nic(2)], Vec::new()));
        cell.start(1, 1);
        let epoch = cell.run(2, 2);
        assert_eq!(sync(&cell), [Some([1, 1, 1, 2, 3]), Some([1, 1, 1, 2, 3]), None]);
        let nic = Box::new(nic(1));
        cell.apply(CommandBody::ConnectContainer { id: vm_id(2), nic }).unwrap();
        assert_eq!(sync(&cell), [Some([1, 2, 1, 2, 3]), Some([2, 3, 1, 2, 3]), None]);
        cell.exited(2, 2, epoch, 0);
        assert_eq!(sync(&cell), [Some([1, 1, 1, 2, 3]), Some([0, 0, 1, 2, 0]), None]);
        // A host that moves to another cluster is sent the published ports of its new cluster
        // instead of those of the old cluster.
        cell.host(2, switched(2, facts(2, "side", &[100])));
        let other = Some([0, 0, 0, 2, 0]);
        assert_eq!(sync(&cell), [Some([1, 1, 1, 1, 3]), other, other]);
    }

    #[test]
    fn ports_served_only_by_vm_host_are_still_sent_to_all_cluster_hosts() {
        let mut cell = Cell::with_networks(2);
        cell.create_spec(1, 100, attached(vec![nic(1)], vec![port(80, 80)]));
        cell.run(1, 1);
        let mut switches = [Switch::default(), Switch::default()];
        let mut ports = |cell: &Cell| {
            [1, 2].map(|n| {
                switches[n - 1].sync(cell, n as u8);
                switches[n - 1]
                    .directory
                    .ports
                    .values()
                    .map(|target| target.alone)
                    .collect::<Vec<_>>()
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
    fn directory_changes_affect_only_hosts_sharing_the_network_or_cluster() {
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
        assert_eq!(concerned(&cell), 3, "a new port may change the peers of the cluster's hosts");
        let host =
            berth_model::command::Decision::Host { host: host_id(2), epoch: berth_model::Epoch(1) };
        cell.place(2, host).unwrap();
        assert_eq!(concerned(&cell), 3);
        cell.host(4, switched(4, facts(4, "main", &[100])));
        assert_eq!(
            concerned(&cell),
            5,
            "all hosts must block guest access to the new host's addresses"
        );
    }
}
