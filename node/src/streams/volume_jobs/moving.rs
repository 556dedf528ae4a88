//! Moves a volume to another datastore.
//!
//! ```text
//!  create the new directory and owner ─► copy the disk ─► pause the VM, if one has the disk
//!     ─► `moved.json` in the old directory: the copy is now the volume
//!     ─► `volume.json` in the new directory ─► the VM resumes on the copy
//! ```
//!
//! Guarantees:
//! - At any moment, one of the two disks is the volume and has every write. The files show which
//!   one.
//! - Before `moved.json` the move can be aborted, and after it the move can only be finished. The
//!   exception is a copy that fails before the VM has switched to it. The old disk then becomes the
//!   volume again (see [`roll_back`]).
//!
//! The copy can lack writes in one case: both the node and the VM fail between `moved.json` and the
//! end. The lost writes are those of the seconds since another node process resumed the VM.
//!
//! A separate job deletes the old disk.

use crate::streams::volume_jobs::{
    CANCELLED, JobNote, VolumeJobError, VolumeJobRunner, blocking, failed,
};
use crate::volumes::job_client::JobClient;
use crate::volumes::markers::{MOVED_FILE, MoveRecord, moved_to};
use crate::volumes::{DESCRIPTION_FILE, FORMAT, OWNER_FILE, describe_in, make_directory, owner};
use berth_model::{Bytes, DatastoreId, VolumePlace, VolumeState};
use berth_node_base::error_chain::with_causes;
use berth_node_base::files::sync_directory;
use berth_node_datastore::Datastore;
use berth_node_hypervisor::{DISK_FILE, MirrorOptions, OpenDisk};
use berth_wire::pacer::Pacer;
use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;
use std::fs::{self, File};
use std::io::{self, Read as _};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Maximum number of bytes copied per step. A client disconnect is noticed between steps.
const STEP: u64 = 64 << 20;

/// Moves the volume to the datastore `to`. `disk` is `None` if the volume has no disk yet. A VM
/// that has the disk open switches to the copy later, when the job cleans up its disk operations.
pub(crate) async fn run_move(
    job: &VolumeJobRunner<'_>,
    disk: Option<&dyn OpenDisk>,
    to: DatastoreId,
) -> JobNote {
    let home = job.home()?;
    let old = home.clone();
    let is_committed = blocking(move || moved_to(&old)).await.map_err(failed)?.is_some();
    if job.cancelled && !is_committed {
        return Err(VolumeJobError::Failed(CANCELLED.to_owned()));
    }
    let (datastore, target) = job.directory_on(to)?;
    if !is_committed {
        if disk.is_none() && job.volume.state != VolumeState::Planned {
            return Err(VolumeJobError::Failed(job.missing_disk_message()));
        }
        let (old, new) = (home.clone(), target.clone());
        blocking(move || create_target_directory(&datastore, &old, &new)).await.map_err(failed)?;
        if let Some(disk) = disk {
            copy_disk(job, disk, home.join(DISK_FILE), target.join(DISK_FILE)).await?;
        }
        let (new, (source, _)) =
            (target.clone(), job.directory_on(job.volume.datastore().unwrap_or(to))?);
        let decide = move || {
            // This sync also fails, before the move is committed, if the copy's directory was
            // deleted meanwhile as an orphaned disk.
            sync_directory(&new)?;
            source.with_reserve(|| {
                make_directory(&home)?;
                FORMAT.write(&home.join(MOVED_FILE), &MoveRecord { to }, true)
            })
        };
        blocking(decide).await.map_err(failed)?;
    }
    let mut volume = job.volume.clone();
    if let VolumePlace::Disk { datastore, folder: _ } = &mut volume.place {
        *datastore = to;
    }
    blocking(move || describe_in(&target, volume)).await.map_err(failed)?;
    Ok(String::new())
}

/// Undoes a committed move. Applies when the VM still uses the old disk and the copy is incomplete.
pub(crate) async fn roll_back(
    job: &VolumeJobRunner<'_>,
    to: DatastoreId,
) -> Result<(), VolumeJobError> {
    let home = job.home()?;
    let decide = move || {
        fs::remove_file(home.join(MOVED_FILE))?;
        sync_directory(&home)
    };
    blocking(decide).await.map_err(failed)?;
    let description_path = job.directory_on(to).map(|(_, target)| target.join(DESCRIPTION_FILE));
    // Remove `volume.json` from the abandoned copy on the target datastore, or the copy would count
    // as a volume and never be deleted. Best effort, because that datastore may be the reason why
    // the move failed.
    if let Ok(description_path) = description_path
        && let Err(error) = blocking(move || fs::remove_file(description_path)).await
    {
        tracing::warn!(volume = %job.volume.id, %error,
            "cannot clean up an incomplete copy of the volume");
    }
    Ok(())
}

/// Recreates the target directory. Fails if it already holds a volume.
fn create_target_directory(datastore: &Datastore, old: &Path, new: &Path) -> io::Result<()> {
    if new.join(DESCRIPTION_FILE).try_exists()? && moved_to(new)?.is_none() {
        let new = new.display();
        let text = format!("{new} already holds a volume; adopt or delete it");
        return Err(io::Error::other(text));
    }
    crate::volumes::delete(datastore.move_to_trash(new)?)?;
    make_directory(new)?;
    match owner(old)? {
        Some(owner) => FORMAT.write(&new.join(OWNER_FILE), &owner, true),
        None => Ok(()),
    }
}

/// Copies the disk. Afterwards both disks are identical. If a VM has the disk, it is left paused,
/// so they stay identical until it resumes.
async fn copy_disk(
    job: &VolumeJobRunner<'_>,
    disk: &dyn OpenDisk,
    from: PathBuf,
    copy: PathBuf,
) -> Result<(), VolumeJobError> {
    let client = job.client;
    if job.run.is_none() {
        // No VM uses the volume, so a plain file copy is consistent: this job holds the disk open,
        // and no other process can write to it.
        return copy_file(from, copy, client).await.map_err(VolumeJobError::Failed);
    }
    // A mirror copies only the disk's current contents, so the snapshots come from a copy of the file.
    let keeps_snapshots = !disk.snapshots().await.map_err(failed)?.is_empty();
    if keeps_snapshots {
        copy_file(from, copy.clone(), client).await.map_err(VolumeJobError::Failed)?;
    }
    let report_progress = |done: Bytes, all: Bytes| client.report_progress(done, all);
    let options = MirrorOptions { keeps_snapshots, bandwidth: client.bandwidth };
    let mirroring = async {
        disk.mirror_with(&copy, options, &report_progress)
            .await
            .map_err(|error| with_causes(&error))
    };
    client.until_disconnected(mirroring).await?;
    // Sync before pausing the VM, so that the sync does not add to the guest's downtime.
    blocking(move || File::open(copy)?.sync_all()).await.map_err(failed)?;
    disk.halt().await.map_err(failed)
}

/// Copies a file, skipping holes.
pub(super) async fn copy_file(
    from: PathBuf,
    to: PathBuf,
    client: &JobClient,
) -> Result<(), String> {
    let destination = to.display().to_string();
    let failed = |error: io::Error| format!("cannot copy the disk to {destination}: {error}");
    let open = move || {
        let (from, to) = (File::open(from)?, File::create_new(to)?);
        let size = from.metadata()?.len();
        to.set_len(size)?;
        Ok((Arc::new((from, to)), size))
    };
    let (files, size) = blocking(open).await.map_err(failed)?;
    let copying = async {
        let (mut at, mut pacer) = (0, Pacer::new(client.bandwidth.map(|limit| limit.0)));
        let step = client.bandwidth.map_or(STEP, |limit| limit.0.clamp(1, STEP));
        while at < size {
            let files = files.clone();
            let next = blocking(move || copy_next(&files.0, &files.1, at..size, step));
            let copied = next.await.map_err(failed)?;
            at = copied.end;
            pacer.pace(copied.end - copied.start).await;
            client.report_progress(Bytes(at.min(size)), Bytes(size));
        }
        blocking(move || files.1.sync_all()).await.map_err(failed)
    };
    client.until_disconnected(copying).await
}

/// Copies at most `step` bytes of the first data extent in `rest`, and returns their range.
fn copy_next(from: &File, mut to: &File, rest: Range<u64>, step: u64) -> io::Result<Range<u64>> {
    let start = match seek(from, SeekFrom::Data(rest.start)) {
        // `SEEK_DATA` found no more data: the rest of the file is a hole.
        Err(Errno::NXIO) => return Ok(rest.end..rest.end),
        start => start?,
    };
    let end = seek(from, SeekFrom::Hole(start))?.min(start + step);
    seek(from, SeekFrom::Start(start))?;
    seek(to, SeekFrom::Start(start))?;
    let copied = io::copy(&mut from.take(end - start), &mut to)?;
    if copied < end - start {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(start..end)
}
