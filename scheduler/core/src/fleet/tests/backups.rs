//! Damaged backups, and deleting a backup while jobs run on other volumes of the endpoint.

use super::super::testing::*;
use berth_model::command::CommandBody;
use berth_model::{JobReport, JobState, Rejection, VolumeWork};

fn start(n: u8, work: &VolumeWork) -> CommandBody {
    CommandBody::StartVolumeJob { id: volume_id(n), work: Box::new(work.clone()) }
}

fn end(cell: &mut Cell, n: u8) {
    end_as(cell, n, JobState::Done { note: String::new() });
}

fn end_as(cell: &mut Cell, n: u8, state: JobState) {
    let id = volume_id(n);
    let since = cell.fleet.volume(id).unwrap().job.as_ref().unwrap().since;
    let report = Box::new(JobReport { state, snapshots: None });
    cell.apply(CommandBody::TellVolumeJob { id, since, report }).unwrap();
}

#[test]
fn backup_deletion_conflicts_with_jobs_on_backups_of_same_volume() {
    let mut cell = Cell::with_volumes(1);
    for n in 1..=2 {
        cell.create_volume(new_volume(n, 100)).unwrap();
    }
    let drop = |store: &str, backup: &str| {
        let (store, backup) = (store.to_owned(), backup.to_owned());
        VolumeWork::DropBackup { store, backup }
    };
    let busy = |volume: &str, work: &VolumeWork| {
        let (volume, work) = (volume.to_owned(), work.name().to_owned());
        Err(Rejection::VolumeBusy { volume, work })
    };
    let (store, name, backup) = ("vault".to_owned(), "b".to_owned(), "data-1/b".to_owned());
    let dropped = drop("vault", "data-1/a");
    for work in [
        VolumeWork::BackUp { store: store.clone(), name, keep: 0 },
        VolumeWork::Restore { store: store.clone(), backup: backup.clone() },
        VolumeWork::Verify { store, backup },
    ] {
        cell.apply(start(1, &work)).unwrap();
        assert_eq!(cell.apply(start(2, &dropped)), busy("data-1", &work));
        for elsewhere in [drop("other", "data-1/a"), drop("vault", "data-2/a")] {
            cell.apply(start(2, &elsewhere)).unwrap();
            end(&mut cell, 2);
        }
        end(&mut cell, 1);

        cell.apply(start(2, &dropped)).unwrap();
        assert_eq!(cell.apply(start(1, &work)), busy("data-2", &dropped));
        end(&mut cell, 2);
    }
    let refused = cell.apply(start(1, &drop("vault", "../a")));
    assert!(matches!(refused, Err(Rejection::Invalid { .. })), "{refused:?}");
}

#[test]
fn damaged_backup_is_remembered_until_a_new_backup_succeeds() {
    let mut cell = Cell::with_volumes(1);
    cell.raise_level(berth_model::FeatureLevel::SAFEGUARDS);
    cell.create_volume(new_volume(1, 100)).unwrap();
    let (store, name, record) =
        ("vault".to_owned(), "b".to_owned(), berth_model::Record::Volume(volume_id(1)));
    let why = "backup data-1/a is damaged (chunk 1)";
    cell.apply(start(
        1,
        &VolumeWork::Verify { store: store.clone(), backup: "data-1/a".to_owned() },
    ))
    .unwrap();
    end_as(&mut cell, 1, JobState::Failed { why: why.to_owned() });
    for (work, expected) in [
        (VolumeWork::Snapshot { name: name.clone(), keep: 0 }, Some(why)),
        (VolumeWork::BackUp { store, name, keep: 0 }, None),
    ] {
        cell.apply(start(1, &work)).unwrap();
        end(&mut cell, 1);
        assert_eq!(cell.fleet.extension(&record).damaged_backup(), expected);
    }
}
