//! Finds the hosts whose directory a change of the fleet affects.

use super::{changes, clusters_in, port_peers};
use crate::fleet::{Fleet, NetworkLocations};
use berth_model::{Cluster, ClusterId, HostId, NetworkId, ServiceId};
use std::collections::BTreeSet;
use std::sync::Arc;

/// Returns the hosts whose network directory may have changed since the state `seen`, and updates
/// `seen`. Does not cover hosts that joined or left a network: their changed assignments reveal
/// those.
pub fn hosts_concerned(fleet: &Fleet, seen: &mut NetworkLocations) -> BTreeSet<HostId> {
    let before = std::mem::replace(seen, fleet.network_locations());
    if changes(&before.addresses, &seen.addresses).next().is_some() {
        return fleet.hosts().map(|host| host.id).collect();
    }
    let mut clusters = affected_clusters(fleet, &before, seen);
    let (old, new) = (&before.services, &seen.services);
    let frontends = changes(&old.frontends, &new.frontends).map(|(id, _)| id);
    let backends = changes(&old.backends, &new.backends).map(|(id, _)| id);
    let services: BTreeSet<ServiceId> = frontends.chain(backends).collect();
    let versions = || services.iter().flat_map(|id| [(old, id), (new, id)]);
    clusters.extend(clusters_in(fleet, versions().filter_map(|(it, id)| it.ingress.get(id))));
    let frontends = versions().filter_map(|(it, id)| it.frontends.get(id));
    let of_services = frontends.flat_map(|it| &it.addresses).map(|address| address.network);
    let members = clusters.into_iter().flat_map(|cluster| fleet.hosts_of(cluster));
    let mut hosts: BTreeSet<HostId> = members.map(|host| host.id).collect();
    if hosts.len() == fleet.hosts().len() {
        return hosts;
    }
    let neighbours = changes(&before.neighbours, &seen.neighbours).map(|((network, _), _)| network);
    let networks = changes(&before.networks, &seen.networks).map(|(network, _)| network);
    let changed: BTreeSet<NetworkId> = neighbours.chain(networks).chain(of_services).collect();
    let users = changed.into_iter().flat_map(|network| fleet.network_users(network));
    let vm_hosts = users.flat_map(|vm| {
        let target = fleet.migration_of(vm.id).map(|migration| migration.to);
        vm.state.charged().map(|(host, _)| host).into_iter().chain(target)
    });
    hosts.extend(vm_hosts);
    hosts
}

/// Returns the clusters whose published ports or peer switches have changed.
fn affected_clusters(
    fleet: &Fleet,
    before: &NetworkLocations,
    now: &NetworkLocations,
) -> BTreeSet<ClusterId> {
    let ports = changes(&before.published, &now.published);
    let ports = ports.flat_map(|(port, new)| [before.published.get(&port), new]).flatten();
    let mut clusters = clusters_in(fleet, ports.map(|published| &published.served_by));
    let switches = changes(&before.switches, &now.switches);
    let switches = switches.flat_map(|(host, new)| [before.switches.get(&host), new]).flatten();
    for cluster in switches.map(|(cluster, _)| *cluster).collect::<BTreeSet<_>>() {
        clusters.extend(port_peers(fleet, cluster).into_iter().chain([cluster]));
    }
    let serves_alone = |cluster: &Arc<Cluster>| cluster.serves_ports_where_it_runs();
    for (cluster, new) in changes(&before.clusters, &now.clusters) {
        let old = before.clusters.get(&cluster).is_some_and(serves_alone);
        if old != new.is_some_and(serves_alone) {
            clusters.insert(cluster);
        }
    }
    clusters
}
