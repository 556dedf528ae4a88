//! Tests of which scheduled jobs are due or overdue.

use super::super::testing::*;
use super::*;
use berth_model::placement::rule::{Selector, Term};
use berth_model::{JobReport, VolumeSnapshot};

const HOUR: u64 = 60 * MINUTE_MS;

fn hourly(cell: &mut Cell, name: &str, app: &str, store: Option<&str>) {
    let term = Term::In("app".to_owned(), [app.to_owned()].into());
    let schedule = VolumeSchedule {
        selector: Selector { terms: vec![term] },
        every_minutes: 60,
        keep: 2,
        store: store.map(str::to_owned),
    };
    let (endpoint, name) = (ENDPOINT, name.to_owned());
    let schedule = Some(Box::new(schedule));
    cell.apply(CommandBody::SetVolumeSchedule { endpoint, name, schedule });
}

/// Returns a cell with two volumes: volume 1 has a disk, and volume 2 has no disk yet.
fn cell() -> Cell {
    let mut cell = Cell::new(1);
    cell.create_volume(2);
    cell.wait_with_volume(1, true);
    cell.run(1, 1);
    cell
}

/// Returns the volume and schedule name of each job that is due `later` milliseconds after the
/// cell's time.
fn check(cell: &Cell, later: u64) -> Vec<(VolumeId, String)> {
    check_after(cell, &LastAttempts::new(), later)
}

/// Like `check`, but with earlier start attempts recorded in `attempts`.
fn check_after(cell: &Cell, attempts: &LastAttempts, later: u64) -> Vec<(VolumeId, String)> {
    let due = due(&cell.fleet, attempts, Timestamp(cell.time + later)).into_iter();
    due.map(|((id, schedule), work)| {
        let (VolumeWork::Snapshot { name, keep: 2 } | VolumeWork::BackUp { name, keep: 2, .. }) =
            work
        else {
            panic!("volume {id} has two jobs due")
        };
        assert_eq!(series(&name), Some(schedule.as_str()));
        (id, schedule)
    })
    .collect()
}

#[test]
fn snapshot_name_contains_schedule_name_and_timestamp() {
    let name = name_at("nightly", Timestamp(1_797_496_883_999));
    assert_eq!(name, "nightly-20261217T084123Z");
    assert_eq!(series(&name), Some("nightly"));
}

#[test]
fn restore_makes_an_extra_backup_due_outside_the_series_of_the_schedule() {
    let mut cell = Cell::new(1);
    hourly(&mut cell, "hourly", "db", Some("vault"));
    let restore = VolumeWork::Restore { store: "vault".to_owned(), backup: "a/b".to_owned() };
    for expected in [("hourly", 2), ("hourly.restored", 1), ("hourly.restored", 1)] {
        cell.start_job(restore.clone());
        cell.done();
        let (_, work) = due(&cell.fleet, &LastAttempts::new(), Timestamp(cell.time)).remove(0);
        let VolumeWork::BackUp { name, keep, .. } = &work else { panic!("{work:?}") };
        assert_eq!((series(name).unwrap(), *keep), expected);
        cell.start_job(work);
        cell.done();
        assert_eq!(check(&cell, 0), []);
    }
}

#[test]
fn scheduled_job_is_due_again_after_interval_unless_volume_is_busy() {
    let mut cell = cell();
    hourly(&mut cell, "hourly", "db", None);
    hourly(&mut cell, "others", "web", None);
    let first = vec![(volume_id(1), "hourly".to_owned())];
    assert_eq!(check(&cell, 0), first);
    let ((id, _), work) = due(&cell.fleet, &LastAttempts::new(), Timestamp(cell.time)).remove(0);
    let VolumeWork::Snapshot { name, .. } = work.clone() else { panic!("a snapshot") };
    cell.apply(CommandBody::StartVolumeJob { id, work: Box::new(work) });
    assert!(check(&cell, HOUR).is_empty(), "the previous job is still running");

    let since = cell.volume().job.as_ref().unwrap().since;
    let snapshots = Some(vec![VolumeSnapshot { name, taken_at: since }]);
    let report = Box::new(JobReport { state: JobState::Done { note: String::new() }, snapshots });
    cell.apply(CommandBody::TellVolumeJob { id, since, report });
    // The time in a snapshot's name has whole seconds.
    assert!(check(&cell, HOUR - 1010).is_empty());
    assert_eq!(check(&cell, HOUR), first);
    let late = |later| overdue(&cell.fleet, Timestamp(cell.time + later));
    assert_eq!((late(2 * HOUR - 1010), late(2 * HOUR + 10)), (0, 1));
}

#[test]
fn schedule_applies_only_while_labels_match() {
    let mut cell = cell();
    hourly(&mut cell, "a", "web", None);
    assert!(check(&cell, 0).is_empty());
    for (app, expected) in [("web", 1), ("db", 0)] {
        let labels = BTreeMap::from([("app".to_owned(), app.to_owned())]);
        cell.apply(CommandBody::LabelVolume { id: volume_id(1), labels });
        assert_eq!(check(&cell, 0).len(), expected, "{app}");
    }
}

#[test]
fn failure_delays_retry_and_longest_waiting_schedule_runs_first() {
    let mut cell = cell();
    hourly(&mut cell, "a", "db", None);
    hourly(&mut cell, "b", "db", Some("vault"));
    assert_eq!(check(&cell, 0), [(volume_id(1), "a".to_owned())]);
    let name = name_at("b", Timestamp(cell.time));
    cell.start_job(VolumeWork::BackUp { store: "vault".to_owned(), name, keep: 2 });
    cell.report_job(JobState::Failed { why: "the store is full".to_owned() });
    assert!(check(&cell, 0).is_empty());
    assert_eq!(check(&cell, AFTER_FAILURE_MS).len(), 1);

    let name = name_at("b", Timestamp(cell.time));
    cell.start_job(VolumeWork::BackUp { store: "vault".to_owned(), name, keep: 2 });
    cell.done();
    // Schedule `a` has not taken any snapshot yet.
    assert_eq!(check(&cell, 2 * HOUR), [(volume_id(1), "a".to_owned())]);
}

#[test]
fn unsuccessful_attempt_does_not_block_other_schedules() {
    let mut cell = cell();
    hourly(&mut cell, "a", "db", None);
    hourly(&mut cell, "b", "db", Some("vault"));
    let key = |name: &str| (volume_id(1), name.to_owned());
    let mut attempts = LastAttempts::from([(key("a"), Timestamp(cell.time))]);
    assert_eq!(check_after(&cell, &attempts, 1), [key("b")]);
    attempts.insert(key("b"), Timestamp(cell.time + 1));
    assert!(check_after(&cell, &attempts, 2).is_empty(), "both schedules are in their retry delay");
    assert_eq!(check_after(&cell, &attempts, AFTER_FAILURE_MS + 1), [key("a")]);
}

#[test]
fn job_is_not_started_without_capable_host() {
    let mut cell = Cell::new(1);
    cell.wait_with_volume(1, false);
    cell.run(1, 1);
    hourly(&mut cell, "a", "db", None);
    hourly(&mut cell, "b", "db", Some("other"));
    assert!(
        check(&cell, 0).is_empty(),
        "a reader holds the volume, and no host has the backup store"
    );
    assert_eq!(overdue(&cell.fleet, Timestamp(cell.time + 2 * HOUR)), 1);
    hourly(&mut cell, "c", "db", Some("vault"));
    assert_eq!(check(&cell, 0), [(volume_id(1), "c".to_owned())]);
}
