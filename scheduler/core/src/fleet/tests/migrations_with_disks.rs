//! Tests of migrations to a host that cannot reach the VM's disks: placement of the copies,
//! refusals and cleanup.

use super::super::Fleet;
use super::super::testing::*;
use crate::assignment::assignment_for;
use crate::mobility::{Mover, Usage, moves_for};
use berth_model::migration::{MIRRORS_LABEL, Progress};
use berth_model::mobility::MigrationMode::{Cold, Live};
use berth_model::volume::{DEFAULT_STORE, Mount};
use berth_model::{
    Bytes, Change, CommandBody, Fact, FeatureLevel, Incarnation, JobReport, JobState, Timestamp,
    VolumeSnapshot, VolumeWork, Want,
};

/// Returns a cell in which host n has only the local datastore 100 + n. Container VM 1 runs on host
/// 1, with its image and volume 1 on that host's datastore.
fn cell_with_local_datastores(hosts: u8) -> Cell {
    let mut cell = Cell::new();
    cell.raise_level(FeatureLevel::NEWEST);
    (1..=hosts).for_each(|n| add_mirroring_host(&mut cell, n, &[100 + n]));
    cell.apply(new_image(&["busybox:latest"], 101)).unwrap();
    cell.apply_as_system(set_store(DEFAULT_STORE, Some(any_datastore()))).unwrap();
    cell.create_volume(new_volume(1, 101)).unwrap();
    cell.create_spec(1, 101, mounting(&[(1, true)]));
    cell.run(1, 1);
    cell
}

fn add_mirroring_host(cell: &mut Cell, n: u8, datastores: &[u8]) {
    let mut facts = migrating(storing(n, datastores));
    facts.labels.insert(MIRRORS_LABEL.to_owned(), "1".to_owned());
    cell.host(n, facts);
}

fn charged(cell: &Cell) -> [Bytes; 2] {
    [101, 102].map(|n| cell.fleet.datastore(store_id(n)).unwrap().charged)
}

/// Returns the numbers of the datastores that store VM 1's delta disk and volume 1.
fn disk_datastores(cell: &Cell) -> [u8; 2] {
    let (vm, volume) = (cell.fleet.container(vm_id(1)), cell.fleet.volume(volume_id(1)));
    [vm.unwrap().datastore, volume.unwrap().datastore()].map(|id| id.unwrap().as_bytes()[0])
}

fn discards(cell: &Cell, host: u8) -> Option<u8> {
    let order = assignment_for(&cell.fleet, host_id(host)).vms.remove(&vm_id(1))?;
    (order.want == Want::Discard).then(|| order.datastore.as_bytes()[0])
}

/// Completes the job of volume 1 and returns the work that the job described.
fn end_job(cell: &mut Cell, snapshots: Option<Vec<VolumeSnapshot>>) -> VolumeWork {
    let job = cell.fleet.volume(volume_id(1)).unwrap().job.clone().unwrap();
    let report = JobReport { state: JobState::Done { note: String::new() }, snapshots };
    let (id, since) = (volume_id(1), job.since);
    cell.apply_as_system(CommandBody::TellVolumeJob { id, since, report: report.into() }).unwrap();
    job.work
}

fn refusal(cell: &mut Cell, body: CommandBody) -> String {
    cell.apply(body).unwrap_err().to_string()
}

#[test]
fn disks_are_charged_on_both_datastores_until_source_copies_are_deleted() {
    let mut cell = cell_with_local_datastores(2);
    let [all, _] = charged(&cell);
    cell.apply(migrate(&[(1, 2)], Live)).unwrap();
    assert_eq!((charged(&cell), disk_datastores(&cell)), ([all, all], [101, 101]));
    let vm_order = assignment_for(&cell.fleet, host_id(2)).vms.remove(&vm_id(1)).unwrap();
    let Want::Receive { run, order } = vm_order.want else { panic!("{vm_order:?}") };
    let Some(Mount::Volume(mount)) = run.spec.mounts().next() else { panic!("{run:?}") };
    let volume = mount.found.unwrap().datastore().unwrap();
    let image = order.copies.image.as_ref().unwrap().to;
    assert_eq!([vm_order.datastore, volume, run.image_datastore, image], [store_id(102); 4]);
    assert_eq!(Fleet::decode(&cell.fleet.encode()).unwrap().state_hash(), cell.fleet.state_hash());

    cell.moved(1, 1);
    assert_eq!(
        (disk_datastores(&cell), discards(&cell, 1), discards(&cell, 2)),
        ([102; 2], Some(101), None)
    );
    let now = assignment_for(&cell.fleet, host_id(2)).vms.remove(&vm_id(1)).unwrap();
    let Want::Run(same) = now.want else { panic!("{now:?}") };
    assert_eq!((now.datastore, same.image_datastore), (store_id(102), store_id(102)));
    let cleared = end_job(&mut cell, None);
    assert!(matches!(cleared, VolumeWork::Clear { datastore, .. } if datastore == store_id(101)));
    assert_eq!(charged(&cell), [Bytes::ZERO, all]);
    // Migrating back to host 1 is refused: that host still has an order to delete the VM's old
    // delta disk, and would delete the newly copied disk instead.
    assert!(refusal(&mut cell, migrate(&[(1, 1)], Live)).contains("still being deleted"));
    cell.discarded(1, 1);
    cell.apply(migrate(&[(1, 1)], Live)).unwrap();
    assert_eq!(cell.fleet.migration_of(vm_id(1)).unwrap().copies.image, None);
}

#[test]
fn target_copies_are_deleted_after_failure_but_not_after_restore() {
    let mut cell = cell_with_local_datastores(2);
    let before = charged(&cell);
    cell.apply(migrate(&[(1, 2)], Live)).unwrap();
    cell.stayed(1, 2);
    assert_eq!(
        (disk_datastores(&cell), discards(&cell, 1), discards(&cell, 2)),
        ([101; 2], None, Some(102))
    );
    let cleared = end_job(&mut cell, None);
    assert!(matches!(cleared, VolumeWork::Clear { datastore, .. } if datastore == store_id(102)));
    cell.discarded(1, 2);
    assert_eq!(charged(&cell), before);

    cell.apply(migrate(&[(1, 2)], Live)).unwrap();
    cell.fleet.start_new_incarnation(cell.index, Incarnation(1_700_000_000));
    assert_eq!((discards(&cell, 2), cell.fleet.busy_volumes().count()), (None, 0));
}

#[test]
fn migration_is_refused_while_target_datastore_has_pending_delta_deletion() {
    let mut cell = cell_with_local_datastores(2);
    add_mirroring_host(&mut cell, 3, &[102]);
    cell.apply(migrate(&[(1, 2)], Live)).unwrap();
    add_mirroring_host(&mut cell, 2, &[]);
    cell.stayed(1, 1);
    end_job(&mut cell, None);
    assert!(refusal(&mut cell, migrate(&[(1, 3)], Live)).contains("still being deleted"));
}

#[test]
fn storage_migration_refusals_state_their_reason() {
    let mut cell = cell_with_local_datastores(2);
    let live = || migrate(&[(1, 2)], Live);
    assert!(refusal(&mut cell, migrate(&[(1, 2)], Cold)).contains("berth.copies-disks"));
    let set_maintenance = |maintenance| CommandBody::SetDatastoreMaintenance {
        datastore: store_id(102),
        maintenance,
    };
    cell.apply_as_system(set_maintenance(true)).unwrap();
    assert!(refusal(&mut cell, live()).contains("host-2 cannot run it"));
    cell.apply_as_system(set_maintenance(false)).unwrap();
    cell.create_spec(2, 101, mounting(&[(1, true)]));
    assert!(refusal(&mut cell, live()).contains("volume data-1 is also used by another container"));
    let work = Box::new(VolumeWork::Snapshot { name: "one".to_owned(), keep: 0 });
    cell.apply(CommandBody::StartVolumeJob { id: volume_id(1), work }).unwrap();
    let snapshot = VolumeSnapshot { name: "one".to_owned(), taken_at: Timestamp(1) };
    end_job(&mut cell, Some(vec![snapshot]));
    assert!(refusal(&mut cell, live()).contains("volume data-1 has snapshots"));
}

#[test]
fn drain_copies_disks_but_prefers_host_with_shared_datastore() {
    let mut cell = cell_with_local_datastores(2);
    cell.apply_as_system(CommandBody::DrainHost { host: host_id(1) }).unwrap();
    let planned = Mover::default().plan(&cell.fleet, &Usage::default(), Timestamp(cell.time));
    assert_eq!(planned[0].moves[0].to, host_id(2));
    add_mirroring_host(&mut cell, 3, &[101]);
    assert_eq!(moves_for(&cell.fleet, vm_id(1), None, false).unwrap()[0].to, host_id(3));
}

#[test]
fn only_source_host_can_report_migration_progress() {
    let mut cell = cell_with_local_datastores(2);
    cell.apply(migrate(&[(1, 2)], Live)).unwrap();
    let number = cell.fleet.migration_of(vm_id(1)).unwrap().number;
    let progress = Progress { left: Bytes(1), total: Bytes(2) };
    let fact = Fact::VmMoving { container: vm_id(1), number, progress };
    assert_eq!(cell.observe(2, fact.clone()), Change::Nothing);
    cell.observe(1, fact.clone());
    assert_eq!(cell.fleet.migration_of(vm_id(1)).unwrap().progress, Some(progress));
    cell.moved(1, 1);
    assert_eq!(cell.observe(1, fact), Change::Nothing);
}
