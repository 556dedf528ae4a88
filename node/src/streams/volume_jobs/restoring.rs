//! Volume jobs that replace the disk: with a backup, or with a disk that was replaced earlier.
//!
//! Guarantees: the disk changes in one rename, and the previous disk is kept as a replaced disk.

use super::{
    JobNote, JobResult, TOO_LATE, VolumeJobError, VolumeJobRunner, blocking, failed, moving,
    reverting,
};
use crate::replaced_disks::{self, expiry};
use crate::volumes::backups::BackupStore;
use crate::volumes::{DISK_FILE, begin, remove_files};
use berth_model::Timestamp;
use berth_model::replaced_disk::{DiskOwner, RETENTION_DAYS, ReplacedDiskId};
use berth_node_base::error_chain::with_causes;
use berth_node_base::files::found;
use berth_node_base::qcow2;
use berth_node_datastore::Datastore;
use berth_node_hypervisor::qemu::{self, DiskWriter};
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The side on which a restore has failed.
enum Fault {
    Disk(String),
    Store(String),
}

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
        let new = home.join(".restore.qcow2");
        let directory = home.clone();
        let remove_temporary_files = move || remove_drafts(&directory);
        blocking(remove_temporary_files.clone()).await.map_err(failed)?;
        if self.cancelled {
            return Err(VolumeJobError::Failed(TOO_LATE.to_owned()));
        }
        let (backups, path) = (self.context.backups.mounted(store).await?, disk.path());
        blocking(move || begin(&disk)).await.map_err(failed)?;
        let load = self.load(&backups, backup, &path, &new);
        let loaded = tokio::select! {
            loaded = self.client.until_disconnected(load) => loaded,
            error = expiry::out_of_room(Arc::clone(&datastore)) => Err(error.to_string()),
        };
        let place = move || {
            if let Some(old) = found(fs::metadata(&path))? {
                expiry::check_room(&datastore, old.blocks() * 512, None)?;
            }
            let is_kept = replaced_disks::replace_volume(&datastore, &home, &new, id)?;
            // A partially reverted disk is gone from this directory too.
            reverting::end(&home).map(|()| if is_kept { kept_note() } else { String::new() })
        };
        let placed = match loaded {
            Ok(remark) => blocking(place)
                .await
                .map(|note| {
                    Vec::from_iter([note, remark].into_iter().filter(|it| !it.is_empty()))
                        .join("; ")
                })
                .map_err(failed),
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

    /// Creates the disk `new` with the contents of the backup and the snapshots of `old`, and returns
    /// remarks for the user.
    async fn load(
        &self,
        backups: &BackupStore,
        backup: &str,
        old: &Path,
        new: &Path,
    ) -> Result<String, String> {
        let source = self.client.restore_source();
        let endpoint = source.map_or(self.volume.endpoint(), |it| it.endpoint);
        backups.check_fits(self.volume, endpoint, backup).await?;
        let fill = || async {
            let disk = DiskWriter::create(&self.context.image_tool, new, self.volume.size).await;
            let mut disk = disk.map_err(|error| Fault::Disk(with_causes(&error)))?;
            // A file that is open during the writes reports their errors when it is synced.
            let file =
                tokio::fs::File::open(new).await.map_err(|error| Fault::Disk(error.to_string()))?;
            let damage = backups.restore(endpoint, backup, &mut disk, self.client).await;
            let damage =
                damage.map_err(if disk.has_failed() { Fault::Disk } else { Fault::Store })?;
            disk.finish().await.map_err(|error| Fault::Disk(with_causes(&error)))?;
            file.sync_all().await.map(|()| damage).map_err(|error| Fault::Disk(error.to_string()))
        };
        let (path, mut remarks) = (old.to_owned(), Vec::new());
        let has_snapshots =
            blocking(move || qcow2::header(&path)).await.is_ok_and(|it| it.has_snapshots);
        let first_attempt = async {
            if has_snapshots {
                moving::copy_file(old.to_owned(), new.to_owned(), self.client)
                    .await
                    .map_err(Fault::Disk)?;
            }
            fill().await
        };
        let filled = match first_attempt.await {
            // The old disk may be damaged, or space may be short.
            Err(Fault::Disk(why)) if has_snapshots => {
                remarks.push(format!(
                    "only that disk has the snapshots, which could not be copied: {why}"
                ));
                found(tokio::fs::remove_file(new).await).map_err(|error| error.to_string())?;
                fill().await
            }
            filled => filled,
        };
        if let Some(damage) = filled.map_err(|(Fault::Disk(why) | Fault::Store(why))| why)? {
            if !source.is_some_and(|it| it.skips_damaged) {
                return Err(format!("{damage}; --partial restores the rest"));
            }
            remarks.insert(0, format!("warning: parts of the disk are zeros, because {damage}"));
        }
        Ok(remarks.join("; "))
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
