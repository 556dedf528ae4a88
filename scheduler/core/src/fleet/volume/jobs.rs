//! Volume jobs: long operations on a volume, one at a time, and their follow-up steps.
//!
//! ```text
//!  StartVolumeJob ─► Going ──────────── Done, Failed ─► ended, kept for users to read
//!                      └─► Cancelled ──┘      └─ for a move ─► Clear leftover files ─► move's result
//! ```
//!
//! Guarantees: a worker may die at any point, and the job is repeated from the state stored here. A
//! volume is charged on every datastore that may hold its files.
//!
//! Does not: run jobs (the leader does), or inspect disks (nodes report their snapshots).

use crate::fleet::admit::invalid;
use crate::fleet::names::{check_name, taken};
use crate::fleet::{ApplyContext, Fleet, hash};
use berth_model::change::{Answer, Change};
use berth_model::rejection::NameKind;
use berth_model::self_check::CLOCK_TOLERANCE_MS;
use berth_model::volume::{SNAPSHOTS_MAX, series};
use berth_model::{
    ContainerId, ContainerSpec, DatastoreId, EndpointId, FeatureLevel, JobReport, JobState,
    Rejection, Timestamp, VmState, Volume, VolumeId, VolumeJob, VolumePlace, VolumeSnapshot,
    VolumeState, VolumeWork,
};
use std::sync::Arc;

/// Maximum length of a job's `note` or `why` text, in characters.
const MESSAGE_CHARS_MAX: usize = 500;
const INITIAL_JOB_STATE: JobState = JobState::Going { permille: 0 };

impl Fleet {
    /// Returns the volumes that have an active job, in ID order, including volumes that are being
    /// removed.
    pub fn busy_volumes(&self) -> impl Iterator<Item = &Volume> {
        self.indexes.busy_volumes.iter().filter_map(|id| self.volume(*id))
    }

    /// Returns the job that the removal of the volume would break off.
    pub fn owning_job<'a>(&self, volume: &'a Volume) -> Option<&'a VolumeWork> {
        let job = volume.job.as_ref().filter(|job| matches!(job.state, JobState::Going { .. }))?;
        Some(&job.work).filter(|work| !matches!(work, VolumeWork::Clear { .. }))
    }

    pub(in crate::fleet) fn start_volume_job(
        &mut self,
        at: ApplyContext,
        id: VolumeId,
        work: VolumeWork,
    ) -> Answer {
        let volume = self.touchable_volume(at, id)?;
        if volume.state == VolumeState::Removing {
            return Err(Rejection::NoSuchVolume(id));
        }
        check_idle(volume)?;
        self.check_volume_users_not_migrating(id)?;
        self.check_work(volume, &work)?;
        self.check_one_copy(&berth_model::Record::Volume(id), &volume.name)?;
        let last = volume.job.as_ref().map_or(0, |job| job.since.0);
        let since = Timestamp(at.time.0.max(last.saturating_add(1)));
        let job = VolumeJob { work, since, state: INITIAL_JOB_STATE };
        self.change_volume(at, id, |volume| volume.job = Some(job));
        Ok(Change::VolumeChanged { volume: id })
    }

    /// Records a job's progress or result. Ignores reports for a job that has ended or is not the
    /// volume's current job.
    pub(in crate::fleet) fn report_volume_job(
        &mut self,
        at: ApplyContext,
        id: VolumeId,
        since: Timestamp,
        report: JobReport,
    ) -> Answer {
        let volume = self.touchable_volume(at, id)?;
        let current = volume.job.as_ref();
        let current = current.filter(|job| job.since == since && job.state.is_in_progress());
        let (Some(job), Some(place)) = (current.cloned(), volume.datastore()) else {
            return Ok(Change::Nothing);
        };
        let snapshots = report.snapshots.map_or_else(|| volume.snapshots.clone(), valid_snapshots);
        let reported = match (&job.work, report.state) {
            // Ignore a tenant's cancellation while a volume move is deleting the leftover copy. The
            // tenant meant to cancel the move itself, and stopping the deletion would leave files
            // that no quota counts.
            (VolumeWork::Clear { .. }, JobState::Cancelled)
                if at.endpoint != EndpointId::SYSTEM =>
            {
                return Ok(Change::Nothing);
            }
            // If an operator cancels the deletion of a moved volume's leftover copy, the job ends
            // immediately, without confirmation from the host that runs it.
            (VolumeWork::Clear { datastore, end: _ }, JobState::Cancelled) => {
                let name = self.datastore(*datastore).map_or("", |found| found.name.as_str());
                JobState::Failed { why: format!("its old files stay on {name}") }
            }
            (_, reported) => reported,
        };
        let is_done = matches!(reported, JobState::Done { .. });
        let updated = next_job(job.clone(), place, reported.clone());
        if updated == job && snapshots == volume.snapshots {
            return Ok(Change::Nothing);
        }
        let restored =
            (is_done && is_overwritten(volume)).then(|| self.restore_source(volume).cloned());
        let (mut job, mut updated) = (job, updated);
        // The job has outlasted a rewind of the cell's time.
        if !updated.state.is_in_progress()
            && since.0 > at.time.0.saturating_add(CLOCK_TOLERANCE_MS)
            && self.has_safeguards()
        {
            (job.since, updated.since) = (at.time, at.time);
        }
        self.change_volume(at, id, |volume| {
            volume.snapshots = snapshots;
            if is_done {
                apply_job_effects(volume, &job);
            }
            volume.job = Some(updated);
        });
        self.note_job_state(at, id, &job.work, &reported);
        self.note_damage(at, id, &job.work, &reported);
        if is_done {
            self.note_backups(at, id, &job);
        }
        if let Some(source) = restored {
            self.finish_restore(at, id, source);
        }
        if self.volume(id).and_then(Volume::datastore) != Some(place) {
            self.update_users_after_move(at, id);
        }
        Ok(Change::VolumeChanged { volume: id })
    }

    /// Fails all revert and restore jobs after the cell is restored from a backup. Their disks may
    /// hold newer data that must not be overwritten.
    pub(in crate::fleet) fn fail_overwriting_jobs(&mut self) {
        let at = ApplyContext { index: self.index, time: self.time, endpoint: EndpointId::SYSTEM };
        let volumes = self.busy_volumes().filter(|volume| is_overwritten(volume));
        let volumes: Vec<VolumeId> = volumes.map(|volume| volume.id).collect();
        for id in volumes {
            self.change_volume(at, id, |volume| {
                if let Some(job) = &mut volume.job {
                    job.state = JobState::Failed { why: "the cell was restored".to_owned() };
                }
            });
        }
    }

    /// Cancels the jobs of a backup. Their nodes only clean up, and delete no snapshot or backup.
    pub(in crate::fleet) fn cancel_volume_jobs(&mut self, at: ApplyContext) {
        for id in self.indexes.busy_volumes.clone() {
            self.change_volume(at, id, |volume| {
                let Some(job) = &mut volume.job else { return };
                if let VolumeWork::Snapshot { keep, .. } | VolumeWork::BackUp { keep, .. } =
                    &mut job.work
                {
                    *keep = 0;
                }
                cancel(job);
            });
        }
    }

    /// After a volume has moved to another datastore, updates the disk demands of the container VMs
    /// that mount it, and notifies their nodes.
    pub(in crate::fleet) fn update_users_after_move(&mut self, at: ApplyContext, id: VolumeId) {
        let users: Vec<ContainerId> = self.direct_users(id).map(|vm| vm.id).collect();
        for user in users {
            let Some(vm) = self.container(user) else { continue };
            let before = hash::container_creation(vm);
            let mut spec = ContainerSpec::clone(&vm.spec);
            // Match the demand's disks to the volumes by position, since `add_volume_demand` added
            // them in this order. Matching by name would fail for a volume that was renamed when a
            // restored cell adopted it.
            let places = spec.mounted().into_keys().filter_map(|id| self.volume(id)?.datastore());
            for (disk, place) in spec.demand.disks.iter_mut().zip(places) {
                disk.datastore = Some(place);
            }
            self.hash.take(before);
            self.change_container(at, user, |vm| {
                vm.spec = Arc::new(spec);
                // Clear the VM's recorded placement refusal, which was based on the volume's old
                // datastore, so that placement is tried again.
                if let VmState::Pending { refused } | VmState::Waiting { refused, .. } =
                    &mut vm.state
                {
                    *refused = None;
                }
            });
            if let Some(after) = self.container(user).map(hash::container_creation) {
                self.hash.add(after);
            }
        }
        self.note_opportunity(at.index);
    }
}

impl Fleet {
    fn check_work(&self, volume: &Volume, work: &VolumeWork) -> Result<(), Rejection> {
        let Some(place) = volume.datastore() else {
            let rule = "must be a disk volume; use the NFS server for snapshots and copies of an \
                        NFS volume";
            return Err(invalid("volume", &volume.name, rule));
        };
        match work {
            VolumeWork::Snapshot { name, keep: _ } => {
                self.check_writable(volume)?;
                check_name(NameKind::Snapshot, name)?;
                if has_snapshot(volume, name) {
                    return Err(taken(NameKind::Snapshot, name));
                }
                if volume.snapshots.len() >= SNAPSHOTS_MAX {
                    let count = (volume.snapshots.len() + 1).to_string();
                    let rule =
                        format!("at most {SNAPSHOTS_MAX} are allowed; remove a snapshot first");
                    return Err(invalid("number of snapshots", &count, &rule));
                }
                let datastore = self.datastore(place).ok_or(Rejection::NoSuchDatastore(place))?;
                self.check_free_for_snapshot(datastore, volume.size)?;
                self.check_volume_quotas(volume.endpoint(), &volume.store, volume.size)
            }
            VolumeWork::DropSnapshot { name } => {
                self.check_writable(volume)?;
                check_snapshot(volume, name)
            }
            VolumeWork::BackUp { store, name, keep: _ } => {
                check_backup(store, &format!("{}/{name}", volume.name))?;
                self.check_folder(volume, work)
            }
            VolumeWork::Revert { snapshot } => {
                check_snapshot(volume, snapshot)?;
                self.check_unheld(volume)
            }
            VolumeWork::Restore { store, backup } => {
                check_backup(store, backup)?;
                self.check_folder(volume, work)?;
                self.check_unheld(volume)
            }
            VolumeWork::Verify { store, backup } | VolumeWork::DropBackup { store, backup } => {
                check_backup(store, backup)?;
                self.check_folder(volume, work)
            }
            VolumeWork::Move { to } => self.check_move(volume, *to),
            VolumeWork::BringBack { .. } => self.check_unheld(volume),
            VolumeWork::Clear { .. } => Err(invalid(
                "job",
                work.name(),
                "it cannot be requested; it runs automatically after a move",
            )),
        }
    }

    fn check_move(&self, volume: &Volume, to: DatastoreId) -> Result<(), Rejection> {
        self.check_writable(volume)?;
        let datastore = self.datastore(to).ok_or(Rejection::NoSuchDatastore(to))?;
        if volume.datastore() == Some(to) {
            let rule = "the volume is already on it";
            return Err(invalid("datastore", &datastore.name, rule));
        }
        self.check_takes_disks(to, volume.charge())?;
        self.check_free(datastore, volume.charge())?;
        let moves_snapshots = self.feature_level >= FeatureLevel::HOST_GROUPS;
        match self.volume_holders(volume.id).next() {
            Some((holder, _)) if !volume.snapshots.is_empty() && !moves_snapshots => {
                let names: Vec<&str> =
                    volume.snapshots.iter().map(|snapshot| snapshot.name.as_str()).collect();
                let (holder, names) = (&holder.name, names.join(", "));
                Err(in_use(
                    volume,
                    format!(
                        "container VM {holder}; its snapshots {names} can be moved only while the \
                         volume is not attached"
                    ),
                ))
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Rejects a job that conflicts with a job on any volume over the same backup folder. The backups
    /// of a volume share chunks, so deleting a backup needs exclusive access to that folder.
    fn check_folder(&self, volume: &Volume, work: &VolumeWork) -> Result<(), Rejection> {
        let deletes = |work: &VolumeWork| {
            matches!(work, VolumeWork::DropBackup { .. })
                || self.has_safeguards() && matches!(work, VolumeWork::BackUp { keep: 1.., .. })
        };
        let owner = |it: &Volume| self.restore_source(it).map_or(it.endpoint(), |it| it.endpoint);
        for other in self.busy_volumes().filter(|other| owner(other) == volume.endpoint()) {
            if let Some(other_work) = other.work()
                && (deletes(work) || deletes(other_work))
                && folder(other, other_work) == folder(volume, work)
            {
                return Err(busy(other, other_work));
            }
        }
        Ok(())
    }

    /// Rejects changes to a volume's disk while a container VM has it attached read-only. A VM that
    /// writes the disk is always the only VM attached, so checking the first attached VM is enough.
    fn check_writable(&self, volume: &Volume) -> Result<(), Rejection> {
        match self.volume_holders(volume.id).next() {
            Some((reader, false)) => {
                let by = format!("container VM {}, which mounts it read-only", reader.name);
                Err(in_use(volume, by))
            }
            Some((_, true)) | None => Ok(()),
        }
    }

    pub(in crate::fleet) fn check_unheld(&self, volume: &Volume) -> Result<(), Rejection> {
        match self.volume_holders(volume.id).next() {
            None => Ok(()),
            Some((holder, _)) => {
                let (volume, holder) = (volume.name.clone(), holder.name.clone());
                Err(Rejection::VolumeHeld { volume, holder })
            }
        }
    }
}

/// Returns an error if the volume has an active job.
pub(in crate::fleet) fn check_idle(volume: &Volume) -> Result<(), Rejection> {
    volume.work().map_or(Ok(()), |work| Err(busy(volume, work)))
}

/// Returns an error if a revert or restore job is overwriting the volume's disk.
pub(in crate::fleet) fn check_not_being_overwritten(volume: &Volume) -> Result<(), Rejection> {
    if is_overwritten(volume) { check_idle(volume) } else { Ok(()) }
}

fn busy(volume: &Volume, work: &VolumeWork) -> Rejection {
    Rejection::VolumeBusy { volume: display_name(volume), work: work.name().to_owned() }
}

/// Returns the volume's name, or its ID if the volume is being removed, because another volume may
/// have taken the name.
pub(in crate::fleet) fn display_name(volume: &Volume) -> String {
    let is_named = volume.state != VolumeState::Removing;
    if is_named { volume.name.clone() } else { volume.id.to_string() }
}

/// Cancels a running job, unless the job is the clean-up after a move.
pub(in crate::fleet) fn cancel(job: &mut VolumeJob) {
    let ends = matches!(job.state, JobState::Going { .. });
    if ends && !matches!(job.work, VolumeWork::Clear { .. }) {
        job.state = JobState::Cancelled;
    }
}

/// Drops snapshots with invalid names and caps their number. The list is untrusted: an attacker who
/// escaped a guest could have written it to the disk.
pub(in crate::fleet) fn valid_snapshots(mut snapshots: Vec<VolumeSnapshot>) -> Vec<VolumeSnapshot> {
    snapshots.retain(|snapshot| check_name(NameKind::Snapshot, &snapshot.name).is_ok());
    snapshots.truncate(SNAPSHOTS_MAX);
    snapshots
}

/// Returns the job after applying the `reported` state. `place` is the volume's current datastore.
fn next_job(job: VolumeJob, place: DatastoreId, reported: JobState) -> VolumeJob {
    let VolumeJob { work, since, state } = job;
    let (work, state) = match (reported, work) {
        (JobState::Going { permille }, work) => (work, advance_progress(state, permille)),
        (JobState::Cancelled, work) => (work, JobState::Cancelled),
        (end, VolumeWork::Move { to }) => {
            let end = truncate_message(end);
            let datastore = if matches!(end, JobState::Done { .. }) { place } else { to };
            (VolumeWork::Clear { datastore, end }, INITIAL_JOB_STATE)
        }
        (cleared, VolumeWork::Clear { datastore, end }) => {
            // The deletion of the leftover copy has ended. The user requested only the volume move,
            // so show the job as that move again, with the move's result.
            let to = if matches!(end, JobState::Done { .. }) { place } else { datastore };
            (VolumeWork::Move { to }, truncate_message(append_cleanup_error(end, cleared)))
        }
        (end, work) => (work, truncate_message(end)),
    };
    VolumeJob { work, since, state }
}

/// Updates a job's progress. Progress never decreases, and a cancelled job stays cancelled.
fn advance_progress(state: JobState, permille: u16) -> JobState {
    match state {
        JobState::Going { permille: before } => {
            JobState::Going { permille: permille.min(1000).max(before) }
        }
        JobState::Cancelled | JobState::Done { .. } | JobState::Failed { .. } => state,
    }
}

/// Returns the result of a volume move (`end`). If the later deletion of the leftover copy
/// (`cleared`) failed, appends that error.
fn append_cleanup_error(end: JobState, cleared: JobState) -> JobState {
    let JobState::Failed { why: cleanup_error } = cleared else { return end };
    let join = |text: String| {
        if text.is_empty() { cleanup_error } else { format!("{text}; {cleanup_error}") }
    };
    match end {
        JobState::Done { note } => JobState::Done { note: join(note) },
        JobState::Failed { why } => JobState::Failed { why: join(why) },
        JobState::Going { .. } | JobState::Cancelled => end,
    }
}

fn truncate_message(end: JobState) -> JobState {
    let truncate = |text: String| text.chars().take(MESSAGE_CHARS_MAX).collect();
    match end {
        JobState::Done { note } => JobState::Done { note: truncate(note) },
        JobState::Failed { why } => JobState::Failed { why: truncate(why) },
        JobState::Going { .. } | JobState::Cancelled => end,
    }
}

/// Applies the effects of a successful job to the volume.
fn apply_job_effects(volume: &mut Volume, job: &VolumeJob) {
    match &job.work {
        VolumeWork::BackUp { store, name, keep: _ } => {
            let series = series(name).map(|series| format!("{store}/{series}"));
            volume.backups.insert(series.unwrap_or_else(|| store.clone()), job.since);
        }
        VolumeWork::Restore { .. } | VolumeWork::BringBack { .. } => {
            if volume.state == VolumeState::Planned {
                volume.state = VolumeState::Ready;
            }
        }
        VolumeWork::Move { to } => {
            if let VolumePlace::Disk { datastore, folder: _ } = &mut volume.place {
                *datastore = *to;
            }
        }
        VolumeWork::Snapshot { .. }
        | VolumeWork::DropSnapshot { .. }
        | VolumeWork::Revert { .. }
        | VolumeWork::Verify { .. }
        | VolumeWork::Clear { .. }
        | VolumeWork::DropBackup { .. } => {}
    }
}

fn is_overwritten(volume: &Volume) -> bool {
    matches!(
        volume.work(),
        Some(VolumeWork::Revert { .. } | VolumeWork::Restore { .. } | VolumeWork::BringBack { .. })
    )
}

fn has_snapshot(volume: &Volume, name: &str) -> bool {
    volume.snapshots.iter().any(|snapshot| snapshot.name == name)
}

fn check_snapshot(volume: &Volume, name: &str) -> Result<(), Rejection> {
    if has_snapshot(volume, name) {
        return Ok(());
    }
    Err(invalid(
        "snapshot",
        name,
        &format!("volume {} has no snapshot with that name", volume.name),
    ))
}

/// Returns the backup store and the volume name that identify the backup folder used by a job.
fn folder<'a>(volume: &'a Volume, work: &'a VolumeWork) -> Option<(&'a str, &'a str)> {
    match work {
        VolumeWork::BackUp { store, .. } => Some((store.as_str(), volume.name.as_str())),
        VolumeWork::Restore { store, backup }
        | VolumeWork::Verify { store, backup }
        | VolumeWork::DropBackup { store, backup } => {
            Some((store.as_str(), backup.split_once('/')?.0))
        }
        VolumeWork::Snapshot { .. }
        | VolumeWork::DropSnapshot { .. }
        | VolumeWork::Revert { .. }
        | VolumeWork::Move { .. }
        | VolumeWork::BringBack { .. }
        | VolumeWork::Clear { .. } => None,
    }
}

/// Validates a backup store name and a `volume/name` backup name, which become path components.
fn check_backup(store: &str, backup: &str) -> Result<(), Rejection> {
    let is_name = |text: &str| check_name(NameKind::Volume, text).is_ok();
    let parts = backup.split_once('/');
    if is_name(store) && parts.is_some_and(|(volume, name)| is_name(volume) && is_name(name)) {
        return Ok(());
    }
    let rule = "must be `volume/name` in a backup store; each part may contain letters, digits, \
                `_`, `.` and `-`";
    Err(invalid("backup", &format!("{store}: {backup}"), rule))
}

fn in_use(volume: &Volume, by: String) -> Rejection {
    Rejection::InUse { what: format!("volume {}", volume.name), by }
}
