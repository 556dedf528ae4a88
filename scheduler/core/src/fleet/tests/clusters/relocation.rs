//! Relocation of containers that have never started, and of volumes that were never mounted.

use super::*;
use crate::placement::relocation::{for_create, for_start};
use berth_model::command::{NewVolume, Relocation};
use berth_model::endpoint_policy::CLUSTER_LABEL;
use berth_model::volume::{StorePlace, default_store_of};
use berth_model::{Bytes, ContainerSpec, DiskDemand, MilliCpus, Quota, RuleKind, Scope, Strength};

/// One host in `main` and one in `side`. Container 9 takes all CPUs of `main`.
fn main_is_full() -> Cell {
    let mut cell = cell_of(&[1, 3], Storage::PerCluster);
    cell.create(9, 101, Demand { cpu: MilliCpus::whole(4), ..demand() });
    cell.run(9, 1);
    cell
}

fn proposal(cell: &Cell, n: u8) -> Option<Relocation> {
    for_start(&cell.fleet, cell.fleet.container(vm_id(n)).unwrap(), false)
}

/// Starts the container as the API does, and returns its host.
fn launch(cell: &mut Cell, n: u8) -> Option<u8> {
    if let Some(relocation) = proposal(cell, n) {
        cell.apply(CommandBody::Relocate(Box::new(relocation))).unwrap();
    }
    cell.apply(start(n)).unwrap();
    plan(cell);
    cell.host_of(n)
}

fn relocate(delta: Option<(u8, u8)>, volume: Option<(u8, &str, u8)>) -> CommandBody {
    let container = delta.map(|(n, to)| (vm_id(n), store_id(to)));
    let volume = volume.map(|(n, store, to)| (volume_id(n), store.to_owned(), store_id(to)));
    CommandBody::Relocate(Box::new(Relocation { container, volumes: volume.into_iter().collect() }))
}

fn charged_gib(cell: &Cell) -> [u64; 2] {
    [101, 102].map(|n| cell.fleet.datastore(store_id(n)).unwrap().charged.0 >> 30)
}

#[test]
fn container_stays_in_cluster_with_free_capacity() {
    let mut cell = cell_of(&[1, 3], Storage::PerCluster);
    cell.create(9, 101, demand());
    cell.run(9, 1);
    cell.create(1, 101, demand());
    assert_eq!(proposal(&cell, 1), None);
}

#[test]
fn container_and_its_unused_volumes_are_relocated_from_full_cluster() {
    let mut cell = main_is_full();
    cell.create_volume(new_volume(1, 101)).unwrap();
    cell.create_spec(1, 101, mounting(&[(1, true)]));
    assert_eq!(charged_gib(&cell), [30, 0]);
    assert_eq!(launch(&mut cell, 1), Some(3));
    assert_eq!((delta_of(&cell, 1), datastore_of_volume(&cell, 1)), (Some(102), Some(102)));
    assert_eq!(charged_gib(&cell), [10, 20]);
    reload(&mut cell);
    assert_eq!(cell.fleet.container(vm_id(1)).unwrap().relocated_from, Some(CLUSTER));
}

#[test]
fn waiting_container_can_be_relocated() {
    let mut cell = main_is_full();
    cell.create(1, 101, demand());
    cell.apply(start(1)).unwrap();
    plan(&mut cell);
    assert_eq!(cell.state_name(1), "waiting");
    let relocation = for_start(&cell.fleet, cell.fleet.container(vm_id(1)).unwrap(), true);
    cell.apply(CommandBody::Relocate(Box::new(relocation.unwrap()))).unwrap();
    plan(&mut cell);
    assert_eq!(cell.host_of(1), Some(3));
}

#[test]
fn relocated_volume_uses_default_store_of_new_cluster() {
    let mut cell = main_is_full();
    for (cluster, datastore) in [("main", 101), ("side", 102)] {
        let place = StorePlace::Datastore { datastore: store_id(datastore), folder: "main".into() };
        cell.apply_as_system(set_store(&default_store_of(cluster), Some(place))).unwrap();
    }
    cell.create_volume(NewVolume { store: "default.main".into(), ..new_volume(1, 101) }).unwrap();
    cell.create_spec(1, 101, mounting(&[(1, true)]));
    assert_eq!(launch(&mut cell, 1), Some(3));
    assert_eq!(cell.fleet.volume(volume_id(1)).unwrap().store, "default.side");
    let usage = |store| cell.fleet.volume_store_usage(ENDPOINT, store);
    assert_eq!(["default.main", "default.side"].map(usage), [Bytes::ZERO, Bytes::gib(10)]);
}

#[test]
fn relocation_succeeds_when_disk_quota_is_exhausted() {
    let mut cell = main_is_full();
    cell.create_volume(new_volume(1, 101)).unwrap();
    cell.create_spec(1, 101, mounting(&[(1, true)]));
    let (cpu, disk) = (Some(MilliCpus::whole(5)), Some(cell.fleet.usage(ENDPOINT).disk));
    let quota = Quota { cpu, memory: None, disk, containers: Some(2) };
    let defaults = Default::default();
    cell.apply_as_system(CommandBody::ConfigureEndpoint { id: ENDPOINT, defaults, quota }).unwrap();
    assert_eq!(launch(&mut cell, 1), Some(3));
    assert_eq!(Some(cell.fleet.usage(ENDPOINT).disk), disk);
}

#[test]
fn pins_and_endpoint_cluster_limits_prevent_relocation() {
    let mut cell = main_is_full();
    cell.create(1, 101, pinned(CLUSTER));
    cell.create(2, 101, Demand { datastore: Some(store_id(101)), ..demand() });
    let labels = labels(&format!("{CLUSTER_LABEL}=main"));
    cell.create_volume(NewVolume { labels, ..new_volume(1, 101) }).unwrap();
    cell.create_spec(3, 101, mounting(&[(1, true)]));
    cell.create(4, 101, demand());
    assert_eq!([1, 2, 3, 4].map(|n| proposal(&cell, n).is_some()), [false, false, false, true]);
    allow(&mut cell, &[CLUSTER]);
    assert_eq!(proposal(&cell, 4), None);
    for n in 1..=4 {
        assert!(cell.apply(relocate(Some((n, 102)), None)).is_err(), "container {n}");
    }
}

#[test]
fn disks_that_may_hold_data_are_not_relocated() {
    let mut cell = cell_of(&[1, 3], Storage::PerCluster);
    cell.create_volume(new_volume(1, 101)).unwrap();
    cell.create_spec(1, 101, mounting(&[(1, true)]));
    let epoch = cell.start(1, 1);
    let check = |cell: &mut Cell| {
        let refusal = cell.apply(relocate(None, Some((1, DEFAULT_STORE, 102)))).unwrap_err();
        assert!(refusal.to_string().contains("it has been used"), "{refusal}");
        let refusal = cell.apply(relocate(Some((1, 102)), None));
        assert_eq!(refusal, Err(Rejection::NotWaiting(vm_id(1))));
    };
    check(&mut cell);
    cell.started(1, 1, epoch);
    cell.exited(1, 1, epoch, 0);
    cell.create_spec(2, 101, mounting(&[(1, true)]));
    set_maintenance(&mut cell, 1, true);
    assert_eq!([proposal(&cell, 1), proposal(&cell, 2)], [None, None]);
    cell.apply(start(1)).unwrap();
    check(&mut cell);
}

#[test]
fn rejected_relocation_changes_nothing() {
    let mut cell = cell_of(&[1, 3], Storage::PerCluster);
    cell.create_volume(new_volume(1, 101)).unwrap();
    cell.create_volume(NewVolume { size: Bytes::gib(85), ..new_volume(2, 102) }).unwrap();
    cell.create_spec(1, 101, mounting(&[(1, true)]));
    let volume = Some((1, DEFAULT_STORE, 102));
    for (sender, body, text) in [
        (OTHER_ENDPOINT, relocate(None, volume), "no such volume"),
        (OTHER_ENDPOINT, relocate(Some((1, 102)), None), "no such container"),
        (ENDPOINT, relocate(None, Some((1, "unknown", 102))), "not a valid volume store"),
        (ENDPOINT, relocate(None, Some((1, DEFAULT_STORE, 9))), "no such datastore"),
        (ENDPOINT, relocate(Some((1, 9)), volume), "no such datastore"),
        (ENDPOINT, relocate(None, Some((2, DEFAULT_STORE, 101))), "cannot be allocated"),
        // The volume alone fits on datastore 102, but the volume and the delta disk together do
        // not.
        (ENDPOINT, relocate(Some((1, 102)), volume), "cannot be allocated"),
    ] {
        let refusal = cell.apply_command(command(sender, body)).unwrap_err().to_string();
        assert!(refusal.contains(text), "{refusal}");
        assert_eq!(charged_gib(&cell), [20, 85]);
    }
}

#[test]
fn unused_volume_is_relocated_to_cluster_of_containers_other_volume() {
    let mut cell = cell_of(&[1, 3], Storage::PerCluster);
    cell.create_volume(new_volume(1, 101)).unwrap();
    cell.create_volume(new_volume(2, 102)).unwrap();
    cell.create_spec(9, 102, mounting(&[(2, false)]));
    cell.run(9, 3);
    let spec = mounting(&[(1, true), (2, false)]);
    let disks = [101, 102].map(|n| DiskDemand {
        name: format!("on-{n}"),
        datastore: Some(store_id(n)),
        ..DiskDemand::default()
    });
    let demand = Demand { disks: disks.to_vec(), ..demand() };
    let relocation = for_create(&cell.fleet, ENDPOINT, &spec, &demand).unwrap();
    assert_eq!(relocation.volumes, [(volume_id(1), DEFAULT_STORE.to_owned(), store_id(102))]);
    cell.apply(CommandBody::Relocate(Box::new(relocation))).unwrap();
    cell.create_spec(1, 102, spec);
    assert_eq!(launch(&mut cell, 1), Some(3));
}

#[test]
fn spread_rule_relocates_containers_across_clusters() {
    for strength in [Strength::Required, Strength::Preferred { weight: 10 }] {
        let mut cell = cell_of(&[1, 3, 5], Storage::PerCluster);
        let mut spread =
            rule(1, "app=web", RuleKind::Spread { scope: Scope::Cluster, max_skew: 1 });
        if let CommandBody::CreateRule(new) = &mut spread {
            new.spec.strength = strength;
        }
        cell.apply(spread).unwrap();
        for n in 1..=6 {
            cell.create_spec(n, 101, ContainerSpec { labels: labels("app=web"), ..spec(demand()) });
        }
        let mut hosts = [1, 2, 3, 4, 5, 6].map(|n| launch(&mut cell, n));
        hosts.sort_unstable();
        assert_eq!(hosts, [1, 1, 3, 3, 5, 5].map(Some), "{strength:?}");
    }
}

#[test]
fn host_pinned_container_is_not_relocated() {
    let mut cell = main_is_full();
    cell.create(1, 101, Demand { host: Some(crate::fleet::testing::host_id(1)), ..demand() });
    assert!(!cell.fleet.is_relocatable(cell.fleet.container(vm_id(1)).unwrap()));
    assert!(cell.apply(relocate(Some((1, 102)), None)).is_err());
}

#[test]
fn volume_mounted_by_pinned_container_is_not_relocated() {
    let mut cell = main_is_full();
    cell.create_volume(new_volume(1, 101)).unwrap();
    let mut pinned = mounting(&[(1, true)]);
    pinned.demand.cluster = Some(CLUSTER);
    cell.create_spec(1, 101, pinned);
    cell.create_spec(2, 101, mounting(&[(1, true)]));
    assert_eq!(launch(&mut cell, 2), None);
    assert_eq!(datastore_of_volume(&cell, 1), Some(101));
}

#[test]
fn wildcard_datastore_class_requires_tenants_feature_level() {
    use berth_model::FeatureLevel;
    for (level, is_accepted) in [(FeatureLevel(4), false), (FeatureLevel::TENANTS, true)] {
        let mut cell = cell_of(&[1, 3], Storage::PerCluster);
        cell.fleet.feature_level = level;
        let place =
            StorePlace::Class { class: StorePlace::ANY_CLASS.into(), folder: "main".into() };
        cell.apply_as_system(set_store("any", Some(place))).unwrap();
        let created = cell.create_volume(NewVolume { store: "any".into(), ..new_volume(1, 101) });
        assert_eq!(created.is_ok(), is_accepted, "level {level}: {created:?}");
    }
}
