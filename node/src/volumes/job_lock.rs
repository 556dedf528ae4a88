//! The job lock, which allows one job per volume at a time across all hosts. Blocks on datastores.
//!
//! ```text
//! <datastore>/volumes/<folder>/<volume id>.lock    locked by the running job
//! ```
//!
//! Guarantees:
//! - The lock is exclusive until it is released or its node exits.
//! - A new attempt waits for an abandoned attempt that is still running.
//!
//! The disk's image lock, not this lock, excludes VMs.

use berth_model::VolumeId;
use berth_node_datastore::Datastore;
use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;

/// An acquired lock that excludes all other jobs, such as backups, from a volume.
#[derive(Debug)]
pub struct VolumeJobLock {
    /// The lock is held for as long as this file is open.
    _file: File,
    path: PathBuf,
    /// The volume's directory.
    directory: PathBuf,
}

impl VolumeJobLock {
    /// Returns `None` if the lock is already held.
    pub fn take(
        datastore: &Datastore,
        folder: &str,
        id: VolumeId,
    ) -> io::Result<Option<VolumeJobLock>> {
        let volumes = datastore.volumes(folder);
        datastore.with_reserve(|| fs::create_dir_all(&volumes))?;
        let path = volumes.join(format!("{id}.lock"));
        loop {
            let file = datastore.with_reserve(|| {
                File::options().write(true).create(true).truncate(false).open(&path)
            })?;
            match flock(&file, FlockOperation::NonBlockingLockExclusive) {
                Ok(()) => {}
                Err(Errno::WOULDBLOCK) => return Ok(None),
                Err(error) => return Err(error.into()),
            }
            // The previous lock holder may have deleted the lock file after it was opened here, so
            // check that the path still names the locked file.
            let current = match fs::metadata(&path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                current => current?,
            };
            if current.ino() == file.metadata()?.ino() {
                let directory = datastore.volume(folder, id);
                return Ok(Some(VolumeJobLock { _file: file, path, directory }));
            }
        }
    }

    /// Releases the lock, and deletes the lock file if the volume's directory does not exist.
    pub fn end(self) {
        if let Ok(false) = self.directory.try_exists()
            && let Err(error) = fs::remove_file(&self.path)
        {
            tracing::warn!(file = %self.path.display(), %error,
                "cannot remove a volume's lock file");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_host::Machine;

    #[test]
    fn lock_is_exclusive_and_lock_file_is_removed_with_volume() {
        let machine = Machine::new();
        let (datastore, disk) = (&machine.datastore, machine.volume(1, 1));
        let take = || VolumeJobLock::take(datastore, "main", disk.volume.id).unwrap();
        let entries = || fs::read_dir(datastore.volumes("main")).unwrap().count();
        fs::create_dir_all(&disk.directory).unwrap();
        let first = take().unwrap();
        assert!(take().is_none());
        first.end();
        assert_eq!(entries(), 2, "the lock file remains while the volume exists");
        let second = take().unwrap();
        fs::remove_dir(&disk.directory).unwrap();
        second.end();
        assert_eq!(entries(), 0);
        assert!(take().is_some());
    }
}
