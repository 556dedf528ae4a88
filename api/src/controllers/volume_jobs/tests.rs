//! Tests of which host runs a job, for every state of its volume.

use super::super::testing::*;
use super::*;
use berth_model::Incarnation;

fn snapshot() -> VolumeWork {
    VolumeWork::Snapshot { name: "a".to_owned(), keep: 0 }
}

fn back_up() -> VolumeWork {
    VolumeWork::BackUp { store: "vault".to_owned(), name: "a".to_owned(), keep: 0 }
}

fn verify(store: &str) -> VolumeWork {
    VolumeWork::Verify { store: store.to_owned(), backup: "data-1/a".to_owned() }
}

fn ordered(cell: &Cell) -> Option<JobOrder> {
    order(&cell.fleet, cell.volume(), None)
}

fn host_of(cell: &Cell) -> Option<HostId> {
    ordered(cell).map(|order| order.host)
}

#[test]
fn a_volume_at_rest_is_worked_on_by_any_host_that_has_what_it_takes() {
    let mut cell = Cell::new(3);
    assert_eq!(ordered(&cell), None, "nothing goes on");
    cell.begin(snapshot());
    for host in [1, 2, 3].map(host_id) {
        let order = order(&cell.fleet, cell.volume(), Some(host)).unwrap();
        assert_eq!((order.host, order.holder, order.cancelled), (host, None, false));
    }
    cell.apply(CommandBody::HostSilent { host: host_id(2) });
    let other = order(&cell.fleet, cell.volume(), Some(host_id(2))).unwrap().host;
    assert_ne!(other, host_id(2));
    cell.tell(JobState::Cancelled);
    assert!(ordered(&cell).unwrap().cancelled);
    cell.done();

    cell.begin(back_up());
    assert_eq!(host_of(&cell), Some(host_id(3)), "the one that has the store");
    cell.done();
    cell.begin(VolumeWork::Move { to: store_id(101) });
    assert_eq!(host_of(&cell), Some(host_id(1)), "the one that reaches both");
    cell.done();
    // The files left by a move may be on a datastore whose hosts cannot reach the volume's current
    // datastore.
    let left = ordered(&cell).unwrap();
    assert_eq!((left.work.name(), left.epoch), ("clean-up", Epoch(0)));
    cell.fleet.begin_anew(cell.fleet.index() + 1, Incarnation(9));
    assert_eq!(ordered(&cell), None, "nothing is deleted during a roll call");
}

#[test]
fn the_machine_that_writes_a_volume_works_on_it_and_no_start_waits() {
    let mut cell = Cell::new(2);
    cell.begin(snapshot());
    cell.wait_with_volume(1, true);
    assert_eq!(ordered(&cell), None);
    cell.run(1, 1);
    let order = ordered(&cell).unwrap();
    let epoch = cell.fleet.container(vm_id(1)).unwrap().epoch;
    assert_eq!((order.host, order.holder), (host_id(1), Some((vm_id(1), epoch))));
    assert_eq!(order.epoch, cell.volume().epoch);
    cell.apply(CommandBody::HostSilent { host: host_id(1) });
    assert_eq!(ordered(&cell), None);
}

#[test]
fn what_readers_have_can_be_backed_up_and_no_more() {
    let mut cell = Cell::new(2);
    cell.begin(snapshot());
    cell.wait_with_volume(1, false);
    cell.run(1, 1);
    assert_eq!(ordered(&cell), None);
    cell.done();
    cell.begin(back_up());
    let order = ordered(&cell).unwrap();
    assert_eq!((order.host, order.holder), (host_id(2), None));
    cell.wait_with_volume(2, false);
    assert_eq!(ordered(&cell), None, "one more reader starts");
}

#[test]
fn a_backup_is_verified_and_deleted_whoever_has_the_volume() {
    let mut cell = Cell::new(2);
    cell.begin(verify("vault"));
    cell.wait_with_volume(1, true);
    let order = ordered(&cell).unwrap();
    assert_eq!((order.host, order.holder, order.epoch), (host_id(2), None, Epoch(0)));
    cell.done();
    cell.begin(verify("other"));
    assert_eq!(ordered(&cell), None, "no host has it");
    cell.tell(JobState::Failed { why: String::new() });
    let (store, backup) = ("vault".to_owned(), "data-1/a".to_owned());
    cell.begin(VolumeWork::DropBackup { store, backup });
    let order = ordered(&cell).unwrap();
    assert_eq!((order.host, order.holder, order.epoch), (host_id(2), None, Epoch(0)));
}

#[test]
fn what_is_cancelled_ends_though_what_it_needed_is_gone() {
    let mut cell = Cell::new(2);
    cell.begin(verify("other"));
    assert_eq!(ordered(&cell), None);
    cell.tell(JobState::Cancelled);
    let order = ordered(&cell).unwrap();
    assert!(order.cancelled && !needs_slot(&order));
    cell.done();

    cell.begin(VolumeWork::Move { to: store_id(102) });
    assert!(needs_slot(&ordered(&cell).unwrap()));
    cell.apply(CommandBody::HostSilent { host: host_id(2) });
    assert_eq!(ordered(&cell), None, "no host reaches both");
    cell.tell(JobState::Cancelled);
    assert_eq!(host_of(&cell), Some(host_id(1)));
}

#[test]
fn a_move_that_a_reader_holds_up_can_be_ended() {
    let mut cell = Cell::new(1);
    cell.begin(VolumeWork::Move { to: store_id(101) });
    cell.wait_with_volume(1, false);
    cell.run(1, 1);
    assert_eq!(ordered(&cell), None);
    cell.tell(JobState::Cancelled);
    assert_eq!(ordered(&cell).unwrap().holder, None);
}

#[test]
fn the_end_of_a_move_is_not_that_of_what_follows_it() {
    let mut cell = Cell::new(1);
    cell.begin(VolumeWork::Move { to: store_id(101) });
    let moved = ordered(&cell).unwrap();
    cell.done();
    let cleared = ordered(&cell).unwrap();
    assert_eq!(moved.since, cleared.since);
    let key = |order: &JobOrder| key_of_end(volume_id(1), order);
    assert_eq!(key(&moved), key(&JobOrder { host: host_id(2), ..moved.clone() }));
    assert_ne!(key(&moved), key(&cleared));
}

#[test]
fn progress_is_told_seldom_and_in_steps() {
    let mut progress = Progress::begin();
    let begun = progress.at;
    let mut next = |done: u64, all: u64, seconds: u64| {
        progress.next(Bytes(done), Bytes(all), begun + Duration::from_secs(seconds))
    };
    assert_eq!(next(0, 0, 10), None);
    assert_eq!(next(500, 1000, 9), None);
    assert_eq!(next(49, 1000, 10), None);
    assert_eq!(next(50, 1000, 10), Some(50));
    assert_eq!(next(900, 1000, 19), None);
    assert_eq!(next(u64::MAX, 1000, 20), Some(1000));
}
