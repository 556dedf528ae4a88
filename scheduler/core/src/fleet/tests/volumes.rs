//! Tests of volumes in the fleet: attachment, space accounting and removal.

use super::super::Fleet;
use super::super::testing::*;
use crate::assignment::assignment_for;
use crate::fleet::stored_text::stored_text;
use berth_model::change::Change;
use berth_model::command::{Command, CommandBody, Condition, ContainerUpdate, Decision, NewVolume};
use berth_model::rejection::{NameKind, QuotaKind};
use berth_model::volume::{DEFAULT_STORE, Mount, NfsExport, StorePlace};
use berth_model::{
    Bytes, ContainerSpec, DiskDemand, EndpointId, Epoch, FeatureLevel, MilliCpus, PlacementRefusal,
    Quota, Rejection, RestartPolicy, Subject, Timestamp, VmState, Volume, VolumePlace, VolumeState,
    Want,
};
use std::net::Ipv4Addr;

const TEN_GIB: Bytes = Bytes::gib(10);

fn start(n: u8) -> CommandBody {
    CommandBody::StartContainer { id: vm_id(n) }
}

fn visit(n: u8) -> CommandBody {
    CommandBody::VisitContainer { id: vm_id(n) }
}

fn remove(n: u8, keep: bool) -> CommandBody {
    CommandBody::RemoveVolume { id: volume_id(n), keep }
}

fn set_maintenance(n: u8, maintenance: bool) -> CommandBody {
    CommandBody::SetDatastoreMaintenance { datastore: store_id(n), maintenance }
}

fn volume(cell: &Cell, n: u8) -> &Volume {
    cell.fleet.volume(volume_id(n)).unwrap()
}

/// Returns the disk space charged to the shared datastore and to the endpoint's quota.
fn charged(cell: &Cell) -> (Bytes, Bytes) {
    (cell.fleet.datastore(store_id(100)).unwrap().charged, cell.fleet.usage(ENDPOINT).disk)
}

fn held(volume: &str, holder: &str) -> Rejection {
    Rejection::VolumeHeld { volume: volume.to_owned(), holder: holder.to_owned() }
}

/// Ends the run of container `n`, removes the container, and reports its files as deleted.
fn exit_and_remove(cell: &mut Cell, n: u8, epoch: Epoch) {
    cell.exited(n, 1, epoch, 0);
    cell.apply(CommandBody::RemoveContainer { id: vm_id(n), force: false }).unwrap();
    cell.discarded(n, 1);
}

#[test]
fn volume_is_charged_from_creation_until_disk_deletion() {
    let mut cell = Cell::with_volumes(1);
    cell.create_volume(new_volume(1, 100)).unwrap();
    assert_eq!(charged(&cell), (TEN_GIB, TEN_GIB));
    cell.create_spec(1, 100, mounting(&[(1, true)]));
    assert_eq!(volume(&cell, 1).state, VolumeState::Planned);
    let epoch = cell.start(1, 1);
    assert_eq!(volume(&cell, 1).epoch, Epoch(1));
    cell.started(1, 1, epoch);
    assert_eq!(volume(&cell, 1).state, VolumeState::Ready);
    assert!(matches!(cell.apply(remove(1, false)), Err(Rejection::InUse { .. })));
    exit_and_remove(&mut cell, 1, epoch);

    cell.apply(remove(1, false)).unwrap();
    assert_eq!(volume(&cell, 1).state, VolumeState::Removing);
    assert_eq!(cell.apply(remove(1, false)), Ok(Change::Nothing));
    assert_eq!((charged(&cell), cell.fleet.volumes_of(ENDPOINT).count()), ((TEN_GIB, TEN_GIB), 0));
    // The name of a volume that is being removed can be reused.
    let same_name = NewVolume { name: "data-1".to_owned(), ..new_volume(2, 100) };
    cell.create_volume(same_name).unwrap();
    assert_eq!(cell.fleet.volume_named(ENDPOINT, "data-1").unwrap().id, volume_id(2));
    let gone = |n| CommandBody::VolumeGone { id: volume_id(n) };
    cell.apply(gone(1)).unwrap();
    for n in [1, 2] {
        assert_eq!(cell.apply(gone(n)), Ok(Change::Nothing));
    }
    assert_eq!(charged(&cell), (TEN_GIB, TEN_GIB));
}

#[test]
fn volume_record_is_dropped_at_once_if_disk_is_unused_or_kept() {
    let mut cell = Cell::with_volumes(1);
    for n in 1..=3 {
        cell.create_volume(new_volume(n, 100)).unwrap();
        cell.create_spec(n, 100, mounting(&[(n, true)]));
    }
    // Inspecting a container that has never started boots a VM, which creates the disks of the
    // container's volumes.
    cell.apply(visit(2)).unwrap();
    let epoch = cell.run(3, 1);
    exit_and_remove(&mut cell, 3, epoch);
    for n in [1, 2] {
        cell.apply(CommandBody::RemoveContainer { id: vm_id(n), force: false }).unwrap();
    }
    cell.discarded(2, 1);
    for (n, keep) in [(1, false), (2, false), (3, true)] {
        cell.apply(remove(n, keep)).unwrap();
    }
    let left: Vec<_> = cell.fleet.volumes().map(|volume| (volume.id, volume.state)).collect();
    assert_eq!(left, [(volume_id(2), VolumeState::Removing)]);
    // Removal with `keep` drops the volume's record without waiting for a node to delete the disk,
    // which may be permanently unreachable.
    cell.apply(remove(2, true)).unwrap();
    assert_eq!(charged(&cell), (Bytes::ZERO, Bytes::ZERO));
}

#[test]
fn invalid_volume_creation_is_refused() {
    let mut cell = Cell::with_volumes(1);
    cell.create_volume(new_volume(1, 100)).unwrap();
    let mut create = |change: fn(&mut NewVolume)| {
        let mut new = new_volume(2, 100);
        change(&mut new);
        cell.create_volume(new).unwrap_err()
    };
    let (kind, name) = (NameKind::Volume, "data-1".to_owned());
    let taken = Rejection::NameTaken { kind, name, holder: None };
    assert_eq!(create(|new| new.name = "data-1".to_owned()), taken);
    let invalid: [fn(&mut NewVolume); 7] = [
        |new| new.name = "a/b".to_owned(),
        |new| new.id = volume_id(1),
        |new| new.size = Bytes::mib(15),
        |new| new.size = Bytes::gib(17 << 10),
        |new| new.store = "other".to_owned(),
        |new| new.place = VolumePlace::Disk { datastore: store_id(100), folder: "..".to_owned() },
        |new| new.epoch = Some(Epoch(u64::MAX)),
    ];
    for change in invalid {
        let refused = create(change);
        assert!(matches!(refused, Rejection::Invalid { .. }), "{refused}");
    }
    let (needed, free) = (Bytes::gib(91), Bytes::gib(90));
    let short = Rejection::DatastoreRefuses(PlacementRefusal::DiskShort { needed, free });
    assert_eq!(create(|new| new.size = Bytes::gib(91)), short);

    let unknown = EndpointId::from_bytes([9; 16]);
    let new = CommandBody::CreateVolume(Box::new(new_volume(2, 100)));
    assert_eq!(cell.apply_command(command(unknown, new)), Err(Rejection::NoSuchEndpoint));
    let quota = Quota { disk: Some(Bytes::gib(15)), ..Quota::default() };
    let defaults = Default::default();
    cell.apply(CommandBody::ConfigureEndpoint { id: ENDPOINT, defaults, quota }).unwrap();
    let refused = cell.create_volume(new_volume(2, 100));
    let over = matches!(refused, Err(Rejection::QuotaExceeded { what: QuotaKind::Disk, .. }));
    assert!(over, "{refused:?}");
    let refused = Cell::shared(1).create_volume(new_volume(1, 100));
    assert!(matches!(refused, Err(Rejection::LevelTooLow { .. })), "{refused:?}");
}

#[test]
fn container_mounts_only_own_endpoint_volumes_and_demands_their_datastores() {
    let mut cell = Cell::with_volumes(1);
    for n in 1..=17 {
        let size = Bytes::mib(16);
        cell.create_volume(NewVolume { size, ..new_volume(n, 101) }).unwrap();
    }
    let create = |n, volumes: &[(u8, bool)]| new_container(n, mounting(volumes));
    cell.apply_command(command(OTHER_ENDPOINT, new_image(&[], 100))).unwrap();
    let foreign = cell.apply_command(command(OTHER_ENDPOINT, create(1, &[(1, true)])));
    assert_eq!(foreign, Err(Rejection::NoSuchVolume(volume_id(1))));
    cell.apply(remove(17, false)).unwrap();
    let gone = cell.apply(create(1, &[(1, true), (17, true)]));
    assert_eq!(gone, Err(Rejection::NoSuchVolume(volume_id(17))));

    cell.apply(create(1, &[(1, true), (1, false)])).unwrap();
    let demand = &cell.fleet.container(vm_id(1)).unwrap().spec.demand;
    let (name, datastore) = ("data-1".to_owned(), Some(store_id(101)));
    assert_eq!(demand.disks, [DiskDemand { name, datastore, ..DiskDemand::default() }]);
    assert_eq!(demand.host_labels, labels("berth.volumes=1"));
    // The container's limits can still be updated although its demand includes volumes.
    let update = Box::new(ContainerUpdate { cpu: Some(MilliCpus(500)), ..Default::default() });
    cell.apply(CommandBody::UpdateContainer { id: vm_id(1), update }).unwrap();

    cell.create_volume(new_volume(17, 101)).unwrap();
    let many: Vec<(u8, bool)> = (1..=17).map(|n| (n, false)).collect();
    cell.apply(create(2, &many[1..])).unwrap();
    let refused = cell.apply(create(3, &many));
    assert!(matches!(refused, Err(Rejection::Invalid { .. })), "{refused:?}");
}

#[test]
fn first_started_container_holds_volume_until_exit() {
    let mut cell = Cell::with_volumes(1);
    cell.create_volume(new_volume(1, 100)).unwrap();
    for n in [1, 2] {
        cell.create_spec(n, 100, mounting(&[(1, true)]));
    }
    cell.apply(start(1)).unwrap();
    let refused = Err(held("data-1", "vm-1"));
    for body in [start(2), CommandBody::RestartContainer { id: vm_id(2), order: None }, visit(2)] {
        assert_eq!(cell.apply(body), refused);
    }
    let (volume, holder) = cell.fleet.volume_held(cell.fleet.container(vm_id(2)).unwrap()).unwrap();
    assert_eq!((volume.id, holder.id), (volume_id(1), vm_id(1)));
    let epoch = cell.run(1, 1);
    cell.apply(CommandBody::RemoveContainer { id: vm_id(1), force: true }).unwrap();
    assert_eq!(cell.apply(start(2)), refused);
    cell.exited(1, 1, epoch, 137);
    cell.run(2, 1);
    assert_eq!(self::volume(&cell, 1).epoch, Epoch(2));
}

#[test]
fn container_stopped_before_placement_releases_volumes() {
    let mut cell = Cell::with_volumes(1);
    cell.create_volume(new_volume(1, 100)).unwrap();
    for n in [1, 2] {
        cell.create_spec(n, 100, mounting(&[(1, true)]));
    }
    cell.apply(start(1)).unwrap();
    cell.apply(CommandBody::StopContainer { id: vm_id(1), order: None }).unwrap();
    cell.apply(start(2)).unwrap();
    assert_eq!(cell.apply(start(1)), Err(held("data-1", "vm-2")));
}

#[test]
fn readers_share_volume_and_block_writer() {
    let mut cell = Cell::with_volumes(1);
    cell.create_volume(new_volume(1, 100)).unwrap();
    for n in [1, 2] {
        cell.create_spec(n, 100, mounting(&[(1, false)]));
        cell.run(n, 1);
    }
    assert_eq!(
        volume(&cell, 1).epoch,
        Epoch(1),
        "only the first reader advances the epoch, to create the disk"
    );
    cell.create_spec(3, 100, mounting(&[(1, false), (1, true)]));
    assert_eq!(cell.apply(start(3)), Err(held("data-1", "vm-1")));
}

#[test]
fn nfs_volume_allows_multiple_writers_and_is_not_charged() {
    let mut cell = Cell::with_volumes(1);
    let (server, path) = (Ipv4Addr::new(10, 0, 0, 5), "/srv".to_owned());
    let export = NfsExport { server, path, uid: 0, gid: 0, minor: 2 };
    let store = set_store("nfs", Some(StorePlace::Nfs(export.clone())));
    cell.apply_as_system(store).unwrap();
    let new = |n, directory: &str, size| {
        let place = VolumePlace::Nfs { export: export.clone(), directory: directory.to_owned() };
        NewVolume { store: "nfs".to_owned(), place, size, ..new_volume(n, 100) }
    };
    for invalid in
        [new(1, "data", TEN_GIB), new(1, "../data", Bytes::ZERO), new(1, "", Bytes::ZERO)]
    {
        assert!(matches!(cell.create_volume(invalid), Err(Rejection::Invalid { .. })));
    }
    cell.create_volume(new(1, "main/data", Bytes::ZERO)).unwrap();
    assert_eq!((volume(&cell, 1).state, charged(&cell).1), (VolumeState::Ready, Bytes::ZERO));
    for n in [1, 2] {
        cell.create_spec(n, 100, mounting(&[(1, true)]));
        cell.run(n, 1);
    }
    let resize = CommandBody::ResizeVolume { id: volume_id(1), size: TEN_GIB };
    assert!(matches!(cell.apply(resize), Err(Rejection::Invalid { .. })));
    for n in [1, 2] {
        exit_and_remove(&mut cell, n, Epoch(1));
    }
    cell.apply(remove(1, false)).unwrap();
    assert_eq!(cell.fleet.volumes().count(), 0, "no node has anything to delete");
}

#[test]
fn policy_restart_retries_while_another_container_holds_volume() {
    let mut cell = Cell::with_volumes(1);
    cell.create_volume(new_volume(1, 100)).unwrap();
    let restarting_spec =
        ContainerSpec { restart: RestartPolicy::Always, ..mounting(&[(1, true)]) };
    cell.create_spec(1, 100, restarting_spec);
    cell.create_spec(2, 100, mounting(&[(1, true)]));
    let epoch = cell.run(1, 1);
    let ended = Timestamp(cell.time);
    cell.exited(1, 1, epoch, 1);
    let other = cell.run(2, 1);
    let advance_to_next_expiry = |cell: &mut Cell| {
        cell.time = cell.fleet.next_expiry().expect("a restart is scheduled").0;
        cell.apply(CommandBody::Release { ids: Vec::new() }).unwrap();
    };
    advance_to_next_expiry(&mut cell);
    let VmState::Exited { exit, started_at: None, .. } = cell.state(1) else {
        panic!("expected a failed start")
    };
    assert_eq!((exit.code, exit.error), (128, stored_text(&held("data-1", "vm-2"))));
    assert_eq!(
        cell.fleet.container(vm_id(1)).unwrap().ended_before,
        Some(ended),
        "the end of the earlier run is still recorded"
    );
    cell.exited(2, 1, other, 0);
    advance_to_next_expiry(&mut cell);
    assert_eq!(cell.state_name(1), "waiting");
}

#[test]
fn auto_remove_deletes_unshared_anonymous_volumes() {
    let mut cell = Cell::with_volumes(1);
    for (n, anonymous) in [(1, true), (2, false), (3, true)] {
        cell.create_volume(NewVolume { anonymous, ..new_volume(n, 100) }).unwrap();
    }
    let mounts = mounting(&[(1, true), (2, true), (3, false)]);
    cell.create_spec(1, 100, ContainerSpec { auto_remove: true, ..mounts });
    cell.create_spec(2, 100, mounting(&[(3, false)]));
    let epoch = cell.run(1, 1);
    cell.exited(1, 1, epoch, 0);
    let states = [1, 2, 3].map(|n| volume(&cell, n).state);
    assert_eq!(states, [VolumeState::Removing, VolumeState::Ready, VolumeState::Ready]);
}

#[test]
fn anonymous_volume_mounted_by_name_survives_auto_remove_from_feature_level_3() {
    for (level, state) in [
        (FeatureLevel::VOLUMES, VolumeState::Removing),
        (FeatureLevel::NAMED_MOUNTS, VolumeState::Ready),
    ] {
        let mut cell = Cell::with_volumes(1);
        if level > cell.fleet.feature_level() {
            cell.raise_level(level);
        }
        cell.create_volume(NewVolume { anonymous: true, ..new_volume(1, 100) }).unwrap();
        let name = &volume(&cell, 1).name;
        let docker_request = format!(r#"{{"HostConfig":{{"Binds":["{name}:/data-1"]}}}}"#);
        let spec = ContainerSpec { auto_remove: true, docker_request, ..mounting(&[(1, true)]) };
        cell.create_spec(1, 100, spec);
        let epoch = cell.run(1, 1);
        cell.exited(1, 1, epoch, 0);
        assert_eq!(volume(&cell, 1).state, state);
    }
}

#[test]
fn volume_grows_online_and_never_shrinks() {
    let mut cell = Cell::with_volumes(1);
    cell.create_volume(new_volume(1, 100)).unwrap();
    cell.create_spec(1, 100, mounting(&[(1, true)]));
    cell.run(1, 1);
    let since = cell.index;
    let resize = |gib| CommandBody::ResizeVolume { id: volume_id(1), size: Bytes::gib(gib) };
    cell.apply(resize(20)).unwrap();
    assert_eq!(charged(&cell), (Bytes::gib(30), Bytes::gib(30)));
    assert_eq!(
        cell.fleet.hosts_changed_since(since).count(),
        1,
        "the VM's host gets a new assignment"
    );
    let assignment = assignment_for(&cell.fleet, host_id(1));
    let Want::Run(run) = &assignment.vms[&vm_id(1)].want else { panic!("expected a run order") };
    let Some(Mount::Volume(mount)) = run.spec.mounts().next() else { panic!("a volume") };
    let found = mount.found.unwrap();
    assert_eq!((found.id, found.size), (volume_id(1), Bytes::gib(20)));
    assert_eq!(cell.apply(resize(20)), Ok(Change::Nothing));
    assert!(matches!(cell.apply(resize(19)), Err(Rejection::Invalid { .. })));
    assert!(matches!(cell.apply(resize(91)), Err(Rejection::DatastoreRefuses(_))));
}

#[test]
fn volume_relabel_replaces_labels_and_honours_precondition() {
    let mut cell = Cell::with_volumes(1);
    cell.create_volume(NewVolume { labels: labels("app=web"), ..new_volume(1, 100) }).unwrap();
    cell.create_spec(1, 100, mounting(&[(1, true)]));
    let epoch = cell.run(1, 1);
    let (since, seen) = (cell.index, volume(&cell, 1).meta.modified);
    let label = |text: &str| CommandBody::LabelVolume { id: volume_id(1), labels: labels(text) };
    cell.apply(label("app=db,tier=1")).unwrap();
    assert_eq!(volume(&cell, 1).meta.labels, labels("app=db,tier=1"));
    assert_eq!(
        cell.fleet.hosts_changed_since(since).count(),
        0,
        "volume labels do not affect assignments"
    );
    assert_eq!(cell.apply(label("app=db,tier=1")), Ok(Change::Nothing));

    let condition = Some(Condition { subject: Subject::Volume(volume_id(1)), modified: seen });
    let late = Command { condition, ..command(ENDPOINT, label("app=web")) };
    let modified = volume(&cell, 1).meta.modified;
    assert_eq!(cell.apply_command(late), Err(Rejection::ConditionFailed { modified }));
    let unknown = Err(Rejection::NoSuchVolume(volume_id(1)));
    assert_eq!(cell.apply_command(command(OTHER_ENDPOINT, label(""))), unknown);
    exit_and_remove(&mut cell, 1, epoch);
    cell.apply(remove(1, false)).unwrap();
    assert_eq!(cell.apply(label("")), unknown);
}

#[test]
fn volume_stores_are_set_by_operators_and_removed_with_endpoint() {
    let mut cell = Cell::with_volumes(1);
    let fast = || set_store("fast", Some(any_datastore()));
    assert_eq!(cell.apply(fast()), Err(Rejection::NoSuchEndpoint));
    cell.apply_as_system(fast()).unwrap();
    assert_eq!(cell.apply_as_system(fast()), Ok(Change::Nothing));
    let stores = cell.fleet.volume_stores(ENDPOINT).map(|(label, _)| label);
    assert_eq!(stores.collect::<Vec<_>>(), [DEFAULT_STORE, "fast"]);
    let class = |class: &str, folder: &str| StorePlace::Class {
        class: class.to_owned(),
        folder: folder.to_owned(),
    };
    for (label, place) in
        [("a/b", class("disk", "main")), ("b", class("", "main")), ("b", class("disk", ".."))]
    {
        let refused = cell.apply_as_system(set_store(label, Some(place)));
        assert!(matches!(refused, Err(Rejection::Invalid { .. })), "{refused:?}");
    }
    let elsewhere = StorePlace::Datastore { datastore: store_id(9), folder: "main".to_owned() };
    let refused = cell.apply_as_system(set_store("b", Some(elsewhere)));
    assert_eq!(refused, Err(Rejection::NoSuchDatastore(store_id(9))));

    // Removing a volume store leaves its existing volumes in place.
    cell.create_volume(new_volume(1, 100)).unwrap();
    cell.apply_as_system(set_store(DEFAULT_STORE, None)).unwrap();
    assert!(matches!(cell.create_volume(new_volume(2, 100)), Err(Rejection::Invalid { .. })));
    let remove_endpoint = || CommandBody::RemoveEndpoint { id: ENDPOINT };
    let Err(Rejection::InUse { by, .. }) = cell.apply_as_system(remove_endpoint()) else {
        panic!("an endpoint with a volume must be refused as InUse")
    };
    assert_eq!(by, "volume data-1");
    cell.apply(remove(1, false)).unwrap();
    let image = berth_model::command::RemovedImage {
        id: IMAGE,
        references: vec!["busybox:latest".to_owned()],
        whole: true,
        force: false,
    };
    cell.apply(CommandBody::RemoveImage(Box::new(image))).unwrap();
    cell.apply_as_system(remove_endpoint()).unwrap();
    assert_eq!(cell.fleet.volume_stores(ENDPOINT).count(), 0);
}

#[test]
fn full_or_maintenance_datastore_refuses_new_disks() {
    let mut cell = Cell::with_volumes(1);
    cell.create_volume(new_volume(1, 100)).unwrap();
    cell.create_spec(1, 100, mounting(&[(1, true)]));
    cell.apply_as_system(set_maintenance(100, true)).unwrap();
    assert_eq!(cell.apply_as_system(set_maintenance(100, true)), Ok(Change::Nothing));
    assert_eq!(
        cell.apply_as_system(set_maintenance(9, true)),
        Err(Rejection::NoSuchDatastore(store_id(9)))
    );
    let short = PlacementRefusal::DiskShort { needed: TEN_GIB, free: Bytes::ZERO };
    let refused = Err(Rejection::DatastoreRefuses(short));
    assert_eq!(cell.create_volume(new_volume(2, 100)), refused);
    cell.run(1, 1);
    let before = cell.index;
    cell.apply_as_system(set_maintenance(100, false)).unwrap();
    assert!(cell.fleet.opportunity() > before, "refused placements are retried");
    cell.create_volume(new_volume(2, 100)).unwrap();

    let full = |mut facts: berth_model::HostFacts| {
        facts.datastores.values_mut().for_each(|store| store.free = Bytes::ZERO);
        facts
    };
    cell.host(1, full(storing(1, &[100, 101])));
    assert_eq!(cell.create_volume(new_volume(3, 100)), refused);
    // At the first feature level, a physically full datastore still accepts new disks. The first
    // release checked only the allocated space, and its logs must always replay with the same
    // result.
    let mut cell = Cell::shared(1);
    cell.host(1, full(facts(1, "main", &[100])));
    cell.create(1, 100, demand());
    cell.raise_level(FeatureLevel::VOLUMES);
    cell.apply(new_container(2, spec(demand()))).unwrap();
    assert!(cell.place(2, Decision::Datastore(store_id(100))).is_err());
}

#[test]
fn adopted_volume_is_ready_with_higher_epoch_than_in_previous_cell() {
    let mut cell = Cell::with_volumes(1);
    let found = NewVolume { epoch: Some(Epoch(7)), ..new_volume(1, 100) };
    cell.create_volume(found).unwrap();
    assert_eq!(volume(&cell, 1).state, VolumeState::Ready);
    assert_eq!(volume(&cell, 1).epoch, Epoch(cell.time));
}

#[test]
fn fleet_snapshot_preserves_volumes_stores_and_datastore_maintenance() {
    let mut cell = Cell::with_volumes(2);
    for n in 1..=3 {
        cell.create_volume(new_volume(n, 100 + n % 2)).unwrap();
    }
    cell.create_spec(1, 100, mounting(&[(1, true), (2, false)]));
    cell.run(1, 1);
    cell.apply(remove(3, false)).unwrap();
    cell.apply_as_system(set_maintenance(102, true)).unwrap();
    let bytes = cell.fleet.encode();
    let decoded = Fleet::decode(&bytes).unwrap();
    assert_eq!((decoded.encode(), decoded.state_hash()), (bytes, cell.fleet.state_hash()));
    assert!(decoded.volumes().eq(cell.fleet.volumes()));
    assert!(decoded.volume_stores(ENDPOINT).eq(cell.fleet.volume_stores(ENDPOINT)));
    assert!(decoded.datastore(store_id(102)).unwrap().maintenance);
    assert_eq!(decoded.volume_users(volume_id(2)).count(), 1);
}
