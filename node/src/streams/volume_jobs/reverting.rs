//! Reverts a disk to one of its snapshots.
//!
//! QEMU overwrites the disk's active tables, so a power loss or crash can leave a mix of old and
//! new contents. The snapshot stays intact, so the revert can be repeated. `reverting.json` beside
//! the disk marks a revert in progress. From then on, even a cancelled job runs to completion, and
//! the disk is neither mounted nor copied until it is consistent again.

use super::{CANCELLED, JobNote, VolumeJobError, VolumeJobRunner, blocking, failed, retryable};
use crate::volumes::FORMAT;
use crate::volumes::markers::{
    REVERTING_FILE, RevertRecord, incomplete_revert_message, pending_revert,
};
use berth_node_base::error_chain::with_causes;
use berth_node_base::files::sync_directory;
use berth_node_base::qcow2;
use berth_node_hypervisor::qemu::{revert, snapshot_id};
use berth_node_hypervisor::{LaunchError, OpenDisk};
use std::fs;
use std::io;
use std::path::Path;

/// Removes the revert marker, once the disk is consistent again.
pub(super) fn end(directory: &Path) -> io::Result<()> {
    match fs::remove_file(directory.join(REVERTING_FILE)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed.and_then(|()| sync_directory(directory)),
    }
}

impl VolumeJobRunner<'_> {
    /// Prepares a revert by removing the dirty bitmaps. A disk that has bitmaps cannot be reverted.
    pub(super) async fn begin_revert(&self, disk: &dyn OpenDisk, snapshot: &str) -> JobNote {
        if self.cancelled && !self.is_revert_pending(snapshot).await? {
            return Err(VolumeJobError::Failed(CANCELLED.to_owned()));
        }
        let bitmaps: Vec<String> = disk.marks().await.map_err(failed)?.into_keys().collect();
        disk.hide(&bitmaps).await.map_err(failed)?;
        Ok(String::new())
    }

    /// Returns whether an earlier attempt may have changed the disk.
    async fn is_revert_pending(&self, snapshot: &str) -> Result<bool, VolumeJobError> {
        let home = self.home()?;
        let record = blocking(move || pending_revert(&home)).await.map_err(failed)?;
        Ok(record.is_some_and(|record| record.snapshot == snapshot))
    }

    pub(super) async fn revert(&self, snapshot: &str) -> JobNote {
        let (home, path, tool) = (self.home()?, self.disk(true)?.path(), &self.context.image_tool);
        let header_path = path.clone();
        blocking(move || qcow2::header(&header_path).map(drop)).await.map_err(failed)?;
        let number = snapshot_id(tool, &path, snapshot).await;
        let number = number
            .map_err(|error| if is_in_use(&error) { retryable(error) } else { failed(error) })?;
        let (directory, next) = (home.clone(), RevertRecord { snapshot: snapshot.to_owned() });
        let begin = move || {
            let was_pending = pending_revert(&directory)?.is_some();
            FORMAT.write(&directory.join(REVERTING_FILE), &next, true)?;
            Ok(was_pending)
        };
        let was_pending = blocking(begin).await.map_err(failed)?;
        let reverted = revert(tool, &path, &number).await;
        // Decide whether the revert marker can be removed. After a "disk in use" error this attempt
        // has changed nothing, so the disk is consistent. That does not hold if a revert was
        // already pending: an earlier node process may have left it running.
        let is_consistent = match &reverted {
            Ok(()) => true,
            Err(error) => is_in_use(error) && !was_pending,
        };
        if is_consistent {
            blocking(move || end(&home)).await.map_err(retryable)?;
        }
        match reverted {
            Ok(()) => Ok(String::new()),
            Err(error) if is_in_use(&error) => Err(retryable(error)),
            Err(error) => Err(VolumeJobError::Failed(format!(
                "{}; {}",
                with_causes(&error),
                incomplete_revert_message(snapshot)
            ))),
        }
    }
}

fn is_in_use(error: &LaunchError) -> bool {
    matches!(error, LaunchError::DiskInUse(_))
}
