//! Proptest strategies for volume, volume store and datastore commands.

use super::*;
use crate::fleet::Fleet;
use berth_model::command::NewVolume;
use berth_model::volume::DEFAULT_STORE;
use berth_model::volume_data::{DataCommand, RestoreTarget};
use berth_model::{JobReport, JobState, VolumeSchedule, VolumeSnapshot, VolumeWork};

pub fn volume_commands() -> impl Strategy<Value = CommandBody> {
    let id = (0..4_u8).prop_map(volume_id);
    let size = (0..40_u64).prop_map(Bytes::gib);
    let epoch = prop::option::weighted(0.2, (0..4_u64).prop_map(Epoch));
    prop_oneof![
        6 => (0..4_u8, store(), size.clone(), any::<bool>(), epoch).prop_map(
            |(n, store, size, anonymous, epoch)| {
                let new = NewVolume { size, anonymous, epoch, ..new_volume(n, store) };
                CommandBody::CreateVolume(Box::new(new))
            }
        ),
        3 => any::<bool>().prop_map(|exists| {
            set_store(DEFAULT_STORE, exists.then(any_datastore))
        }),
        2 => (id.clone(), any::<bool>())
            .prop_map(|(id, keep)| CommandBody::RemoveVolume { id, keep }),
        1 => id.clone().prop_map(|id| CommandBody::VolumeGone { id }),
        1 => (id.clone(), labels())
            .prop_map(|(id, labels)| CommandBody::LabelVolume { id, labels }),
        2 => (id, size).prop_map(|(id, size)| CommandBody::ResizeVolume { id, size }),
        1 => store().prop_map(|n| CommandBody::ForgetDatastore { datastore: store_id(n) }),
        1 => (store(), any::<bool>()).prop_map(|(n, maintenance)| {
            CommandBody::SetDatastoreMaintenance { datastore: store_id(n), maintenance }
        }),
        8 => job_commands(),
        1 => (0..3_u32, 0..2_u16).prop_map(|(every, keep)| {
            let selector = crate::fleet::testing::selector("app=db");
            let schedule = VolumeSchedule { selector, every_minutes: every * 5, keep, store: None };
            let (endpoint, name) = (ENDPOINT, "a".to_owned());
            let schedule = Some(Box::new(schedule)).filter(|_| every < 2);
            CommandBody::SetVolumeSchedule { endpoint, name, schedule }
        }),
    ]
}

/// Generates volume job commands. [`with_current_job`] later points each report at the volume's
/// current job.
fn job_commands() -> impl Strategy<Value = CommandBody> {
    let id = (0..4_u8).prop_map(volume_id);
    let name = || "a|b";
    let backup = || ("a".to_owned(), "a/b".to_owned());
    let work = prop_oneof![
        3 => name().prop_map(|name| VolumeWork::Snapshot { name, keep: 0 }),
        1 => name().prop_map(|name| VolumeWork::DropSnapshot { name }),
        1 => name().prop_map(|snapshot| VolumeWork::Revert { snapshot }),
        1 => name().prop_map(|name| VolumeWork::BackUp { store: "a".to_owned(), name, keep: 1 }),
        1 => Just(backup()).prop_map(|(store, backup)| VolumeWork::Restore { store, backup }),
        1 => Just(backup()).prop_map(|(store, backup)| VolumeWork::DropBackup { store, backup }),
        3 => store().prop_map(|to| VolumeWork::Move { to: store_id(to) }),
    ];
    let state = prop_oneof![
        (0..1100_u16).prop_map(|permille| JobState::Going { permille }),
        Just(JobState::Cancelled),
        Just(JobState::Done { note: String::new() }),
        Just(JobState::Failed { why: "x".to_owned() }),
    ];
    let target = (0..3, 0..4_u8, store()).prop_map(|(kind, n, to)| match kind {
        0 => RestoreTarget::Existing(volume_id(n)),
        1 => RestoreTarget::New(Box::new(new_volume(n, to))),
        _ => RestoreTarget::Relocated(volume_id(n), store_id(to)),
    });
    prop_oneof![
        1 => prop::collection::vec(target, 1..3).prop_map(crate::fleet::tests::volume_data::restore),
        1 => (prop::collection::btree_set(id.clone(), 1..3), work.clone())
            .prop_map(|(volumes, work)| DataCommand::StartJobs { volumes, work }.into()),
        3 => (id.clone(), work).prop_map(|(id, work)| {
            CommandBody::StartVolumeJob { id, work: Box::new(work) }
        }),
        4 => (id, state, any::<bool>()).prop_map(|(id, state, lists_snapshots)| {
            let report = Box::new(JobReport { state, snapshots: lists_snapshots.then(Vec::new) });
            CommandBody::TellVolumeJob { id, since: Timestamp(0), report }
        }),
    ]
}

/// Points a job report at the volume's current job, because a random start time would never match.
/// For a snapshot job, also fills in the snapshot list, as a real node would.
pub fn with_current_job(fleet: &Fleet, mut command: Command) -> Command {
    if let CommandBody::TellVolumeJob { id, since, report } = &mut command.body
        && let Some(volume) = fleet.volume(*id)
        && let Some(job) = &volume.job
    {
        *since = job.since;
        if let (Some(reported), Some(VolumeWork::Snapshot { name, .. })) =
            (&mut report.snapshots, volume.work())
        {
            let snapshot = VolumeSnapshot { name: name.clone(), taken_at: job.since };
            let others = volume.snapshots.iter().filter(|other| other.name != *name);
            reported.extend(others.cloned().chain([snapshot]));
        }
    }
    command
}
