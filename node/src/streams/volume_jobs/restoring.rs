//! Volume jobs that replace the disk: with a backup, or with a disk that was replaced earlier.
//!
//! Guarantees: the disk changes in one rename, and the previous disk is kept as a replaced disk.

use super::{
    JobNote, JobResult, TOO_LATE, VolumeJobError, VolumeJobRunner, blocking, failed, moving,
    reverting,
};
use crate::replaced_disks::{self, expiry};
use crate::volumes::{DISK_FILE, begin, remove_files};
use berth_model::Timestamp;
use berth_model::replaced_disk::{DiskOwner, RETENTION_DAYS, ReplacedDiskId};
use berth_node_base::error_chain::with_causes;
use berth_node_base::files::found;
use berth_node_base::qcow2;
use berth_node_datastore::Datastore;
use berth_node_hypervisor::qemu;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

impl VolumeJobRunner<'_> {
    /// Runs `work`, and reports the snapshots of the disk that the volume has afterwards.
    pub(super) async fn replace_disk(&self, work: impl Future<Output = JobNote>) -> JobResult {
        // Keep an existing disk open until the job ends, so that no other process can open it.
        let (done, before) = self.with_disk(&[true], async |_| work.await).await;
        let (Ok(_), Ok(home)) = (&done, self.home()) else { return (done, before) };
        match qemu::snapshots(&self.context.image_tool, &home.join(DISK_FILE)).await {
            Ok(snapshots) => (done, Some(snapshots)),
            Err(_) => (done, None),
        }
    }

    pub(super) async fn restore(&self, store: &str, backup: &str) -> JobNote {
        let (disk, (datastore, home, id)) = (self.disk(true)?, self.replacement()?);
        let [raw, new] = [".restore.raw", ".restore.qcow2"].map(|name| home.join(name));
        let directory = home.clone();
        let remove_temporary_files = move || remove_drafts(&directory);
        blocking(remove_temporary_files.clone()).await.map_err(failed)?;
        if self.cancelled {
            return Err(VolumeJobError::Failed(TOO_LATE.to_owned()));
        }
        let (backups, path) = (self.context.backups.mounted(store).await?, disk.path());
        blocking(move || begin(&disk)).await.map_err(failed)?;
        let load = async {
            backups.load(self.volume, backup, &raw, self.client).await?;
            self.convert(&raw, &path, &new).await
        };
        let loaded = tokio::select! {
            loaded = self.client.until_disconnected(load) => loaded,
            error = expiry::out_of_room(Arc::clone(&datastore)) => Err(error.to_string()),
        };
        let place = move || {
            fs::remove_file(&raw)?;
            File::open(&new)?.sync_all()?;
            if let Some(old) = found(fs::metadata(&path))? {
                expiry::check_room(&datastore, old.blocks() * 512, None)?;
            }
            let is_kept = replaced_disks::replace_volume(&datastore, &home, &new, id)?;
            // A partially reverted disk is gone from this directory too.
            reverting::end(&home).map(|()| if is_kept { kept_note() } else { String::new() })
        };
        let placed = match loaded {
            Ok(remark) => blocking(place).await.map(|note| note + &remark).map_err(failed),
            Err(why) => Err(why.into()),
        };
        // The next attempt removes any temporary files that remain.
        let _ = blocking(remove_temporary_files).await;
        placed
    }

    pub(super) async fn bring_back(&self, replaced_at: Timestamp) -> JobNote {
        if self.cancelled {
            return Err(VolumeJobError::Failed(TOO_LATE.to_owned()));
        }
        let (disk, (datastore, home, next)) = (self.disk(true)?, self.replacement()?);
        let id = ReplacedDiskId { replaced_at, ..next };
        let exchange = move || {
            begin(&disk)?;
            replaced_disks::bring_back_volume(&datastore, &home, id, next.replaced_at)
        };
        blocking(exchange).await.map(|()| kept_note()).map_err(failed)
    }

    /// Creates the disk `new` with the contents of `raw` and the snapshots of `old`. If `old` is damaged
    /// or space is short, leaves the snapshots out and returns a remark that says so.
    async fn convert(&self, raw: &Path, old: &Path, new: &Path) -> Result<String, String> {
        let (tool, path, mut remark) = (&self.context.image_tool, old.to_owned(), String::new());
        if blocking(move || qcow2::header(&path)).await.is_ok_and(|it| it.has_snapshots) {
            let with_snapshots = async {
                moving::copy_file(old.to_owned(), new.to_owned(), self.client).await?;
                qemu::overwrite_from_raw(tool, raw, new).await.map_err(|error| with_causes(&error))
            };
            let Err(why) = with_snapshots.await else { return Ok(remark) };
            remark =
                format!("; only that disk has the snapshots, which could not be copied: {why}");
            found(tokio::fs::remove_file(new).await).map_err(|error| error.to_string())?;
        }
        qemu::from_raw(tool, raw, new).await.map(|()| remark).map_err(|error| with_causes(&error))
    }

    /// Returns the volume's datastore and directory, and the ID under which this job keeps its disk.
    fn replacement(&self) -> Result<(Arc<Datastore>, PathBuf, ReplacedDiskId), VolumeJobError> {
        let on =
            self.volume.datastore().ok_or_else(|| "the volume is not a disk volume".to_owned())?;
        let (datastore, home) = self.directory_on(on)?;
        let replaced_at = self.volume.job.as_ref().map_or(Timestamp(0), |job| job.since);
        Ok((
            datastore,
            home,
            ReplacedDiskId { replaced_at, owner: DiskOwner::Volume(self.volume.id) },
        ))
    }
}

fn kept_note() -> String {
    format!(
        "done; the previous disk is kept for {RETENTION_DAYS} days; see `berth replaced-disk ls`"
    )
}

/// Removes the temporary files of an interrupted restore, which may be as large as the disk. That
/// includes the variants with an extra leading dot, which external tools create.
fn remove_drafts(directory: &Path) -> io::Result<()> {
    let drafts = [".restore.", "..restore."];
    remove_files(directory, |name| drafts.iter().any(|draft| name.starts_with(draft)))
}
