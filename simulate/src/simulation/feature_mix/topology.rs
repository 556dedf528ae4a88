//! Random clusters, hosts, datastores and policies.

use super::Violation;
use super::cell::Cell;
use super::features::Feature;
use super::workload::TENANTS;
use crate::cell::{facts, host_id};
use crate::synthetic;
use berth_model::availability::{AvailabilityPolicy, BalancingGoal, BalancingMode, FENCES_LABEL};
use berth_model::cluster::host::{DatastoreFacts, NumaNode};
use berth_model::container::disk_limits::DISK_LIMITS_LABEL;
use berth_model::disk_copy::COPIES_DISKS_LABEL;
use berth_model::file_disk::FILE_DISKS_LABEL;
use berth_model::migration::{MIGRATES_LABEL, MIRRORS_LABEL, MOVES_DISKS_LABEL};
use berth_model::network::NETWORKS_LABEL;
use berth_model::shared_volume::SHARED_VOLUMES_LABEL;
use berth_model::volume::{KNOWN, StorePlace, VOLUMES_LABEL};
use berth_model::{
    Admission, Bytes, ClusterId, ClusterPolicy, CommandBody, DatastoreId, EndpointId, HostFacts,
    MilliCpus, Permille, Resources, Strategy, VolumeStore,
};
use std::collections::BTreeMap;
use std::sync::Arc;

pub const GPU: &str = "gpu";
/// A label that a random subset of the hosts has.
pub const FAST: (&str, &str) = ("tier", "fast");
pub const SSD: &str = "ssd";

pub fn add_cluster(cell: &mut Cell) -> Result<(), Violation> {
    let (id, number) = (ClusterId::random(cell.rng.source()), cell.fleet.index());
    let (name, policy) = (format!("cluster-{number}"), ClusterPolicy::default());
    cell.require(EndpointId::SYSTEM, CommandBody::CreateCluster { id, name, policy })?;
    for _ in 0..cell.rng.within(if cell.features.has(Feature::Clusters) { 1..5 } else { 3..7 }) {
        add_host(cell, id)?;
    }
    set_placement_policy(cell, id)?;
    set_availability_policy(cell, id)
}

pub fn add_host(cell: &mut Cell, cluster: ClusterId) -> Result<(), Violation> {
    let Some(cluster_name) = cell.fleet.cluster(cluster).map(|it| it.name.clone()) else {
        return Ok(());
    };
    let number = cell.fleet.index() as u32;
    let (host, name) = (host_id(number), format!("host-{number}"));
    let mut facts = HostFacts { cluster: cluster_name.clone(), ..host_facts(cell, &name) };

    let has_local = cell.features.has(Feature::LocalDatastores);
    // With local datastores, some clusters have no shared datastore of their own.
    let has_shared = !has_local || !cluster.as_bytes()[0].is_multiple_of(4);
    let datastores = [
        (cell.features.has(Feature::CommonDatastore), [1; 16], "common".to_owned(), 100),
        (has_shared, *cluster.as_bytes(), format!("shared-{cluster_name}"), 60),
        (has_local, *host.as_bytes(), format!("local-{name}"), 6),
    ];
    for (_, id, name, gib) in datastores.into_iter().filter(|(is_mounted, ..)| *is_mounted) {
        let class = if (id[0] ^ id[3]).is_multiple_of(2) { SSD } else { "hdd" }.to_owned();
        let (capacity, labels) = (Bytes::gib(gib), BTreeMap::new());
        let datastore = DatastoreFacts { name, capacity, free: capacity, class, labels };
        facts.datastores.insert(DatastoreId::from_bytes(id), datastore);
    }
    let known = Arc::clone(&cell.fleet);
    let new = facts.datastores.iter().filter(|(id, _)| known.datastore(**id).is_none());
    let new: Vec<(DatastoreId, String)> = new.map(|(id, it)| (*id, it.name.clone())).collect();
    cell.require(EndpointId::SYSTEM, CommandBody::HostSeen { host, facts: Box::new(facts) })?;
    new.into_iter().try_for_each(|(datastore, name)| provision(cell, datastore, &name))
}

fn host_facts(cell: &mut Cell, name: &str) -> HostFacts {
    let (features, rng) = (cell.features, &mut cell.rng);
    let (cpus, gib) = (4 << rng.within(0..2), 4 << rng.within(0..2));
    let size = |parts: u64| Resources {
        cpu: MilliCpus::whole(cpus / parts),
        memory: Bytes::gib(gib / parts),
    };
    let mut facts = facts(name.to_owned(), size(1), Bytes::mib(16));
    let mirrors = features.has(Feature::DiskCopies).then_some([
        MIRRORS_LABEL,
        MOVES_DISKS_LABEL,
        COPIES_DISKS_LABEL,
    ]);
    let labels = [
        FENCES_LABEL,
        berth_model::recovery::KEEPS_DISKS_LABEL,
        MIGRATES_LABEL,
        NETWORKS_LABEL,
        SHARED_VOLUMES_LABEL,
        VOLUMES_LABEL,
        FILE_DISKS_LABEL,
        DISK_LIMITS_LABEL,
    ];
    for label in labels.into_iter().chain(mirrors.into_iter().flatten()) {
        facts.labels.insert(label.to_owned(), KNOWN.to_owned());
    }
    if rng.permille(650) {
        facts.labels.insert(FAST.0.to_owned(), FAST.1.to_owned());
    }
    if rng.permille(930) {
        let rack = rng.within(0..4);
        let (zone, rack) = (format!("z{}", rack / 2), format!("r{rack}"));
        facts.supply.domain = vec![("zone".to_owned(), zone), ("rack".to_owned(), rack)];
    }
    if features.has(Feature::Numa) && rng.permille(800) {
        facts.supply.numa = (0..2).map(|id| NumaNode { id, capacity: size(2) }).collect();
    }
    if features.has(Feature::NamedResources) && rng.permille(750) {
        facts.supply.resources.insert(GPU.to_owned(), rng.within(1..4));
    }
    facts
}

/// On a newly added datastore, creates a container image and a volume store for each tenant.
fn provision(cell: &mut Cell, datastore: DatastoreId, name: &str) -> Result<(), Violation> {
    for endpoint in TENANTS {
        cell.require(endpoint, CommandBody::RecordImage(Box::new(synthetic::image(datastore))))?;
        if cell.features.has(Feature::Volume) || cell.features.has(Feature::FileServer) {
            let place = StorePlace::Datastore { datastore, folder: "volumes".to_owned() };
            let store = Some(Box::new(VolumeStore { place, capacity: Bytes::gib(1), quota: None }));
            let set = CommandBody::SetVolumeStore { endpoint, label: name.to_owned(), store };
            cell.require(EndpointId::SYSTEM, set)?;
        }
    }
    Ok(())
}

pub fn set_placement_policy(cell: &mut Cell, cluster: ClusterId) -> Result<(), Violation> {
    let strategy = cell.pick([Strategy::Spread, Strategy::Pack, Strategy::Balance]);
    let policy = ClusterPolicy {
        strategy: strategy.unwrap_or(Strategy::Spread),
        cpu_overcommit: Permille(1000 << cell.rng.within(0..2)),
        disk_overcommit: Permille(1000),
        memory_reserve: Permille(if cell.rng.permille(150) { 100 } else { 0 }),
        admission: admission(cell, cluster),
        preemption: cell.features.has(Feature::Preemption) && cell.rng.permille(800),
        ..ClusterPolicy::default()
    };
    cell.require(EndpointId::SYSTEM, CommandBody::SetPolicy { cluster, policy })
}

fn admission(cell: &mut Cell, cluster: ClusterId) -> Admission {
    let (features, fleet) = (cell.features, Arc::clone(&cell.fleet));
    let mode = cell.pick(Feature::ADMISSION_MODES).filter(|mode| features.has(*mode));
    if mode == Some(Feature::HostFailures) {
        Admission::HostFailures { count: if cell.rng.permille(150) { 2 } else { 1 } }
    } else if mode == Some(Feature::Percentage) {
        let share = Permille(cell.rng.within(100..500) as u32);
        Admission::Percentage { cpu: share, memory: share }
    } else if mode == Some(Feature::Slots) {
        Admission::Slots { cpu: MilliCpus(1000), memory: Bytes::mib(1100), failures: 1 }
    } else if let Some(host) = mode.and(cell.pick(fleet.hosts_of(cluster))) {
        Admission::FailoverHosts { hosts: [host.id].into() }
    } else {
        Admission::Off
    }
}

pub fn set_availability_policy(cell: &mut Cell, cluster: ClusterId) -> Result<(), Violation> {
    let mut policy = Box::new(AvailabilityPolicy::DEFAULT);
    policy.armed = !cell.fault(150);
    policy.restarts_per_host = if cell.rng.permille(250) { 1 } else { 8 };
    policy.migration.per_host = cell.rng.within(1..4) as u32;
    policy.move_back = cell.rng.permille(300);
    let balancing = &mut policy.balancing;
    if cell.features.has(Feature::Balancing) && cell.rng.permille(700) {
        balancing.mode = BalancingMode::Automatic;
    }
    if cell.rng.permille(300) {
        balancing.goal = BalancingGoal::Pack;
    }
    (balancing.threshold, balancing.hold_seconds) = (cell.rng.within(3..6) as u8, 5);
    cell.require(EndpointId::SYSTEM, CommandBody::SetAvailability { cluster, policy })
}
