//! Tests of file disks: the routing of bind mounts, and who has the disk attached.

use super::super::testing::*;
use super::super::{ApplyContext, FileServerStep, Fleet};
use super::shared_volumes::{RECONCILE, run_server, shared};
use crate::assignment::run_order;
use berth_model::command::{CommandBody, Decision, NewVolume};
use berth_model::container::device::DEVICES_LABEL;
use berth_model::file_disk::{DIRECTORY_OPTION, FILE_DISKS_LABEL, NAME_PREFIX};
use berth_model::files::{FILES_LABEL, FILES_VOLUME, FileCopy};
use berth_model::shared_volume::SHARED_VOLUMES_LABEL;
use berth_model::volume::{KNOWN, Mount};
use berth_model::{
    ContainerId, ContainerSpec, EndpointId, FeatureLevel, Rejection, Timestamp, VmState,
    VolumeMount,
};

const FILES: u8 = 9;

/// Returns a cell with two hosts and the volume of pushed files.
pub(super) fn cell() -> Cell {
    let mut cell = Cell::with_volumes(2);
    cell.raise_level(FeatureLevel::FILE_DISKS);
    for n in 1..=2 {
        let mut facts = switched(n, storing(n, &[100, 100 + n]));
        for label in [SHARED_VOLUMES_LABEL, FILES_LABEL, DEVICES_LABEL, FILE_DISKS_LABEL] {
            facts.labels.insert(label.to_owned(), KNOWN.to_owned());
        }
        cell.host(n, facts);
    }
    cell.create_volume(NewVolume { name: FILES_VOLUME.to_owned(), ..shared(FILES, 100) }).unwrap();
    cell
}

pub(super) fn disk(n: u8, datastore: u8, directory: &str) -> NewVolume {
    let mut new = NewVolume { name: format!("{NAME_PREFIX}{n}"), ..shared(n, datastore) };
    new.options.insert(DIRECTORY_OPTION.to_owned(), directory.to_owned());
    new
}

/// Returns a spec with bind mounts as `SOURCE:PATH[:ro]`, as an API server that knows no file disk
/// sends them.
pub(super) fn binding(binds: &str) -> ContainerSpec {
    let mount = |bind: &str| match bind.split(':').map(str::to_owned).collect::<Vec<_>>()[..] {
        [ref source, ref path] => {
            Mount::Volume(VolumeMount::of_pushed(volume_id(FILES), source, path.clone(), false))
        }
        [ref source, ref path, _] => {
            Mount::Copy(FileCopy { source: source.clone(), path: path.clone() })
        }
        _ => panic!("a bind mount"),
    };
    ContainerSpec {
        volumes: binds.split(' ').map(|it| mount(it).text()).collect(),
        ..spec(demand())
    }
}

fn holders(fleet: &Fleet) -> Vec<ContainerId> {
    fleet.volume_holders(volume_id(1)).map(|(vm, _)| vm.id).collect()
}

fn disks_of(fleet: &Fleet, n: u8) -> usize {
    fleet.container(vm_id(n)).unwrap().spec.demand.disks.len()
}

/// Returns a cell in which container 1 runs with the file disk of `/p/data` attached.
fn attached() -> (Cell, berth_model::Epoch) {
    let mut cell = cell();
    cell.create_volume(disk(1, 100, "/p/data")).unwrap();
    cell.create_spec(1, 100, binding("/p/data:/data"));
    let epoch = cell.run(1, 1);
    (cell, epoch)
}

#[test]
fn bind_mounts_reach_the_file_disks_in_and_below_their_sources() {
    let mut cell = cell();
    cell.create_volume(disk(1, 100, "/p/data")).unwrap();
    cell.create_volume(disk(2, 100, "/p/hidden")).unwrap();
    cell.create_spec(1, 100, binding("/p:/app:ro /p/data/a:/a:ro /p/database:/app/hidden"));
    let describe = |mount| match mount {
        Mount::Volume(it) => format!("{} {} {}", it.path, it.volume.as_bytes()[0], it.read_only),
        other @ (Mount::Copy(_)
        | Mount::Own(_)
        | Mount::Unknown(_)
        | Mount::Device(_)
        | Mount::Secret(_)
        | Mount::Socket(_)) => {
            format!("{} copy", other.path())
        }
    };
    let mounts: Vec<_> =
        cell.fleet.container(vm_id(1)).unwrap().spec.mounts().map(describe).collect();
    assert_eq!(mounts, ["/app copy", "/a 1 true", "/app/hidden 9 false", "/app/data 1 true"]);
}

#[test]
fn directory_that_a_container_mounts_gets_no_file_disk() {
    let mut cell = cell();
    cell.create_spec(1, 100, binding("/p/data:/data /q:/q:ro"));
    for directory in ["/p", "/p/data", "/p/data/a", "/q/a"] {
        let refused = cell.create_volume(disk(1, 100, directory));
        assert!(matches!(refused, Err(Rejection::InUse { .. })), "{directory}: {refused:?}");
    }
    cell.create_volume(disk(1, 100, "/p/database")).unwrap();
    assert!(cell.create_volume(disk(2, 100, "/p/database")).is_err());
}

#[test]
fn only_user_attaches_file_disk_and_exports_it_to_a_later_one() {
    let (mut cell, _) = attached();
    assert_eq!((holders(&cell.fleet), disks_of(&cell.fleet, 1)), (vec![vm_id(1)], 1));
    cell.create_spec(2, 100, binding("/p/data:/data"));
    cell.run(2, 2);
    cell.apply(RECONCILE).unwrap();
    assert_eq!((holders(&cell.fleet), disks_of(&cell.fleet, 2)), (vec![vm_id(1)], 0));
    assert_eq!(cell.fleet.file_server(volume_id(1)), None);
    assert!(cell.fleet.is_needed(cell.fleet.container(vm_id(1)).unwrap()));

    let decoded = Fleet::decode(&cell.fleet.encode()).unwrap();
    assert_eq!(decoded.state_hash(), cell.fleet.state_hash());
    assert_eq!(holders(&decoded), [vm_id(1)]);
}

#[test]
fn file_server_takes_over_from_a_container_that_stopped_or_was_removed() {
    for is_removed in [false, true] {
        let (mut cell, epoch) = attached();
        cell.create_spec(2, 100, binding("/p/data:/data"));
        cell.run(2, 2);
        cell.exited(1, 1, epoch, 0);
        if is_removed {
            cell.apply(CommandBody::RemoveContainer { id: vm_id(1), force: false }).unwrap();
        }
        let step = cell.fleet.file_server_step(volume_id(1), Timestamp(cell.time));
        assert_eq!(step, Some(FileServerStep::Start));
        cell.apply(RECONCILE).unwrap();
        run_server(&mut cell);
        let server = cell.fleet.file_server(volume_id(1)).unwrap().id;
        if !is_removed {
            cell.run(1, 2);
            assert_eq!(disks_of(&cell.fleet, 1), 0);
        }
        assert_eq!(holders(&cell.fleet), [server]);
    }
}

#[test]
fn file_disk_is_not_attached_if_that_would_exclude_a_host() {
    let mut cell = cell();
    cell.create_volume(disk(1, 101, "/p/data")).unwrap();
    cell.create_spec(1, 100, binding("/p/data:/data"));
    cell.run(1, 2);
    assert!(cell.fleet.file_server(volume_id(1)).is_some());
    assert_eq!(disks_of(&cell.fleet, 1), 0);
}

#[test]
fn container_that_finds_no_host_hands_its_disk_to_a_file_server() {
    let mut cell = cell();
    cell.create_volume(disk(1, 100, "/p/data")).unwrap();
    cell.create_spec(1, 100, binding("/p/data:/data"));
    cell.apply(CommandBody::StartContainer { id: vm_id(1) }).unwrap();
    assert_eq!(disks_of(&cell.fleet, 1), 1);
    cell.place(1, Decision::Nowhere(Default::default())).unwrap();
    assert!(matches!(cell.state(1), VmState::Waiting { refused: None, .. }));
    assert!(cell.fleet.file_server(volume_id(1)).is_some() && disks_of(&cell.fleet, 1) == 0);
}

#[test]
fn restored_cell_keeps_a_container_that_has_since_given_up_the_disk() {
    let (mut cell, epoch) = attached();
    cell.create_spec(2, 100, binding("/p/data:/data"));
    let mut backup = cell.fleet.clone();
    cell.exited(1, 1, epoch, 0);
    cell.run(2, 2);
    run_server(&mut cell);

    let at = ApplyContext {
        index: cell.index,
        time: Timestamp(cell.time),
        endpoint: EndpointId::SYSTEM,
    };
    let server = cell.fleet.file_server(volume_id(1)).unwrap();
    let run = run_order(&cell.fleet, host_id(1), server).unwrap();
    let (container, epoch, datastore) = (server.id, server.epoch, store_id(100));
    let found = berth_model::report::FoundVm {
        container,
        epoch,
        datastore,
        run,
        started_at: Some(at.time),
    };
    assert!(backup.vm_found(at, host_id(1), found));
    backup.check_invariants().unwrap();
    assert_eq!(backup.container(vm_id(1)).unwrap().state.name(), "running");
    assert_eq!((holders(&backup), disks_of(&backup, 1)), (vec![server.id], 0));
}
