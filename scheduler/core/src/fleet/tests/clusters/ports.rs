//! The network directories of hosts in several clusters.

use super::*;
use crate::directory::{SentDirectory, directory_for, hosts_concerned};
use crate::fleet::NetworkLocations;
use berth_model::mobility::MigrationMode;
use berth_model::network::Directory;
use std::collections::BTreeMap;

const HOSTS: [u8; 4] = [1, 2, 3, 5];

/// A cell, and the directories that its hosts have built from incremental updates.
struct Switches {
    cell: Cell,
    seen: NetworkLocations,
    sent: BTreeMap<u8, Option<SentDirectory>>,
    directories: BTreeMap<u8, Directory>,
}

impl Switches {
    /// Container 1 runs on host 1, and publishes port 80.
    fn new(clusters: &[ClusterId]) -> Switches {
        let mut cell = cell_of(&HOSTS, Storage::Shared);
        allow(&mut cell, clusters);
        cell.create_network(new_network(1)).unwrap();
        cell.create_spec(1, 100, attached(vec![nic(1)], vec![port(80, 80)]));
        let (seen, sent, directories) = Default::default();
        let mut switches = Switches { cell, seen, sent, directories };
        switches.update();
        switches.cell.run(1, 1);
        switches
    }

    /// Updates every host's network directory and checks the invariants. Returns the hosts that
    /// serve the container's published port, each with the host that it forwards to.
    fn update(&mut self) -> Vec<(u8, u8)> {
        let fleet = &self.cell.fleet;
        let concerned = hosts_concerned(fleet, &mut self.seen);
        for n in HOSTS {
            let directory = self.directories.entry(n).or_default();
            if let Some(update) = directory_for(fleet, host_id(n), self.sent.entry(n).or_default())
            {
                let is_silent = update.ports.is_empty() && update.hosts.is_empty();
                assert!(
                    is_silent || concerned.contains(&host_id(n)),
                    "host {n} is not notified of {update:?}"
                );
                directory.update(update);
            }
            let mut rebuilt = Directory::default();
            rebuilt.update(directory_for(fleet, host_id(n), &mut None).unwrap());
            assert_eq!(*directory, rebuilt, "host {n}");
        }
        let mut served = Vec::new();
        for (n, directory) in &self.directories {
            for peer in self.peers(*n) {
                assert!(self.peers(peer).contains(n), "host {peer} does not know host {n}");
            }
            for target in directory.ports.values() {
                assert!(directory.hosts.values().any(|switch| *switch == target.at));
                served.push((*n, target.at.key[0]));
            }
        }
        served
    }

    fn peers(&self, host: u8) -> Vec<u8> {
        self.directories[&host].hosts.keys().map(|id| id.as_bytes()[0]).collect()
    }

    fn vxlan_peers(&self, host: u8) -> Vec<u8> {
        let addresses = self.directories[&host].addresses.iter();
        addresses.filter(|(_, it)| it.vxlan.is_some()).map(|(id, _)| id.as_bytes()[0]).collect()
    }
}

#[test]
fn port_is_served_only_by_endpoints_clusters() {
    let mut switches = Switches::new(&[CLUSTER, OTHER_CLUSTER]);
    assert_eq!(switches.update(), [(1, 1), (2, 1), (3, 1)]);
    assert_eq!([3, 5].map(|n| switches.peers(n)), [vec![1, 2, 3], vec![5]]);
    allow(&mut switches.cell, &[]);
    assert_eq!(switches.update(), [(1, 1), (2, 1), (3, 1), (5, 1)]);
    // The cluster in which the container runs still serves the published port, even if the endpoint
    // may no longer use that cluster.
    allow(&mut switches.cell, &[THIRD_CLUSTER]);
    assert_eq!(switches.update(), [(1, 1), (2, 1), (5, 1)]);
    reload(&mut switches.cell);
    assert_eq!(switches.update(), [(1, 1), (2, 1), (5, 1)]);
    switches.cell.exited(1, 1, berth_model::Epoch(1), 0);
    assert_eq!(switches.update(), []);
    assert_eq!([1, 3, 5].map(|n| switches.peers(n)), [vec![1, 2], vec![3], vec![5]]);
}

#[test]
fn vxlan_is_used_only_within_a_cluster() {
    let mut switches = Switches::new(&[]);
    switches.cell.create_spec(2, 100, attached(vec![nic(1)], Vec::new()));
    switches.cell.run(2, 3);
    switches.update();
    assert_eq!([1, 3].map(|n| switches.vxlan_peers(n)), [vec![1, 2], vec![3]]);
    assert_eq!([1, 3].map(|n| switches.directories[&n].neighbours.len()), [2, 2]);
    let moved = HostFacts { cluster: "side".to_owned(), ..host_facts(2, Storage::Shared) };
    switches.cell.host(2, moved);
    switches.update();
    assert_eq!([1, 3].map(|n| switches.vxlan_peers(n)), [vec![1], vec![2, 3]]);
}

#[test]
fn published_port_is_served_by_same_hosts_after_cross_cluster_failover() {
    let mut switches = Switches::new(&[CLUSTER, OTHER_CLUSTER]);
    switches.update();
    set_maintenance(&mut switches.cell, 2, true);
    switches.cell.lose(1);
    switches.update();
    plan(&mut switches.cell);
    switches.cell.started(1, 3, berth_model::Epoch(2));
    assert_eq!(switches.update(), [(1, 3), (2, 3), (3, 3)]);
}

#[test]
fn same_hosts_serve_port_throughout_cross_cluster_migration() {
    let mut switches = Switches::new(&[CLUSTER, OTHER_CLUSTER]);
    switches.cell.apply_as_system(migrate(&[(1, 3)], MigrationMode::Live)).unwrap();
    assert_eq!(switches.update(), [(1, 1), (2, 1), (3, 1)]);
    switches.cell.moved(1, 3);
    assert_eq!(switches.update(), [(1, 3), (2, 3), (3, 3)]);
}

#[test]
fn hosts_of_a_migration_between_clusters_know_each_other_while_it_lasts() {
    let mut cell = cell_of(&HOSTS, Storage::Shared);
    cell.create_network(new_network(1)).unwrap();
    cell.create_spec(1, 100, attached(vec![nic(1)], Vec::new()));
    cell.run(1, 1);
    let mut switches: [(Option<SentDirectory>, Directory); 2] = Default::default();
    let mut known = |cell: &Cell| {
        let known =
            [(1, 3), (3, 1)].into_iter().zip(&mut switches).map(|((own, other), switch)| {
                let update = directory_for(&cell.fleet, host_id(own), &mut switch.0);
                update.into_iter().for_each(|update| switch.1.update(update));
                switch.1.hosts.contains_key(&host_id(other))
            });
        known.collect::<Vec<_>>()
    };
    assert_eq!(known(&cell), [false, false]);
    cell.apply_as_system(migrate(&[(1, 3)], MigrationMode::Live)).unwrap();
    assert_eq!(known(&cell), [true, true]);
    cell.moved(1, 3);
    assert_eq!(known(&cell), [false, false]);
}
