//! Tests of shared volumes: disk ownership, storage network membership and the file server's
//! lifecycle.

use super::super::format::{decode_command, encode_command};
use super::super::testing::*;
use super::super::{ApplyContext, Fleet};
use crate::assignment::run_order;
use crate::directory::hosts_concerned;
use berth_model::command::{CommandBody, Decision, NewVolume, PlaceItem};
use berth_model::report::{Fact, FoundVm};
use berth_model::shared_volume::{READERS, SERVER, SHARED_VOLUMES_LABEL, WRITERS, client_place};
use berth_model::volume::{KNOWN, Mount};
use berth_model::{
    ContainerId, ContainerSpec, ContainerVm, EndpointId, FeatureLevel, ImageId, NetworkId, Nic,
    Quota, Rejection, Timestamp, VmState,
};

pub(super) const RECONCILE: CommandBody =
    CommandBody::ReconcileFileServer { volume: berth_model::VolumeId::from_bytes([1; 16]) };

/// Returns a cell with two hosts. Volume 1 (shared) and volume 2 are on the local datastore of
/// host 1.
fn cell() -> Cell {
    let mut cell = Cell::with_volumes(2);
    cell.raise_level(FeatureLevel::SHARED_VOLUMES);
    for n in 1..=2 {
        let mut facts = switched(n, storing(n, &[100, 100 + n]));
        facts.labels.insert(SHARED_VOLUMES_LABEL.to_owned(), KNOWN.to_owned());
        cell.host(n, facts);
    }
    cell.create_volume(shared(1, 101)).unwrap();
    cell.create_volume(new_volume(2, 101)).unwrap();
    cell
}

pub(super) fn shared(n: u8, datastore: u8) -> NewVolume {
    NewVolume { options: labels("shared=true"), ..new_volume(n, datastore) }
}

pub(super) fn server(cell: &Cell) -> &ContainerVm {
    cell.fleet.file_server(volume_id(1)).expect("a file server")
}

pub(super) fn place(cell: &mut Cell, container: ContainerId, decision: Decision) {
    cell.index += 1;
    cell.fleet.place_at(cell.index, PlaceItem { container, decision }).unwrap();
    cell.fleet.check_invariants().unwrap();
}

pub(super) fn run_server(cell: &mut Cell) {
    let container = server(cell).id;
    let epoch = cell.fleet.incarnation().epoch_after(server(cell).epoch);
    place(cell, container, Decision::Datastore(store_id(100)));
    place(cell, container, Decision::Host { host: host_id(1), epoch });
    cell.observe(1, Fact::VmStarted { container, epoch, started_at: Timestamp(cell.time) });
}

fn end_server(cell: &mut Cell) {
    let (container, epoch) = (server(cell).id, server(cell).epoch);
    let (exit, finished_at) = (exit(0), Timestamp(cell.time));
    cell.observe(1, Fact::VmExited { container, epoch, exit, finished_at });
}

fn storage_nic(cell: &Cell, n: u8) -> Nic {
    cell.fleet.container(vm_id(n)).unwrap().spec.storage_nics().next().expect("a storage NIC")
}

#[test]
fn clients_run_on_any_host_and_only_file_server_holds_disk() {
    let mut cell = cell();
    for (n, writes) in [(1, true), (2, true), (3, false)] {
        cell.create_spec(n, 100, mounting(&[(1, writes)]));
        cell.run(n, 2);
    }
    run_server(&mut cell);
    let holders: Vec<_> = cell.fleet.volume_holders(volume_id(1)).map(|(vm, _)| vm.id).collect();
    assert_eq!(holders, [server(&cell).id]);
    assert_eq!(cell.fleet.volume_users(volume_id(1)).count(), 3);

    let [one, two, reader] = [1, 2, 3].map(|n| storage_nic(&cell, n).address);
    assert!(WRITERS.contains(one) && WRITERS.contains(two) && READERS.contains(reader));
    let neighbours = cell.fleet.network_locations().neighbours;
    let addresses: Vec<_> = neighbours.keys().map(|(_, address)| *address).collect();
    assert_eq!(addresses, [SERVER, one, two, reader]);

    let order =
        run_order(&cell.fleet, host_id(2), cell.fleet.container(vm_id(1)).unwrap()).unwrap();
    let Some(Mount::Volume(mount)) = order.spec.mounts().next() else { panic!("a volume") };
    assert_eq!(mount.found.unwrap().place, client_place());

    let decoded = Fleet::decode(&cell.fleet.encode()).unwrap();
    assert_eq!(decoded.state_hash(), cell.fleet.state_hash());
    assert_eq!(decoded.file_server(volume_id(1)), Some(server(&cell)));
}

#[test]
fn file_server_stops_when_idle_and_restarts_for_new_client() {
    let mut cell = cell();
    cell.create_spec(1, 100, mounting(&[(1, true)]));
    assert_eq!(cell.fleet.file_server(volume_id(1)), None);
    let epoch = cell.run(1, 2);
    run_server(&mut cell);
    cell.apply(RECONCILE).unwrap();
    assert!(matches!(server(&cell).state, VmState::Running { stop: None, .. }));

    cell.exited(1, 2, epoch, 0);
    cell.apply(RECONCILE).unwrap();
    assert!(matches!(server(&cell).state, VmState::Running { stop: Some(_), .. }));
    let epoch = cell.run(1, 2);
    end_server(&mut cell);
    assert_eq!(server(&cell).state.name(), "waiting");

    cell.exited(1, 2, epoch, 0);
    cell.apply(RECONCILE).unwrap();
    assert_eq!(cell.fleet.file_server(volume_id(1)), None);
}

#[test]
fn file_server_host_is_notified_of_new_client() {
    let mut cell = cell();
    for n in [1, 2] {
        cell.create_spec(n, 100, mounting(&[(1, true)]));
    }
    cell.run(1, 2);
    run_server(&mut cell);
    let mut seen = cell.fleet.network_locations();
    cell.run(2, 2);
    assert_eq!(hosts_concerned(&cell.fleet, &mut seen), [host_id(1), host_id(2)].into());
}

#[test]
fn idle_file_server_is_removed_with_volume() {
    let mut cell = cell();
    cell.create_spec(1, 100, mounting(&[(1, true)]));
    let epoch = cell.run(1, 2);
    run_server(&mut cell);
    cell.exited(1, 2, epoch, 0);
    cell.apply(CommandBody::RemoveContainer { id: vm_id(1), force: false }).unwrap();
    let remove = |keep| CommandBody::RemoveVolume { id: volume_id(1), keep };
    assert!(matches!(cell.apply(remove(true)), Err(Rejection::InUse { .. })));
    cell.apply(remove(false)).unwrap();
    assert_eq!(server(&cell).state.name(), "removing");
    assert_eq!(cell.fleet.shared_volumes().count(), 0);
}

#[test]
fn start_has_no_effect_if_file_servers_exceed_quota() {
    let mut cell = cell();
    cell.create_volume(shared(3, 101)).unwrap();
    cell.create_spec(1, 100, mounting(&[(1, true), (3, true)]));
    let (defaults, quota) = (Default::default(), Quota { containers: Some(2), ..Quota::default() });
    cell.apply(CommandBody::ConfigureEndpoint { id: ENDPOINT, defaults, quota }).unwrap();
    let refused = cell.apply(CommandBody::StartContainer { id: vm_id(1) });
    assert!(matches!(refused, Err(Rejection::QuotaExceeded { .. })), "{refused:?}");
    assert_eq!((cell.fleet.containers().count(), cell.state_name(1)), (1, "created"));
}

#[test]
fn stopped_file_server_keeps_its_quota_while_a_client_is_frozen() {
    let mut cell = cell();
    cell.raise_level(FeatureLevel::NEWEST);
    cell.create_spec(1, 100, mounting(&[(1, true)]));
    let epoch = cell.run(1, 2);
    run_server(&mut cell);
    cell.apply(CommandBody::ShutDownHost { host: host_id(2), reboot: true, policy: None }).unwrap();
    cell.exited(1, 2, epoch, 0);
    cell.apply(RECONCILE).unwrap();
    end_server(&mut cell);
    let step = |cell: &Cell| cell.fleet.file_server_step(volume_id(1), Timestamp(cell.time));
    assert_eq!(step(&cell), None);
    cell.apply(CommandBody::StopContainer { id: vm_id(1), order: None }).unwrap();
    assert_eq!(step(&cell), Some(super::super::FileServerStep::Remove));
}

#[test]
fn volume_cannot_become_shared_while_in_use() {
    let mut cell = cell();
    for n in [1, 2] {
        cell.create_spec(n, 100, mounting(&[(2, true)]));
    }
    let (epoch, share) = (cell.run(1, 1), CommandBody::ShareVolume { id: volume_id(2) });
    assert!(matches!(cell.apply(share.clone()), Err(Rejection::InUse { .. })));
    cell.exited(1, 1, epoch, 0);
    cell.apply(share).unwrap();
    for n in [1, 2] {
        cell.run(n, 2);
    }
    assert_ne!(storage_nic(&cell, 1).address, storage_nic(&cell, 2).address);
}

#[test]
fn restored_cell_adopts_storage_nics_in_use() {
    let mut cell = cell();
    cell.create_spec(1, 100, mounting(&[(1, true)]));
    cell.create_spec(2, 100, mounting(&[(2, true)]));
    let epoch = cell.run(1, 2);
    run_server(&mut cell);
    let mut backup = cell.fleet.clone();

    // After the backup is taken, a new container that mounts volume 1 and a new file server reuse
    // the addresses on the volume's storage network, and volume 2 becomes shared.
    cell.exited(1, 2, epoch, 0);
    cell.apply(CommandBody::RemoveContainer { id: vm_id(1), force: false }).unwrap();
    cell.apply(RECONCILE).unwrap();
    end_server(&mut cell);
    cell.apply(RECONCILE).unwrap();
    cell.apply(CommandBody::ShareVolume { id: volume_id(2) }).unwrap();
    cell.create_spec(3, 100, mounting(&[(1, true)]));
    cell.run(3, 2);
    cell.run(2, 2);
    run_server(&mut cell);

    let at = ApplyContext {
        index: cell.index,
        time: Timestamp(cell.time),
        endpoint: EndpointId::SYSTEM,
    };
    for id in [vm_id(2), vm_id(3), server(&cell).id] {
        let vm = cell.fleet.container(id).unwrap();
        let (host, _) = vm.state.charged().unwrap();
        let run = run_order(&cell.fleet, host, vm).unwrap();
        if backup.container(id).is_some() {
            backup.recall_nics(at, id, &run.spec);
        } else {
            let (epoch, datastore, started_at) = (vm.epoch, store_id(100), Some(at.time));
            assert!(backup.vm_found(
                at,
                host,
                FoundVm { container: id, epoch, datastore, run, started_at }
            ));
        }
        let nics = |vm: &ContainerVm| vm.spec.storage_nics().collect::<Vec<_>>();
        assert_eq!(nics(backup.container(id).unwrap()), nics(vm));
    }
    backup.check_invariants().unwrap();
    let network = NetworkId::of_storage(volume_id(1));
    let neighbours = backup.network_locations().neighbours;
    assert_eq!(neighbours[&(network, SERVER)].container, server(&cell).id);
    assert_eq!(neighbours[&(network, storage_nic(&cell, 3).address)].container, vm_id(3));
    assert!(backup.volume(volume_id(2)).unwrap().is_shared());
}

#[test]
fn storage_network_can_be_joined_only_through_mount() {
    let mut cell = cell();
    cell.create_spec(1, 100, mounting(&[(1, true)]));
    let network = NetworkId::of_storage(volume_id(1));
    assert_eq!(cell.fleet.networks_of(ENDPOINT).count(), 0);
    assert!(cell.apply(CommandBody::RemoveNetwork { id: network }).is_err());
    let linked = cell.fleet.container(vm_id(1)).unwrap().spec.volumes.clone();
    for forged in [
        attached(vec![Nic { network, ..nic(1) }], Vec::new()),
        ContainerSpec { volumes: linked, ..spec(demand()) },
        ContainerSpec { image: ImageId::NONE, ..mounting(&[(1, true)]) },
    ] {
        assert!(cell.apply(new_container(2, forged)).is_err());
    }
}

#[test]
fn volume_sharing_needs_feature_level_7_and_its_command_encoding_is_stable() {
    let refused = Cell::with_volumes(1).create_volume(shared(1, 101));
    assert!(matches!(refused, Err(Rejection::LevelTooLow { .. })), "{refused:?}");
    for (body, variant) in [(CommandBody::ShareVolume { id: volume_id(1) }, 78), (RECONCILE, 79)] {
        let command = command(ENDPOINT, body);
        let bytes = encode_command(&command);
        assert!(bytes.ends_with(&[&[variant, 16][..], &[1; 16]].concat()), "{bytes:?}");
        assert_eq!(decode_command(&bytes).unwrap(), command);
    }
}
