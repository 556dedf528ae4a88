//! Tests of which host runs a job, for every state of its volume.

use super::super::testing::*;
use super::*;
use berth_model::{CommandBody, Incarnation};

fn snapshot() -> VolumeWork {
    VolumeWork::Snapshot { name: "a".to_owned(), keep: 0 }
}

fn back_up() -> VolumeWork {
    VolumeWork::BackUp { store: "vault".to_owned(), name: "a".to_owned(), keep: 0 }
}

fn verify(store: &str) -> VolumeWork {
    VolumeWork::Verify { store: store.to_owned(), backup: "data-1/a".to_owned() }
}

pub(super) fn current_order(cell: &Cell) -> Option<JobOrder> {
    order(&cell.fleet, cell.volume(), None)
}

fn host_of(cell: &Cell) -> Option<HostId> {
    current_order(cell).map(|order| order.host)
}

#[test]
fn idle_volume_job_runs_on_any_qualifying_host() {
    let mut cell = Cell::new(3);
    assert_eq!(current_order(&cell), None, "no job is running");
    cell.start_job(snapshot());
    for host in [1, 2, 3].map(host_id) {
        let order = order(&cell.fleet, cell.volume(), Some(host)).unwrap();
        assert_eq!((order.host, order.holder, order.cancelled), (host, None, false));
    }
    cell.apply(CommandBody::HostSilent { host: host_id(2) });
    let other = order(&cell.fleet, cell.volume(), Some(host_id(2))).unwrap().host;
    assert_ne!(other, host_id(2));
    cell.report_job(JobState::Cancelled);
    assert!(current_order(&cell).unwrap().cancelled);
    cell.done();

    cell.start_job(back_up());
    assert_eq!(
        host_of(&cell),
        Some(host_id(3)),
        "the backup runs on the host with the backup store"
    );
    cell.done();
    cell.start_job(VolumeWork::Move { to: store_id(101) });
    assert_eq!(
        host_of(&cell),
        Some(host_id(1)),
        "the move runs on the host that reaches both datastores"
    );
    cell.done();
    // The files left by a move may be on a datastore whose hosts cannot reach the volume's current
    // datastore.
    let cleanup = current_order(&cell).unwrap();
    assert_eq!((cleanup.work.name(), cleanup.epoch), ("clean-up", Epoch(0)));
    cell.fleet.start_new_incarnation(cell.fleet.index() + 1, Incarnation(9));
    assert_eq!(current_order(&cell), None, "nothing is deleted during a roll call");
}

#[test]
fn job_waits_for_starting_writer_vm_then_runs_on_that_host() {
    let mut cell = Cell::new(2);
    cell.start_job(snapshot());
    cell.wait_with_volume(1, true);
    assert_eq!(current_order(&cell), None);
    cell.run(1, 1);
    let order = current_order(&cell).unwrap();
    let epoch = cell.fleet.container(vm_id(1)).unwrap().epoch;
    assert_eq!((order.host, order.holder), (host_id(1), Some((vm_id(1), epoch))));
    assert_eq!(order.epoch, cell.volume().epoch);
    cell.apply(CommandBody::HostSilent { host: host_id(1) });
    assert_eq!(current_order(&cell), None);
}

#[test]
fn volume_with_readers_allows_backup_but_not_snapshot() {
    let mut cell = Cell::new(2);
    cell.start_job(snapshot());
    cell.wait_with_volume(1, false);
    cell.run(1, 1);
    assert_eq!(current_order(&cell), None);
    cell.done();
    cell.start_job(back_up());
    let order = current_order(&cell).unwrap();
    assert_eq!((order.host, order.holder), (host_id(2), None));
    cell.wait_with_volume(2, false);
    assert_eq!(current_order(&cell), None, "the job waits while another reader is starting");
}

#[test]
fn backup_verification_and_removal_ignore_attached_vms() {
    let mut cell = Cell::new(2);
    cell.start_job(verify("vault"));
    cell.wait_with_volume(1, true);
    let order = current_order(&cell).unwrap();
    assert_eq!((order.host, order.holder, order.epoch), (host_id(2), None, Epoch(0)));
    cell.done();
    cell.start_job(verify("other"));
    assert_eq!(current_order(&cell), None, "no host has the backup store");
    cell.report_job(JobState::Failed { why: String::new() });
    let (store, backup) = ("vault".to_owned(), "data-1/a".to_owned());
    cell.start_job(VolumeWork::DropBackup { store, backup });
    let order = current_order(&cell).unwrap();
    assert_eq!((order.host, order.holder, order.epoch), (host_id(2), None, Epoch(0)));
}

#[test]
fn cancelled_job_ends_without_destination_or_backup_store() {
    let mut cell = Cell::new(2);
    cell.start_job(verify("other"));
    assert_eq!(current_order(&cell), None);
    cell.report_job(JobState::Cancelled);
    let order = current_order(&cell).unwrap();
    assert!(order.cancelled && !needs_slot(&order));
    cell.done();

    cell.start_job(VolumeWork::Move { to: store_id(102) });
    assert!(needs_slot(&current_order(&cell).unwrap()));
    cell.apply(CommandBody::HostSilent { host: host_id(2) });
    assert_eq!(current_order(&cell), None, "no host reaches both datastores");
    cell.report_job(JobState::Cancelled);
    assert_eq!(host_of(&cell), Some(host_id(1)));
}

#[test]
fn volume_move_blocked_by_read_only_mount_can_be_cancelled() {
    let mut cell = Cell::new(1);
    cell.start_job(VolumeWork::Move { to: store_id(101) });
    cell.wait_with_volume(1, false);
    cell.run(1, 1);
    assert_eq!(current_order(&cell), None);
    cell.report_job(JobState::Cancelled);
    assert_eq!(current_order(&cell).unwrap().holder, None);
}
