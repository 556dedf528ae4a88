//! Views of volumes and volume stores.

use super::names::{datastore_name, meta};
use super::rule::terms;
use crate::nfs;
use berth_docker_notation::time;
use berth_model::view::{
    JobStateView, VolumeJobView, VolumeScheduleView, VolumeSnapshotView, VolumeStoreView,
    VolumeView,
};
use berth_model::volume::StorePlace;
use berth_model::{
    EndpointId, JobState, Volume, VolumeJob, VolumePlace, VolumeSchedule, VolumeSnapshot,
    VolumeStore, VolumeWork,
};
use berth_scheduler::Fleet;

pub fn volume(fleet: &Fleet, volume: &Volume) -> VolumeView {
    let datastore = volume.datastore();
    let users = || fleet.volume_users(volume.id);
    // An NFS directory is shared, so no container VM has it exclusively.
    let holder =
        fleet.direct_users(volume.id).find(|vm| datastore.is_some() && vm.state.holds_volumes());
    VolumeView {
        id: volume.id.to_string(),
        name: volume.name.clone(),
        meta: meta(fleet, &volume.meta),
        store: volume.store.clone(),
        place: place(fleet, volume),
        datastore: datastore.map(|id| datastore_name(fleet, id)),
        size_bytes: volume.size.0,
        state: volume.state.name().to_owned(),
        holder: holder.map(|vm| vm.name.clone()),
        users: users().map(|vm| vm.name.clone()).collect(),
        snapshots: volume.snapshots.iter().map(snapshot).collect(),
        backups: volume.backups.iter().map(|(of, at)| (of.clone(), time::show(*at))).collect(),
        job: volume.job.as_ref().map(job),
        shared: volume.is_shared(),
    }
}

fn snapshot(snapshot: &VolumeSnapshot) -> VolumeSnapshotView {
    VolumeSnapshotView { name: snapshot.name.clone(), taken_at: time::show(snapshot.taken_at) }
}

fn job(job: &VolumeJob) -> VolumeJobView {
    let (state, percent) = match &job.state {
        JobState::Going { permille } => (JobStateView::Going, permille / 10),
        JobState::Cancelled => (JobStateView::Cancelled, 0),
        JobState::Done { .. } => (JobStateView::Done, 100),
        JobState::Failed { .. } => (JobStateView::Failed, 0),
    };
    let (note, error) = match job.state.clone() {
        JobState::Done { note } => (Some(note).filter(|note| !note.is_empty()), None),
        JobState::Failed { why } => (None, Some(why)),
        JobState::Going { .. } | JobState::Cancelled => (None, None),
    };
    VolumeJobView {
        kind: kind(&job.work).to_owned(),
        since: time::show(job.since),
        percent: u8::try_from(percent).unwrap_or(100),
        state,
        note,
        error,
    }
}

/// Returns the job kind as it is spelled in API requests.
const fn kind(work: &VolumeWork) -> &'static str {
    match work {
        VolumeWork::Snapshot { .. } => "snapshot",
        VolumeWork::DropSnapshot { .. } => "drop-snapshot",
        VolumeWork::BackUp { .. } => "back-up",
        VolumeWork::Revert { .. } => "revert",
        VolumeWork::Restore { .. } | VolumeWork::BringBack { .. } => "restore",
        VolumeWork::Verify { .. } => "verify",
        VolumeWork::Move { .. } => "move",
        VolumeWork::Clear { .. } => "clear",
        VolumeWork::DropBackup { .. } => "drop-backup",
    }
}

pub fn volume_schedule(name: &str, schedule: &VolumeSchedule) -> VolumeScheduleView {
    VolumeScheduleView {
        name: name.to_owned(),
        select: terms(&schedule.selector),
        every_minutes: schedule.every_minutes,
        keep: schedule.keep,
        store: schedule.store.clone(),
    }
}

fn place(fleet: &Fleet, volume: &Volume) -> String {
    match &volume.place {
        VolumePlace::Disk { datastore, folder } => {
            format!("{}:volumes/{folder}/{}", datastore_name(fleet, *datastore), volume.id)
        }
        VolumePlace::Nfs { export, directory } => {
            format!("{}:{}/{directory}", export.server, export.path.trim_end_matches('/'))
        }
    }
}

pub fn volume_store(
    fleet: &Fleet,
    endpoint: EndpointId,
    label: &str,
    store: &VolumeStore,
) -> VolumeStoreView {
    let (datastore, class, export, folder) = match &store.place {
        StorePlace::Datastore { datastore, folder } => {
            (Some(datastore_name(fleet, *datastore)), None, None, Some(folder))
        }
        StorePlace::Class { class, folder } => (None, Some(class.clone()), None, Some(folder)),
        StorePlace::Nfs(export) => (None, None, Some(nfs::to_url(export)), None),
    };
    VolumeStoreView {
        label: label.to_owned(),
        datastore,
        class,
        nfs: export,
        folder: folder.cloned(),
        capacity_bytes: store.capacity.0,
        quota_bytes: store.quota.map(|quota| quota.0),
        used_bytes: fleet.volume_store_usage(endpoint, label).0,
    }
}
