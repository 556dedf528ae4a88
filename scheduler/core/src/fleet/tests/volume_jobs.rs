//! Tests of volume jobs: refusals, the effect of each outcome, and the space charged while a job
//! runs.

use super::super::Fleet;
use super::super::testing::*;
use crate::assignment::assignment_for;
use berth_model::change::{Answer, Change};
use berth_model::command::{CommandBody, Decision, NewVolume};
use berth_model::rejection::QuotaKind;
use berth_model::volume::{DEFAULT_STORE, NfsExport, SNAPSHOTS_MAX, StorePlace};
use berth_model::{
    Bytes, Incarnation, JobReport, JobState, PlacementRefusal, Quota, Rejection, RuleKind, Scope,
    Timestamp, Volume, VolumePlace, VolumeSnapshot, VolumeState, VolumeStore, VolumeWork,
};
use std::net::Ipv4Addr;

const TEN_GIB: Bytes = Bytes::gib(10);

fn start(n: u8, work: VolumeWork) -> CommandBody {
    CommandBody::StartVolumeJob { id: volume_id(n), work: Box::new(work) }
}

fn snapshot(name: &str) -> VolumeWork {
    VolumeWork::Snapshot { name: name.to_owned(), keep: 0 }
}

fn revert(name: &str) -> VolumeWork {
    VolumeWork::Revert { snapshot: name.to_owned() }
}

fn restore() -> VolumeWork {
    VolumeWork::Restore { store: "vault".to_owned(), backup: "data-1/a".to_owned() }
}

fn move_to(n: u8) -> VolumeWork {
    VolumeWork::Move { to: store_id(n) }
}

fn done_with_note(note: &str) -> JobState {
    JobState::Done { note: note.to_owned() }
}

fn failed(why: &str) -> JobState {
    JobState::Failed { why: why.to_owned() }
}

fn volume(cell: &Cell) -> &Volume {
    cell.fleet.volume(volume_id(1)).unwrap()
}

fn state(cell: &Cell) -> JobState {
    volume(cell).job.as_ref().unwrap().state.clone()
}

/// Applies a report for the current job of volume 1. `snapshots` lists the snapshots in the
/// volume's disk.
fn apply_report(cell: &mut Cell, state: JobState, snapshots: &[&str]) -> Answer {
    let report_command = report(cell, state, snapshots);
    cell.apply(report_command)
}

fn report(cell: &Cell, state: JobState, snapshots: &[&str]) -> CommandBody {
    let since = volume(cell).job.as_ref().unwrap().since;
    let snapshots = snapshots.iter().map(|name| {
        let taken_at = since;
        VolumeSnapshot { name: (*name).to_owned(), taken_at }
    });
    let report = Box::new(JobReport { state, snapshots: Some(snapshots.collect()) });
    CommandBody::TellVolumeJob { id: volume_id(1), since, report }
}

/// Returns the disk space charged to datastore 100, to the endpoint, and to the default volume
/// store.
fn charged(cell: &Cell) -> [Bytes; 3] {
    let store = cell.fleet.volume_store_usage(ENDPOINT, DEFAULT_STORE);
    [cell.fleet.datastore(store_id(100)).unwrap().charged, cell.fleet.usage(ENDPOINT).disk, store]
}

/// Returns a cell with the 10 GiB volume 1 on datastore 100.
fn cell(hosts: u8) -> Cell {
    let mut cell = Cell::with_volumes(hosts);
    cell.create_volume(new_volume(1, 100)).unwrap();
    cell
}

fn busy(work: &str) -> Answer {
    Err(Rejection::VolumeBusy { volume: "data-1".to_owned(), work: work.to_owned() })
}

fn in_use(by: &str) -> Answer {
    Err(Rejection::InUse { what: "volume data-1".to_owned(), by: by.to_owned() })
}

fn is_invalid(answer: &Answer) -> bool {
    matches!(answer, Err(Rejection::Invalid { .. }))
}

#[test]
fn snapshot_is_charged_from_job_start_until_deletion() {
    let mut cell = cell(1);
    cell.apply(start(1, snapshot("a"))).unwrap();
    assert_eq!(charged(&cell), [Bytes::gib(20); 3]);
    assert_eq!(cell.fleet.busy_volumes().count(), 1);
    apply_report(&mut cell, done_with_note(""), &["a"]).unwrap();
    assert_eq!(charged(&cell), [Bytes::gib(20); 3]);
    assert_eq!(cell.fleet.busy_volumes().count(), 0);

    // Growing the volume also increases the space allocated to its snapshot.
    cell.apply(CommandBody::ResizeVolume { id: volume_id(1), size: Bytes::gib(11) }).unwrap();
    assert_eq!(charged(&cell), [Bytes::gib(22); 3]);
    cell.apply(start(1, VolumeWork::DropSnapshot { name: "a".to_owned() })).unwrap();
    apply_report(&mut cell, done_with_note(""), &[]).unwrap();
    assert_eq!(charged(&cell), [Bytes::gib(11); 3]);
    cell.apply(start(1, snapshot("b"))).unwrap();
    apply_report(&mut cell, failed("no"), &[]).unwrap();
    assert_eq!(charged(&cell), [Bytes::gib(11); 3]);
}

#[test]
fn concurrent_and_invalid_volume_jobs_are_refused() {
    let mut cell = cell(1);
    cell.apply(start(1, snapshot("a"))).unwrap();
    let resize = || CommandBody::ResizeVolume { id: volume_id(1), size: Bytes::gib(11) };
    let keep = || CommandBody::RemoveVolume { id: volume_id(1), keep: true };
    for body in [start(1, snapshot("b")), resize(), keep()] {
        assert_eq!(cell.apply(body), busy("snapshot"));
    }
    apply_report(&mut cell, done_with_note(""), &["a"]).unwrap();
    let taken = cell.apply(start(1, snapshot("a")));
    assert!(matches!(taken, Err(Rejection::NameTaken { .. })), "{taken:?}");
    let back_up = |store: &str, name: &str| {
        let (store, name) = (store.to_owned(), name.to_owned());
        VolumeWork::BackUp { store, name, keep: 0 }
    };
    let verify =
        |backup: &str| VolumeWork::Verify { store: "vault".to_owned(), backup: backup.to_owned() };
    let clear = VolumeWork::Clear { datastore: store_id(101), end: done_with_note("") };
    for work in [
        snapshot("a/b"),
        VolumeWork::DropSnapshot { name: "b".to_owned() },
        revert("b"),
        back_up("vault", ".."),
        back_up("../vault", "a"),
        verify("a"),
        verify("../data-1/a"),
        move_to(100),
        clear,
    ] {
        let name = work.name();
        let refused = cell.apply(start(1, work));
        assert!(is_invalid(&refused), "{name}: {refused:?}");
    }
    assert_eq!(cell.apply(start(1, move_to(9))), Err(Rejection::NoSuchDatastore(store_id(9))));
    assert_eq!(cell.apply(start(2, snapshot("a"))), Err(Rejection::NoSuchVolume(volume_id(2))));
    let foreign = command(OTHER_ENDPOINT, start(1, snapshot("b")));
    assert_eq!(cell.apply_command(foreign), Err(Rejection::NoSuchVolume(volume_id(1))));
}

#[test]
fn snapshot_needs_space_and_quota_but_is_allowed_in_maintenance() {
    let mut cell = cell(1);
    let set_maintenance = |maintenance| CommandBody::SetDatastoreMaintenance {
        datastore: store_id(100),
        maintenance,
    };
    cell.apply_as_system(set_maintenance(true)).unwrap();
    cell.apply(start(1, snapshot("a"))).unwrap();
    apply_report(&mut cell, done_with_note(""), &["a"]).unwrap();
    cell.apply_as_system(set_maintenance(false)).unwrap();

    let store = |quota| {
        let store = VolumeStore { place: any_datastore(), capacity: TEN_GIB, quota };
        let (label, store) = (DEFAULT_STORE.to_owned(), Some(Box::new(store)));
        CommandBody::SetVolumeStore { endpoint: ENDPOINT, label, store }
    };
    // A quota below the current usage is accepted, but blocks new allocations.
    cell.apply_as_system(store(Some(Bytes::gib(15)))).unwrap();
    let (limit, used, needed) = (Bytes::gib(15).0, Bytes::gib(20).0, TEN_GIB.0);
    let over = Rejection::QuotaExceeded { what: QuotaKind::VolumeStore, limit, used, needed };
    assert_eq!(cell.apply(start(1, snapshot("b"))), Err(over.clone()));
    assert_eq!(cell.create_volume(new_volume(2, 100)), Err(over));
    cell.apply_as_system(store(None)).unwrap();
    let quota = Quota { disk: Some(Bytes::gib(25)), ..Quota::default() };
    let defaults = Default::default();
    cell.apply(CommandBody::ConfigureEndpoint { id: ENDPOINT, defaults, quota }).unwrap();
    let refused = cell.apply(start(1, snapshot("b")));
    assert!(matches!(refused, Err(Rejection::QuotaExceeded { what: QuotaKind::Disk, .. })));
    let (defaults, quota) = Default::default();
    cell.apply(CommandBody::ConfigureEndpoint { id: ENDPOINT, defaults, quota }).unwrap();

    cell.create_volume(NewVolume { size: Bytes::gib(75), ..new_volume(2, 100) }).unwrap();
    let short = PlacementRefusal::DiskShort { needed: TEN_GIB, free: Bytes::gib(5) };
    assert_eq!(cell.apply(start(1, snapshot("b"))), Err(Rejection::DatastoreRefuses(short)));
}

#[test]
fn snapshots_are_capped_even_if_disk_reports_more() {
    let mut cell = Cell::with_volumes(1);
    cell.create_volume(NewVolume { size: Bytes::mib(16), ..new_volume(1, 100) }).unwrap();
    cell.apply(start(1, snapshot("a"))).unwrap();
    let names: Vec<String> = (0..=SNAPSHOTS_MAX).map(|n| format!("s{n}")).collect();
    let names: Vec<&str> = ["../a"].into_iter().chain(names.iter().map(String::as_str)).collect();
    apply_report(&mut cell, done_with_note(""), &names).unwrap();
    let snapshots = &volume(&cell).snapshots;
    assert_eq!((snapshots.len(), snapshots[0].name.as_str()), (SNAPSHOTS_MAX, "s0"));
    assert!(is_invalid(&cell.apply(start(1, snapshot("b")))));
}

#[test]
fn volume_jobs_are_refused_on_nfs_volumes() {
    let mut cell = Cell::with_volumes(1);
    let (server, path) = (Ipv4Addr::new(10, 0, 0, 5), "/srv".to_owned());
    let export = NfsExport { server, path, uid: 0, gid: 0, minor: 2 };
    let (place, capacity) = (StorePlace::Nfs(export.clone()), TEN_GIB);
    let store = |quota| {
        let store = VolumeStore { place: place.clone(), capacity, quota };
        let (label, store) = ("nfs".to_owned(), Some(Box::new(store)));
        CommandBody::SetVolumeStore { endpoint: ENDPOINT, label, store }
    };
    assert!(is_invalid(&cell.apply_as_system(store(Some(TEN_GIB)))));
    cell.apply_as_system(store(None)).unwrap();
    let place = VolumePlace::Nfs { export, directory: "data".to_owned() };
    let (store, size) = ("nfs".to_owned(), Bytes::ZERO);
    cell.create_volume(NewVolume { store, place, size, ..new_volume(1, 100) }).unwrap();
    for work in [snapshot("a"), move_to(101), restore()] {
        let refused = cell.apply(start(1, work)).unwrap_err().to_string();
        assert!(refused.contains("use the NFS server for snapshots"), "{refused}");
    }
}

#[test]
fn job_that_overwrites_volume_and_running_container_exclude_each_other() {
    let mut cell = cell(1);
    cell.create_spec(1, 100, mounting(&[(1, true)]));
    let epoch = cell.run(1, 1);
    cell.apply(start(1, snapshot("a"))).unwrap();
    apply_report(&mut cell, done_with_note(""), &["a"]).unwrap();
    let held = Rejection::VolumeHeld { volume: "data-1".to_owned(), holder: "vm-1".to_owned() };
    for work in [revert("a"), restore()] {
        assert_eq!(cell.apply(start(1, work)), Err(held.clone()));
    }
    let by =
        "container VM vm-1; its snapshots a can be moved only while the volume is not attached";
    assert_eq!(cell.apply(start(1, move_to(101))), in_use(by));
    cell.exited(1, 1, epoch, 0);

    cell.apply(start(1, revert("a"))).unwrap();
    let container = vm_id(1);
    for body in [
        CommandBody::StartContainer { id: container },
        CommandBody::RestartContainer { id: container, order: None },
        CommandBody::VisitContainer { id: container },
    ] {
        assert_eq!(cell.apply(body), busy("revert"));
    }
    apply_report(&mut cell, done_with_note(""), &["a"]).unwrap();
    // A job that does not overwrite the volume's data does not block a start.
    cell.apply(start(1, VolumeWork::DropSnapshot { name: "a".to_owned() })).unwrap();
    cell.run(1, 1);
}

#[test]
fn volume_mounted_read_only_refuses_snapshot_and_move_jobs() {
    let mut cell = cell(1);
    cell.create_spec(1, 100, mounting(&[(1, false)]));
    cell.run(1, 1);
    let drop = VolumeWork::DropSnapshot { name: "a".to_owned() };
    for work in [snapshot("a"), drop, move_to(101)] {
        let refused = cell.apply(start(1, work));
        assert_eq!(refused, in_use("container VM vm-1, which mounts it read-only"));
    }
}

#[test]
fn stale_or_mismatched_job_reports_are_ignored() {
    let mut cell = cell(1);
    cell.apply(start(1, snapshot("a"))).unwrap();
    let first = volume(&cell).job.as_ref().unwrap().since;
    let going = |permille| JobState::Going { permille };
    for (reported, expected) in [(300, 300), (200, 300), (5000, 1000)] {
        apply_report(&mut cell, going(reported), &[]).unwrap();
        assert_eq!(state(&cell), going(expected));
    }
    apply_report(&mut cell, JobState::Cancelled, &[]).unwrap();
    assert_eq!(apply_report(&mut cell, going(1000), &[]), Ok(Change::Nothing));
    assert_eq!(state(&cell), JobState::Cancelled);
    apply_report(&mut cell, done_with_note(&"x".repeat(600)), &["a"]).unwrap();
    assert_eq!(state(&cell), done_with_note(&"x".repeat(500)));
    assert_eq!(apply_report(&mut cell, failed("x"), &[]), Ok(Change::Nothing));

    cell.apply(start(1, snapshot("b"))).unwrap();
    let report = Box::new(JobReport { state: done_with_note(""), snapshots: None });
    let late = CommandBody::TellVolumeJob { id: volume_id(1), since: first, report };
    assert_eq!(cell.apply(late), Ok(Change::Nothing));
    assert_eq!(state(&cell), going(0));
}

#[test]
fn backups_are_tracked_per_series_and_restore_makes_volume_ready() {
    let mut cell = cell(1);
    let mut start_times = Vec::new();
    for name in ["nightly-20261217T084123Z", "nightly-20261218T084123Z", "mine"] {
        let (store, name) = ("vault".to_owned(), name.to_owned());
        cell.apply(start(1, VolumeWork::BackUp { store, name, keep: 2 })).unwrap();
        start_times.push(volume(&cell).job.as_ref().unwrap().since);
        apply_report(&mut cell, done_with_note(""), &[]).unwrap();
    }
    let backups: Vec<(&str, Timestamp)> =
        volume(&cell).backups.iter().map(|(series, at)| (series.as_str(), *at)).collect();
    assert_eq!(backups, [("vault", start_times[2]), ("vault/nightly", start_times[1])]);
    assert_eq!(charged(&cell), [TEN_GIB; 3], "backups are not charged to the datastore");

    cell.apply(start(1, restore())).unwrap();
    apply_report(&mut cell, failed("no"), &[]).unwrap();
    assert_eq!(volume(&cell).state, VolumeState::Planned);
    cell.apply(start(1, restore())).unwrap();
    apply_report(&mut cell, done_with_note(""), &[]).unwrap();
    assert_eq!(volume(&cell).state, VolumeState::Ready);
}

#[test]
fn volume_move_updates_disk_demand_of_its_containers() {
    let mut cell = cell(2);
    let count = 5;
    cell.apply(rule(1, "", RuleKind::AtMost { scope: Scope::Datastore, count })).unwrap();
    cell.create_spec(1, 100, mounting(&[(1, true)]));
    let epoch = cell.run(1, 1);
    let on = |cell: &Cell, n: u8| cell.fleet.datastore(store_id(n)).unwrap().charged;
    cell.apply(start(1, move_to(101))).unwrap();
    assert_eq!((on(&cell, 100), on(&cell, 101)), (Bytes::gib(20), TEN_GIB));
    let before = cell.index;
    apply_report(&mut cell, done_with_note("moved"), &[]).unwrap();
    let work = volume(&cell).work().cloned();
    let clear = VolumeWork::Clear { datastore: store_id(100), end: done_with_note("moved") };
    assert_eq!((volume(&cell).datastore(), work), (Some(store_id(101)), Some(clear)));
    assert_eq!(
        (on(&cell, 100), on(&cell, 101)),
        (Bytes::gib(20), TEN_GIB),
        "both datastores still hold the volume's files"
    );
    let vm = cell.fleet.container(vm_id(1)).unwrap();
    assert_eq!(vm.spec.demand.disks[0].datastore, Some(store_id(101)));
    assert_eq!(
        cell.fleet.hosts_changed_since(before).count(),
        1,
        "the VM's host gets a new assignment"
    );
    let events = cell.fleet.all_docker_events_after(before).unwrap().count();
    assert_eq!(events, 0, "moving a volume causes no Docker event");

    // The job that deletes the moved volume's old files survives encoding and decoding the fleet.
    let mut cell = Cell { fleet: Fleet::decode(&cell.fleet.encode()).unwrap(), ..cell };
    apply_report(&mut cell, done_with_note(""), &[]).unwrap();
    let job = volume(&cell).job.clone().unwrap();
    assert_eq!((job.work, job.state), (move_to(101), done_with_note("moved")));
    assert_eq!((on(&cell, 100), on(&cell, 101)), (TEN_GIB, TEN_GIB));
    cell.exited(1, 1, epoch, 0);
    let epoch = epoch.next();
    cell.apply(CommandBody::StartContainer { id: vm_id(1) }).unwrap();
    let elsewhere = Decision::Host { host: host_id(2), epoch };
    let refused = cell.place(1, elsewhere);
    assert!(matches!(refused, Err(Rejection::HostRefuses { .. })), "{refused:?}");
    cell.place(1, Decision::Host { host: host_id(1), epoch }).unwrap();
}

#[test]
fn move_result_reports_leftover_files() {
    let mut cell = cell(1);
    cell.apply(start(1, move_to(101))).unwrap();
    apply_report(&mut cell, failed("the disk is full"), &[]).unwrap();
    assert_eq!(volume(&cell).datastore(), Some(store_id(100)));
    apply_report(&mut cell, failed("no answer"), &[]).unwrap();
    assert_eq!(state(&cell), failed("the disk is full; no answer"));

    cell.apply(start(1, move_to(101))).unwrap();
    apply_report(&mut cell, done_with_note(""), &[]).unwrap();
    // Only an operator may cancel the deletion of a moved volume's old files. A cancellation by the
    // tenant is ignored, because it may have been meant for the move itself.
    assert_eq!(apply_report(&mut cell, JobState::Cancelled, &[]), Ok(Change::Nothing));
    let cancel = report(&cell, JobState::Cancelled, &[]);
    cell.apply_as_system(cancel).unwrap();
    assert_eq!(state(&cell), done_with_note("its old files stay on store-100"));
    assert_eq!(cell.fleet.datastore(store_id(100)).unwrap().charged, Bytes::ZERO);
}

#[test]
fn busy_error_names_removed_volume_by_id() {
    let mut cell = cell(1);
    cell.apply(start(1, move_to(101))).unwrap();
    apply_report(&mut cell, done_with_note(""), &[]).unwrap();
    let remove = |keep| CommandBody::RemoveVolume { id: volume_id(1), keep };
    cell.apply(remove(false)).unwrap();
    let (volume, work) = (volume_id(1).to_string(), "clean-up".to_owned());
    assert_eq!(cell.apply(remove(true)), Err(Rejection::VolumeBusy { volume, work }));
}

#[test]
fn removed_volume_record_remains_until_job_ends() {
    let mut cell = cell(1);
    cell.apply(start(1, restore())).unwrap();
    let remove = |keep| CommandBody::RemoveVolume { id: volume_id(1), keep };
    cell.apply(remove(false)).unwrap();
    assert_eq!((volume(&cell).state, state(&cell)), (VolumeState::Removing, JobState::Cancelled));
    let gone = || CommandBody::VolumeGone { id: volume_id(1) };
    assert_eq!(cell.apply(gone()), Ok(Change::Nothing));
    apply_report(&mut cell, failed("it was cancelled"), &[]).unwrap();
    // No container ever used the volume, but its record stays until `VolumeGone`, because the
    // cancelled job may have left files to delete.
    cell.apply(gone()).unwrap();
    assert_eq!(cell.fleet.volumes().count(), 0);

    // If no host reaches the datastore, the cancelled move job never ends and blocks the volume's
    // removal. A second removal with `keep` drops the volume's record anyway.
    cell.create_volume(new_volume(1, 100)).unwrap();
    cell.apply(start(1, move_to(101))).unwrap();
    cell.apply(remove(false)).unwrap();
    cell.apply(remove(true)).unwrap();
    assert_eq!((cell.fleet.volumes().count(), charged(&cell)), (0, [Bytes::ZERO; 3]));
}

#[test]
fn volume_job_does_not_change_node_assignment() {
    let mut cell = cell(1);
    cell.create_spec(1, 100, mounting(&[(1, true)]));
    cell.run(1, 1);
    let before = assignment_for(&cell.fleet, host_id(1)).vms;
    cell.apply(start(1, snapshot("a"))).unwrap();
    apply_report(&mut cell, done_with_note(""), &["a"]).unwrap();
    assert_eq!(assignment_for(&cell.fleet, host_id(1)).vms, before);
}

#[test]
fn cell_restore_fails_pending_jobs_that_overwrite_data() {
    let mut cell = cell(1);
    cell.create_volume(new_volume(2, 100)).unwrap();
    cell.apply(start(1, restore())).unwrap();
    cell.apply(start(2, snapshot("a"))).unwrap();
    cell.fleet.start_new_incarnation(cell.index + 1, Incarnation(9));
    cell.fleet.check_invariants().unwrap();
    assert_eq!(state(&cell), failed("the cell was restored"));
    let with_jobs: Vec<_> = cell.fleet.busy_volumes().map(|volume| volume.id).collect();
    assert_eq!(with_jobs, [volume_id(2)]);
    cell.index += 1;
    let refused = cell.apply(start(1, snapshot("a")));
    assert!(matches!(refused, Err(Rejection::RollCall { .. })), "{refused:?}");
}

#[test]
fn datastore_alarm_reports_overallocation_or_low_free_space() {
    let mut cell = cell(1);
    let alarm = |cell: &Cell| {
        let datastore = cell.fleet.datastore(store_id(100)).unwrap();
        cell.fleet.datastore_alarm(datastore, &cell.fleet.datastore_problems())
    };
    let report_space = |cell: &mut Cell, capacity: u64, free: u64| {
        let mut facts = storing(1, &[100, 101]);
        let datastore = facts.datastores.get_mut(&store_id(100)).unwrap();
        (datastore.capacity, datastore.free) = (Bytes::gib(capacity), Bytes::gib(free));
        cell.host(1, facts);
    };
    assert_eq!(alarm(&cell), None);
    report_space(&mut cell, 5, 4);
    assert_eq!(alarm(&cell).unwrap(), "10 GiB is allocated, above the limit of 5 GiB");
    report_space(&mut cell, 100, 7);
    assert_eq!(alarm(&cell).unwrap(), "7 % of its space is free");
    // A datastore in maintenance raises no alarm.
    report_space(&mut cell, 100, 90);
    let maintenance = true;
    let set_maintenance =
        CommandBody::SetDatastoreMaintenance { datastore: store_id(100), maintenance };
    cell.apply_as_system(set_maintenance).unwrap();
    assert_eq!(alarm(&cell), None);
}

#[test]
fn volume_is_listed_as_missing_from_a_failed_use_until_a_successful_use() {
    use berth_model::{Exit, Fact, FeatureLevel, missing_disk};
    let mut cell = cell(1);
    cell.raise_level(FeatureLevel::SAFEGUARDS);
    let missing = |cell: &Cell| cell.fleet.volumes_without_disk().count();
    cell.create_spec(1, 100, mounting(&[(1, true)]));
    let exit = Exit { error: missing_disk::of_volume(&volume(&cell).name), ..exit(128) };
    let failure = Fact::VmStartFailed {
        container: vm_id(1),
        epoch: cell.start(1, 1),
        exit,
        finished_at: Timestamp(cell.time),
    };
    cell.observe(1, failure.clone());
    assert_eq!(missing(&cell), 1);
    cell.run(1, 1);
    cell.observe(1, failure);
    assert_eq!(missing(&cell), 0, "a late report changes nothing");
    for (end, count) in
        [(failed(missing_disk::IN_JOB), 1), (failed("timeout"), 1), (done_with_note(""), 0)]
    {
        cell.apply(start(1, snapshot("a"))).unwrap();
        apply_report(&mut cell, end, &[]).unwrap();
        assert_eq!(missing(&cell), count);
    }
}

#[test]
fn deleted_and_expired_backups_do_not_count_as_the_newest() {
    let mut cell = cell(1);
    cell.raise_level(berth_model::FeatureLevel::NEWEST);
    let (names, store) =
        (["mine", "nightly-20261217T084123Z", "nightly-20261218T084123Z"], || "vault".to_owned());
    let own = volume(&cell).name.clone();
    let mut run = |work| {
        cell.apply(start(1, work)).unwrap();
        apply_report(&mut cell, done_with_note(""), &[]).unwrap();
        cell.fleet.newest_backup(volume(&cell))
    };
    let taken = names
        .map(|name| run(VolumeWork::BackUp { store: store(), name: name.to_owned(), keep: 1 }));
    assert!(None < taken[0] && taken[0] < taken[2]);
    let left = [names[2], names[0]].map(|name| {
        run(VolumeWork::DropBackup { store: store(), backup: format!("{own}/{name}") })
    });
    assert_eq!(left, [taken[0], None]);
}
