//! Runs the job in a volume's record: snapshots, backups, restores and moves.
//!
//! ```text
//!  leader ── VolumeStreamRequest::Work ──► job ──► OpenDisk: in the VM that has the disk,
//!         ◄── JobReport ─────────────────   │                or in a storage daemon
//!                                           └────► BackupStore
//! ```
//!
//! `backup_jobs` has the jobs on backups, `restoring` has restores, `reverting` has reverts, and
//! `moving` has moves.
//!
//! Guarantees:
//! - A job can be interrupted after any step and retried on any host.
//! - The next attempt cleans up what an earlier one left in the process that has the disk. If the
//!   client disconnects, the clean-up happens at once.
//! - The jobs of one volume run one at a time (see `volumes::job_lock`).
//!
//! No job state is kept here. The disk and the store show a job's progress.

mod backup_jobs;
pub(super) mod moving;
mod report;
mod restoring;
mod reverting;

use crate::volumes::job_client::JobClient;
use berth_model::volume_data::CaptureStep;
pub use report::retain_storable;
#[doc(hidden)]
pub use report::retain_storable as keep_known;

use crate::streams::{self, StreamContext};
use crate::vm::{VmHandle, VmPhase};
use crate::volumes::blocking;
use crate::volumes::job_lock::VolumeJobLock;
use crate::volumes::markers::{self, refuse_partial_revert};
use crate::volumes::{delete, refuse_later_epoch};
use berth_model::missing_disk;
use berth_model::volume::{
    JobReport, JobState, VolumeJob, VolumeSnapshot, VolumeState, VolumeWork, series,
};
use berth_model::{ContainerId, DatastoreId, Epoch, Volume, VolumePlace};
use berth_node_base::error_chain::with_causes;
use berth_node_datastore::Datastore;
use berth_node_hypervisor::{DISK_FILE, LaunchError, MIRROR, MonitorError, OpenDisk, VolumeDisk};
use std::error::Error;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// How long a job waits for a volume's disk that another process has open although no container VM
/// has the volume attached, for example during an offline inspection.
const DISK_TIMEOUT: Duration = Duration::from_secs(8);
const DISK_RETRY: Duration = Duration::from_millis(250);
/// How far a host's clock may be behind the leader's for a repeated job to recognize its own snapshot.
const CLOCK_SKEW_MS: u64 = 5000;
pub(crate) const CANCELLED: &str = "the job was cancelled";
const TOO_LATE: &str = "the job was cancelled, but the disk may already have been changed";

/// The reason a job did not complete.
#[derive(Debug)]
pub(crate) enum VolumeJobError {
    /// The job has failed permanently.
    Failed(String),
    /// The attempt failed, and the leader must request the job again.
    Again(String),
}

impl From<String> for VolumeJobError {
    fn from(why: String) -> VolumeJobError {
        VolumeJobError::Failed(why)
    }
}

pub(crate) fn failed(error: impl Error + 'static) -> VolumeJobError {
    VolumeJobError::Failed(with_causes(&error))
}

pub(crate) fn retryable(error: impl Error + 'static) -> VolumeJobError {
    VolumeJobError::Again(with_causes(&error))
}

/// The result of a job, with a note for the user.
pub(crate) type JobNote = Result<String, VolumeJobError>;
/// A job's result, with the disk's snapshots if they were read.
type JobResult = (JobNote, Option<Vec<VolumeSnapshot>>);

/// Runs `volume.job`. Returns `None` if the job must be retried, for example because the VM stopped
/// during it.
pub async fn execute(
    context: &StreamContext,
    volume: Volume,
    holder: Option<(ContainerId, Epoch)>,
    client: &JobClient,
) -> Option<JobReport> {
    let VolumeJob { work, state, since: _ } = volume.job.as_ref()?;
    let cancelled = *state == JobState::Cancelled;
    let (done, snapshots) = match run_of(context, holder).await {
        Ok(run) => {
            let job = VolumeJobRunner { context, volume: &volume, work, cancelled, run, client };
            let (done, snapshots) = job.run_exclusively().await;
            match done {
                Err(VolumeJobError::Failed(why)) => {
                    (Err(job.classify_failure(why).await), snapshots)
                }
                done => (done, snapshots),
            }
        }
        Err(error) => (Err(error), None),
    };
    let state = match done {
        Ok(note) => JobState::Done { note },
        Err(VolumeJobError::Failed(why)) if !client.has_disconnected() => JobState::Failed { why },
        Err(VolumeJobError::Failed(why) | VolumeJobError::Again(why)) => {
            let work = work.name();
            tracing::info!(volume = %volume.id, work, why, "volume job must be retried");
            return None;
        }
    };
    Some(report::report(state, snapshots))
}

async fn run_of(
    context: &StreamContext,
    holder: Option<(ContainerId, Epoch)>,
) -> Result<Option<VmHandle>, VolumeJobError> {
    let Some((container, epoch)) = holder else { return Ok(None) };
    let run = streams::locate(context, container, epoch).await.map_err(retryable)?.run;
    run.map(Some)
        .ok_or_else(|| VolumeJobError::Again(format!("container VM {container} has ended")))
}

/// One attempt at a volume job.
pub(crate) struct VolumeJobRunner<'a> {
    context: &'a StreamContext,
    pub volume: &'a Volume,
    work: &'a VolumeWork,
    /// A cancelled job starts no new work. Work that has already completed stays in effect.
    pub cancelled: bool,
    /// The run of the container VM that has the volume attached for writing.
    pub run: Option<VmHandle>,
    pub client: &'a JobClient,
}

impl VolumeJobRunner<'_> {
    /// Runs the job under the volume's job locks. A new leader may request the job while an earlier
    /// attempt is still running on this or another host.
    async fn run_exclusively(&self) -> JobResult {
        let locks = match self.acquire_locks().await {
            Ok(locks) => locks,
            Err(error) => return (Err(error), None),
        };
        // Unoptimised builds copy a future at each level of calls, which would overflow the stack.
        let result = Box::pin(self.execute()).await;
        let end = move || {
            locks.into_iter().for_each(VolumeJobLock::end);
            Ok(())
        };
        // Ignore errors: this only deletes lock files that are not needed any more. The volume's
        // job locks are released in any case.
        let _ = blocking(end).await;
        result
    }

    /// Takes the volume's job lock on each datastore that the job modifies.
    async fn acquire_locks(&self) -> Result<Vec<VolumeJobLock>, VolumeJobError> {
        let home = self.volume.datastore();
        let datastores = match self.work {
            VolumeWork::Verify { .. } => vec![],
            VolumeWork::Clear { datastore, end: _ } => vec![*datastore],
            VolumeWork::Move { to } => {
                // A cancelled move skips the lock on an unreachable target datastore, so that the
                // cancellation can still finish.
                let needed = |to: &DatastoreId| {
                    !self.cancelled || streams::reachable_datastore(self.context, *to).is_ok()
                };
                home.into_iter().chain(Some(*to).filter(needed)).collect()
            }
            VolumeWork::Snapshot { .. }
            | VolumeWork::DropSnapshot { .. }
            | VolumeWork::BackUp { .. }
            | VolumeWork::Revert { .. }
            | VolumeWork::Restore { .. }
            | VolumeWork::BringBack { .. }
            | VolumeWork::DropBackup { .. } => home.into_iter().collect(),
        };
        let deadline = Instant::now() + DISK_TIMEOUT;
        let mut locks = Vec::new();
        for datastore_id in datastores {
            loop {
                let ((datastore, _), id) = (self.directory_on(datastore_id)?, self.volume.id);
                let folder = self.folder()?.to_owned();
                let take = move || VolumeJobLock::take(&datastore, &folder, id);
                if let Some(lock) = blocking(take).await.map_err(failed)? {
                    locks.push(lock);
                    break;
                }
                if self.client.has_disconnected() || Instant::now() >= deadline {
                    return Err(VolumeJobError::Again(
                        "an earlier job on the volume is still running".to_owned(),
                    ));
                }
                tokio::time::sleep(DISK_RETRY).await;
            }
        }
        Ok(locks)
    }

    async fn execute(&self) -> JobResult {
        match self.work {
            VolumeWork::Snapshot { name, keep } => {
                let work = async |disk: Option<&dyn OpenDisk>| {
                    self.snapshot(self.require_disk(disk)?, name, *keep).await
                };
                self.with_disk(&[true], work).await
            }
            VolumeWork::DropSnapshot { name } => {
                let work = async |disk: Option<&dyn OpenDisk>| {
                    self.drop_snapshot(self.require_disk(disk)?, name).await
                };
                self.with_disk(&[true], work).await
            }
            VolumeWork::BackUp { store, name, keep } => {
                let work = async |disk: Option<&dyn OpenDisk>| {
                    self.back_up(self.require_disk(disk)?, store, name, *keep).await
                };
                // Open the disk read-write if possible. Fall back to read-only, because other
                // processes may have it open for reading.
                self.with_disk(&[true, false], work).await
            }
            VolumeWork::Revert { snapshot } => {
                let work = async |disk: Option<&dyn OpenDisk>| {
                    self.begin_revert(self.require_disk(disk)?, snapshot).await
                };
                match self.with_disk(&[true], work).await {
                    (Ok(_), snapshots) => (self.revert(snapshot).await, snapshots),
                    result => result,
                }
            }
            VolumeWork::Restore { store, backup } => {
                self.replace_disk(Box::pin(self.restore(store, backup))).await
            }
            VolumeWork::BringBack { replaced_at } => {
                self.replace_disk(Box::pin(self.bring_back(*replaced_at))).await
            }
            VolumeWork::Move { to } => {
                let work =
                    async |disk: Option<&dyn OpenDisk>| moving::run_move(self, disk, *to).await;
                self.with_disk(&[false], work).await
            }
            VolumeWork::Verify { store, backup } => (self.verify(store, backup).await, None),
            VolumeWork::Clear { datastore, end: _ } => (self.clear(*datastore).await, None),
            VolumeWork::DropBackup { store, backup } => {
                (self.drop_backup(store, backup).await, None)
            }
        }
    }

    /// Runs `work` with the volume's disk, or with `None` if the disk does not exist. Ends leftover
    /// backup exports and mirror jobs on the disk before and after. If no VM has the disk open,
    /// tries each of `write_modes` in turn to open it (`true` is read-write).
    async fn with_disk(
        &self,
        write_modes: &[bool],
        work: impl AsyncFnOnce(Option<&dyn OpenDisk>) -> JobNote,
    ) -> JobResult {
        let disk = match self.open(write_modes).await {
            Ok(Some(disk)) => disk,
            Ok(None) => return (work(None).await, None),
            Err(error) => return (Err(error), None),
        };
        let done = match self.clean_up_disk(disk.as_ref()).await {
            Ok(()) => work(Some(disk.as_ref())).await,
            Err(error) => Err(error),
        };
        let cleaned_up = self.clean_up_disk(disk.as_ref()).await;
        let snapshots = disk.snapshots().await.ok();
        disk.close().await;
        (done.and_then(|note| cleaned_up.map(|()| note)), snapshots)
    }

    async fn open(
        &self,
        write_modes: &[bool],
    ) -> Result<Option<Box<dyn OpenDisk>>, VolumeJobError> {
        let disk_exists = self.has_disk().await?;
        if let Some(run) = &self.run {
            let vm_stopped =
                || VolumeJobError::Again("the VM that had the disk open has stopped".to_owned());
            let vm = run.machine().ok_or_else(vm_stopped)?;
            let disk = vm.disk(self.volume.id).await.map_err(|error| {
                // A retry would get the same malformed response, for example from a disk with an
                // excessive number of snapshots.
                let is_permanent = matches!(error, MonitorError::Malformed(_));
                if is_permanent { failed(error) } else { retryable(error) }
            })?;
            return disk.map(Some).ok_or_else(vm_stopped);
        }
        if !disk_exists {
            return Ok(None);
        }
        let deadline = Instant::now() + DISK_TIMEOUT;
        loop {
            for writes in write_modes {
                match self.context.hypervisor.open(&self.disk(*writes)?).await {
                    // Check the disk again now that it is open: the process that had it before may
                    // have written to it under a newer epoch, or moved it.
                    Ok(disk) => return Ok(self.has_disk().await?.then_some(disk)),
                    Err(LaunchError::DiskInUse(_)) => {}
                    Err(error) => return Err(failed(error)),
                }
            }
            if self.client.has_disconnected() || Instant::now() >= deadline {
                return Err(VolumeJobError::Again("the volume's disk is in use".to_owned()));
            }
            tokio::time::sleep(DISK_RETRY).await;
        }
    }

    /// Returns whether the disk exists. Fails if it was written under a higher epoch, has been
    /// moved elsewhere, or is partially reverted and this job will not repair it.
    async fn has_disk(&self) -> Result<bool, VolumeJobError> {
        let (home, epoch) = (self.home()?, self.volume.epoch);
        let move_target = if let VolumeWork::Move { to } = self.work { Some(*to) } else { None };
        let repairs = matches!(
            self.work,
            VolumeWork::Revert { .. } | VolumeWork::Restore { .. } | VolumeWork::BringBack { .. }
        );
        let check = move || {
            refuse_later_epoch(&home, epoch)?;
            if !repairs {
                refuse_partial_revert(&home)?;
            }
            match markers::moved_to(&home)? {
                Some(other) if move_target != Some(other) => {
                    Err(io::Error::other(format!("the volume was moved to {other}")))
                }
                Some(_) | None => home.join(DISK_FILE).try_exists(),
            }
        };
        blocking(check).await.map_err(failed)
    }

    /// Ends the backup exports and mirror jobs that this node, or a crashed node, started in the
    /// process that has the disk open.
    async fn clean_up_disk(&self, disk: &dyn OpenDisk) -> Result<(), VolumeJobError> {
        let home = self.home()?;
        let moved = blocking(move || markers::moved_to(&home)).await.map_err(failed)?.is_some();
        let hidden = disk.hide(&[]).await;
        let ended = disk.end_mirror(moved).await;
        if let (VolumeWork::Move { to }, Err(MonitorError::Refused { command, .. })) =
            (self.work, &ended)
            && moved
            && command == MIRROR
        {
            moving::roll_back(self, *to).await?;
            disk.end_mirror(false).await.map_err(failed)?;
        }
        ended.and(hidden).map_err(failed)
    }

    /// Decides whether a job's failure is permanent. The job is retried if the VM that had the disk
    /// has stopped, or if the job is a move that has already been committed.
    async fn classify_failure(&self, why: String) -> VolumeJobError {
        let lost = match &self.run {
            None => false,
            Some(run) => {
                let runs = matches!(*run.phase().borrow(), VmPhase::Running { .. });
                match run.machine().filter(|_| runs) {
                    Some(vm) => vm.executing().await.is_err(),
                    None => true,
                }
            }
        };
        let moved = match (self.work, self.home()) {
            (VolumeWork::Move { to }, Ok(home)) => {
                let moved = blocking(move || markers::moved_to(&home)).await;
                // If the move marker file cannot be read, assume that the move was committed, so
                // that the job is retried instead of failed.
                moved.map_or(true, |moved| moved == Some(*to))
            }
            _ => false,
        };
        if lost || moved { VolumeJobError::Again(why) } else { VolumeJobError::Failed(why) }
    }

    /// Returns the datastore and the volume's directory on it.
    pub fn directory_on(
        &self,
        datastore: DatastoreId,
    ) -> Result<(Arc<Datastore>, PathBuf), VolumeJobError> {
        let folder = self.folder()?;
        let datastore = streams::reachable_datastore(self.context, datastore).map_err(retryable)?;
        let directory = datastore.volume(folder, self.volume.id);
        Ok((datastore, directory))
    }

    fn folder(&self) -> Result<&str, VolumeJobError> {
        match &self.volume.place {
            VolumePlace::Disk { datastore: _, folder } => Ok(folder),
            VolumePlace::Nfs { .. } => {
                Err(VolumeJobError::Failed("the volume is not a disk volume".to_owned()))
            }
        }
    }

    /// Returns the volume's directory on the datastore where the cell's record places the volume.
    pub fn home(&self) -> Result<PathBuf, VolumeJobError> {
        let datastore =
            self.volume.datastore().ok_or_else(|| "the volume is not a disk volume".to_owned())?;
        Ok(self.directory_on(datastore)?.1)
    }

    fn disk(&self, writes: bool) -> Result<VolumeDisk, VolumeJobError> {
        Ok(VolumeDisk { volume: self.volume.clone(), directory: self.home()?, writes })
    }

    fn require_disk<'d>(
        &self,
        disk: Option<&'d dyn OpenDisk>,
    ) -> Result<&'d dyn OpenDisk, VolumeJobError> {
        disk.ok_or_else(|| VolumeJobError::Failed(self.missing_disk_message()))
    }

    pub fn missing_disk_message(&self) -> String {
        match self.volume.state {
            VolumeState::Planned => {
                "the volume has no disk yet; start a container with it first".to_owned()
            }
            VolumeState::Ready | VolumeState::Removing => {
                format!("{}; check that its datastore is mounted and intact", missing_disk::IN_JOB)
            }
        }
    }

    /// Runs `work` with the volume's file system frozen, so that the disk is consistent and
    /// receives no writes.
    async fn frozen<T, E: Error + 'static>(
        &self,
        work: impl Future<Output = Result<T, E>>,
    ) -> Result<T, VolumeJobError> {
        self.client.pass(CaptureStep::Ready).await?;
        // Once all peers are frozen, each holds the state of that instant until it is thawed.
        let work = async {
            self.client.pass(CaptureStep::Frozen).await?;
            work.await.map_err(failed)
        };
        match &self.run {
            None => work.await,
            Some(run) => run.with_frozen(self.volume.id, work).await.map_err(failed)?,
        }
    }

    async fn snapshot(&self, disk: &dyn OpenDisk, name: &str, keep: u16) -> JobNote {
        let snapshots = disk.snapshots().await.map_err(failed)?;
        let taken_at = snapshots.iter().find(|it| it.name == name).map(|it| it.taken_at.0);
        let since = self.volume.job.as_ref().map_or(0, |job| job.since.0);
        // This host's clock has dated the snapshot.
        let since = (since + berth_node_base::clock::now().0)
            .saturating_sub(berth_node_base::clock::cell_time().0);
        // The volume's record can lack a snapshot, for example after a recovery of the cell.
        if taken_at.is_some_and(|at| at.saturating_add(CLOCK_SKEW_MS) < since) {
            return Err(
                format!("the disk has an older snapshot {name}; choose another name").into()
            );
        }
        if taken_at.is_none() {
            if self.cancelled {
                return Err(VolumeJobError::Failed(CANCELLED.to_owned()));
            }
            self.frozen(disk.take_snapshot(name)).await?;
        }
        let note = self.client.missed_peers().filter(|_| taken_at.is_none()).unwrap_or_default();
        let Some(own_series) = series(name).filter(|_| keep > 0) else { return Ok(note) };
        let mut snapshots = disk.snapshots().await.map_err(failed)?;
        snapshots.retain(|snapshot| series(&snapshot.name) == Some(own_series));
        let surplus = snapshots.len().saturating_sub(usize::from(keep));
        for old in &snapshots[..surplus] {
            disk.drop_snapshot(&old.name).await.map_err(failed)?;
        }
        Ok(note)
    }

    async fn drop_snapshot(&self, disk: &dyn OpenDisk, name: &str) -> JobNote {
        let snapshots = disk.snapshots().await.map_err(failed)?;
        if self.cancelled && snapshots.iter().any(|snapshot| snapshot.name == name) {
            return Err(VolumeJobError::Failed(CANCELLED.to_owned()));
        }
        disk.drop_snapshot(name).await.map_err(failed)?;
        Ok(String::new())
    }

    async fn clear(&self, datastore: DatastoreId) -> JobNote {
        let (datastore, directory) = self.directory_on(datastore)?;
        let home = self.volume.datastore().unwrap_or(datastore.id);
        let clear = move || {
            if markers::holds_volume(&directory)?
                && !crate::volumes::mirror_copy::has_left(&directory, home)?
            {
                return Ok(());
            }
            delete(datastore.move_to_trash(&directory)?)
        };
        blocking(clear).await.map_err(failed)?;
        Ok(String::new())
    }
}
