//! Several clusters in one cell: the shared fixture, and an endpoint's cluster scope.

mod failover;
mod migration;
mod ports;
mod relocation;

use super::super::testing::*;
use super::networks::start;
use super::tenants::{reload, set_policy};
use crate::planner::Planner;
use berth_model::availability::{FENCES_LABEL, FENCES_WEAK};
use berth_model::command::{Decision, Planned};
use berth_model::migration::MIRRORS_LABEL;
use berth_model::network::VXLAN_LABEL;
use berth_model::volume::DEFAULT_STORE;
use berth_model::{
    Change, ClusterId, CommandBody, Demand, EndpointPolicy, FeatureLevel, HostFacts,
    PlacementRefusal, Rejection,
};
use std::sync::Arc;

const THIRD_CLUSTER: ClusterId = ClusterId::from_bytes([3; 16]);

#[derive(Clone, Copy)]
enum Storage {
    /// All hosts reach datastore 100.
    Shared,
    /// Each cluster has its own datastore: 101, 102 or 103.
    PerCluster,
}

/// Hosts 1 and 2 are in `main`, 3 and 4 in `side`, and 5 and 6 in `third`.
fn host_facts(n: u8, storage: Storage) -> HostFacts {
    let position = (n - 1) / 2;
    let datastore = match storage {
        Storage::Shared => 100,
        Storage::PerCluster => 101 + position,
    };
    let mut facts = migrating(switched(n, storing(n, &[datastore])));
    facts.cluster = ["main", "side", "third"][usize::from(position)].to_owned();
    let vxlan = format!("192.0.2.{n}:4789");
    for (name, value) in [(MIRRORS_LABEL, "1"), (FENCES_LABEL, FENCES_WEAK), (VXLAN_LABEL, &vxlan)]
    {
        facts.labels.insert(name.to_owned(), value.to_owned());
    }
    facts
}

/// Three clusters with equal policies. The image is on every datastore.
fn cell_of(hosts: &[u8], storage: Storage) -> Cell {
    let mut cell = Cell::new();
    cell.raise_level(FeatureLevel::TENANTS);
    let policy = cell.fleet.cluster(CLUSTER).unwrap().policy.clone();
    let third = CommandBody::CreateCluster { id: THIRD_CLUSTER, name: "third".to_owned(), policy };
    cell.apply_as_system(third).unwrap();
    hosts.iter().for_each(|n| cell.host(*n, host_facts(*n, storage)));
    let datastores: Vec<u8> = cell.fleet.datastores().map(|it| it.id.as_bytes()[0]).collect();
    for datastore in datastores {
        cell.apply(new_image(&["busybox:latest"], datastore)).unwrap();
    }
    cell.apply_as_system(set_store(DEFAULT_STORE, Some(any_datastore()))).unwrap();
    cell
}

/// Limits `ENDPOINT` to these clusters. An empty list allows all.
fn allow(cell: &mut Cell, clusters: &[ClusterId]) {
    let clusters = clusters.iter().copied().collect();
    let policy = EndpointPolicy { clusters, ..EndpointPolicy::default() };
    cell.apply_as_system(set_policy(ENDPOINT, policy)).unwrap();
}

fn set_maintenance(cell: &mut Cell, host: u8, maintenance: bool) {
    cell.apply_as_system(CommandBody::SetMaintenance { host: host_id(host), maintenance }).unwrap();
}

/// Runs the planner once. Apply must accept every decision.
fn plan(cell: &mut Cell) {
    let items = Planner::default().plan(&Arc::new(cell.fleet.clone()), 0).items;
    let planned = Planned { at: cell.index, by: 0 };
    let answer = cell.apply_as_system(CommandBody::Place { planned, items });
    let Ok(Change::Placed { items }) = answer else { panic!("{answer:?}") };
    assert!(items.iter().all(Result::is_ok), "{items:?}");
}

fn pinned(cluster: ClusterId) -> Demand {
    Demand { cluster: Some(cluster), ..demand() }
}

fn delta_of(cell: &Cell, n: u8) -> Option<u8> {
    cell.fleet.container(vm_id(n))?.datastore.map(|id| id.as_bytes()[0])
}

fn datastore_of_volume(cell: &Cell, n: u8) -> Option<u8> {
    cell.fleet.volume(volume_id(n))?.datastore().map(|id| id.as_bytes()[0])
}

#[test]
fn endpoint_gets_hosts_only_in_allowed_clusters() {
    let mut cell = cell_of(&[1, 3, 5], Storage::Shared);
    allow(&mut cell, &[OTHER_CLUSTER]);
    reload(&mut cell);
    for n in 1..=5 {
        cell.create(n, 100, demand());
        cell.apply(start(n)).unwrap();
    }
    plan(&mut cell);
    let hosts = [1, 2, 3, 4, 5].map(|n| cell.host_of(n));
    assert_eq!(hosts, [Some(3), Some(3), Some(3), Some(3), None]);
    let (host, epoch) = (host_id(1), berth_model::Epoch(1));
    let refusal = Rejection::HostRefuses { host, refusal: PlacementRefusal::OtherCluster };
    assert_eq!(cell.place(5, Decision::Host { host, epoch }), Err(refusal));
    assert_eq!(cell.fleet.rules().count(), 0, "a scope is not listed as a rule");

    // Running containers are not moved when the endpoint's clusters change.
    allow(&mut cell, &[THIRD_CLUSTER]);
    plan(&mut cell);
    assert_eq!([1, 5].map(|n| cell.host_of(n)), [Some(3), Some(5)]);
}

#[test]
fn delta_disk_is_allocated_in_endpoints_clusters() {
    let mut cell = cell_of(&[1, 3, 5], Storage::PerCluster);
    allow(&mut cell, &[OTHER_CLUSTER, THIRD_CLUSTER]);
    for (n, cluster) in [(1, THIRD_CLUSTER), (2, CLUSTER)] {
        cell.apply(new_container(n, spec(pinned(cluster)))).unwrap();
    }
    plan(&mut cell);
    assert_eq!([1, 2].map(|n| delta_of(&cell, n)), [Some(103), None]);
    allow(&mut cell, &[OTHER_CLUSTER]);
    cell.apply(new_container(3, spec(demand()))).unwrap();
    plan(&mut cell);
    let vm = cell.fleet.container(vm_id(3)).unwrap();
    assert_eq!(cell.fleet.cluster_of(vm).map(|cluster| cluster.id), Some(OTHER_CLUSTER));
    assert_eq!(delta_of(&cell, 3), Some(102));
}
