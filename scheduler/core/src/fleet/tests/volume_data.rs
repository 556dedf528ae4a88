//! Tests of restores into missing volumes, and of directories that get another path.

use super::super::testing::*;
use super::file_disks::{self, binding, disk};
use berth_model::command::{CommandBody, NewVolume};
use berth_model::volume_data::{DataCommand, RestoreSource, RestoreTarget, VolumeRestore};
use berth_model::{Bytes, FeatureLevel, JobReport, JobState, Rejection, Volume, VolumeSchedule};

pub(super) fn restore(targets: impl IntoIterator<Item = RestoreTarget>) -> CommandBody {
    let source = RestoreSource {
        endpoint: ENDPOINT,
        skips_damaged: false,
        directories: Vec::new(),
        uses: Vec::new(),
        labels: labels("app=db"),
    };
    let one = |target| VolumeRestore {
        target,
        store: "vault".to_owned(),
        backup: "a/b".to_owned(),
        size: Bytes::gib(10),
        source: source.clone(),
    };
    DataCommand::Restore(targets.into_iter().map(one).collect()).into()
}

fn cell() -> Cell {
    let mut cell = file_disks::cell();
    cell.raise_level(FeatureLevel::NEWEST);
    cell
}

fn new(n: u8) -> RestoreTarget {
    RestoreTarget::New(Box::new(new_volume(n, 100)))
}

fn volume(cell: &Cell) -> &Volume {
    cell.fleet.volume(volume_id(1)).unwrap()
}

fn end_job(cell: &mut Cell, state: JobState) {
    let (since, report) =
        (volume(cell).job.as_ref().unwrap().since, Box::new(JobReport { state, snapshots: None }));
    cell.apply(CommandBody::TellVolumeJob { id: volume_id(1), since, report }).unwrap();
}

fn move_path(from: &str, to: &str) -> CommandBody {
    DataCommand::MovePath { from: from.to_owned(), to: to.to_owned() }.into()
}

#[test]
fn no_container_starts_on_a_new_volume_until_its_restore_succeeds() {
    let mut cell = cell();
    cell.apply(restore([new(1)])).unwrap();
    end_job(&mut cell, JobState::Failed { why: "damaged".to_owned() });
    cell.create_spec(1, 100, mounting(&[(1, true)]));
    let refused = cell.apply(CommandBody::StartContainer { id: vm_id(1) }).unwrap_err();
    assert!(refused.to_string().contains("its restore did not complete"), "{refused}");

    cell.apply(restore([RestoreTarget::Existing(volume_id(1))])).unwrap();
    end_job(&mut cell, JobState::Done { note: String::new() });
    cell.run(1, 1);
    assert_eq!(volume(&cell).meta.labels, labels("app=db"));
}

#[test]
fn no_container_starts_on_a_half_restored_project_until_that_is_repaired_or_accepted() {
    let (done, failed) =
        (JobState::Done { note: String::new() }, JobState::Failed { why: "damaged".to_owned() });
    for (fails_first, is_accepted) in [(true, true), (true, false), (false, true), (false, false)] {
        let mut cell = cell();
        cell.apply(restore([new(1), new(2)])).unwrap();
        let end = |cell: &mut Cell, n, state: &JobState| {
            let since = cell.fleet.volume(volume_id(n)).unwrap().job.as_ref().unwrap().since;
            let report = Box::new(JobReport { state: state.clone(), snapshots: None });
            cell.apply(CommandBody::TellVolumeJob { id: volume_id(n), since, report }).unwrap();
        };
        let mut restore_both = |ends: [(u8, &JobState); 2], is_first: bool| {
            if !is_first {
                cell.apply(restore([1, 2].map(|n| RestoreTarget::Existing(volume_id(n))))).unwrap();
            }
            ends.into_iter().for_each(|(n, state)| end(&mut cell, n, state));
            cell.fleet.restore_problem(volume(&cell)).is_some()
        };
        assert!(!restore_both([(2, &done), (1, &done)], true));
        assert!(!restore_both([(1, &failed), (2, &failed)], false));
        let mut ends = [(2, &done), (1, &failed)];
        ends.rotate_left(fails_first.into());
        assert!(restore_both(ends, false));

        cell.create_spec(1, 100, mounting(&[(1, true)]));
        let refused = cell.apply(CommandBody::StartContainer { id: vm_id(1) }).unwrap_err();
        assert!(refused.to_string().contains("different times"), "{refused}");
        if is_accepted {
            cell.apply(DataCommand::GiveUpRestore(volume_id(1)).into()).unwrap();
        } else {
            cell.apply(restore([RestoreTarget::Existing(volume_id(1))])).unwrap();
            end(&mut cell, 1, &done);
        }
        cell.run(1, 1);
    }
}

#[test]
fn restore_with_one_mounted_volume_changes_none() {
    let mut cell = cell();
    cell.create_volume(new_volume(1, 100)).unwrap();
    cell.create_spec(1, 100, mounting(&[(1, true)]));
    cell.run(1, 1);
    assert!(cell.apply(restore([new(2), RestoreTarget::Existing(volume_id(1))])).is_err());
    assert_eq!((cell.fleet.volume(volume_id(2)), &volume(&cell).job), (None, &None));
}

#[test]
fn backup_that_deletes_older_ones_never_runs_beside_a_restore_from_them() {
    let mut cell = cell();
    cell.create_volume(NewVolume { name: "a".to_owned(), ..new_volume(1, 100) }).unwrap();
    let back_up = |keep| {
        let (store, name) = ("vault".to_owned(), "n".to_owned());
        let work = Box::new(berth_model::VolumeWork::BackUp { store, name, keep });
        CommandBody::StartVolumeJob { id: volume_id(1), work }
    };
    cell.apply(back_up(1)).unwrap();
    assert!(matches!(cell.apply(restore([new(2)])), Err(Rejection::VolumeBusy { .. })));
    end_job(&mut cell, JobState::Done { note: String::new() });
    cell.apply(restore([new(2)])).unwrap();
    assert!(matches!(cell.apply(back_up(1)), Err(Rejection::VolumeBusy { .. })));
    cell.apply(back_up(0)).unwrap();
}

#[test]
fn volume_leaves_its_datastore_only_once_no_connected_host_reaches_it() {
    let mut cell = cell();
    cell.create_volume(new_volume(1, 101)).unwrap();
    let relocate = || restore([RestoreTarget::Relocated(volume_id(1), store_id(100))]);
    assert!(cell.apply(relocate()).unwrap_err().to_string().contains("is not lost"));
    cell.silence(1);
    cell.apply(relocate()).unwrap();
    assert_eq!(volume(&cell).datastore(), Some(store_id(100)));
    assert!(cell.fleet.awaits_restore(volume(&cell)));
}

#[test]
fn moved_directory_takes_its_disk_its_alias_and_its_schedule_along() {
    let mut cell = cell();
    cell.create_volume(disk(1, 100, "/p/data")).unwrap();
    cell.create_volume(NewVolume { options: labels("device=/p/data"), ..new_volume(2, 100) })
        .unwrap();
    let schedule = VolumeSchedule {
        selector: selector("berth.data=/p/data"),
        every_minutes: 5,
        keep: 1,
        store: None,
    };
    let set = CommandBody::SetVolumeSchedule {
        endpoint: ENDPOINT,
        name: "a".to_owned(),
        schedule: Some(Box::new(schedule)),
    };
    cell.apply_as_system(set).unwrap();

    cell.apply(move_path("/p", "/q")).unwrap();
    cell.apply(move_path("/q", "/r")).unwrap();

    assert_eq!(volume(&cell).file_disk_directory(), Some("/r/data"));
    assert_eq!(volume(&cell).former_directories(), ["/p/data", "/q/data"]);
    assert_eq!(cell.fleet.volume(volume_id(2)).unwrap().options["device"], "/r/data");
    assert!(
        cell.fleet
            .volume_schedule(ENDPOINT, "a")
            .unwrap()
            .selector
            .matches(&labels("berth.data=/r/data"))
    );
}

#[test]
fn directory_does_not_move_under_a_container_or_onto_another_disk() {
    let mut cell = cell();
    cell.create_volume(disk(1, 100, "/p/data")).unwrap();
    cell.create_volume(disk(2, 100, "/q/data")).unwrap();
    assert!(cell.apply(move_path("/p", "/q")).is_err());
    cell.create_spec(1, 100, binding("/p/data:/data"));
    assert!(matches!(cell.apply(move_path("/p", "/r")), Err(Rejection::InUse { .. })));
}
