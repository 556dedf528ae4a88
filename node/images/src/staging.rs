//! A staging directory in a datastore's spool. It is deleted unless it is moved into place
//! atomically.
//!
//! Guarantees:
//! - Two hosts that create the same object at once both end up with a complete object.
//! - A crash leaves only a directory in the spool. [`sweep`] removes it, or [`sweep_lost`] if the
//!   host never returns.

use berth_model::HostId;
use berth_node_base::files::sync_directory;
use berth_node_datastore::Datastore;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

/// A host counts as lost once its lease on the datastore has not been renewed for this long. Its
/// staging directories are then deleted.
const LOST_HOST_TIMEOUT: Duration = Duration::from_secs(24 * 3600);

/// A staging directory that is removed on drop.
pub struct StagingDirectory {
    pub path: PathBuf,
}

impl StagingDirectory {
    pub fn create(datastore: &Datastore, host: HostId) -> io::Result<StagingDirectory> {
        let name = format!("{}{}", prefix(host), berth_node_base::randomness::word());
        let path = datastore.spool().join(name);
        fs::create_dir(&path)?;
        Ok(StagingDirectory { path })
    }

    /// Moves the staging directory to `destination`, unless `is_complete` finds a complete copy
    /// there. The move is durable only after a call to [`settle`].
    pub fn publish(
        &self,
        datastore: &Datastore,
        destination: &Path,
        is_complete: impl Fn() -> bool,
    ) -> io::Result<()> {
        sync_directory(&self.path)?;
        let parent = destination.parent().unwrap_or(&datastore.path);
        fs::create_dir_all(parent)?;
        let renamed = match fs::rename(&self.path, destination) {
            Err(error) if !is_complete() && is_occupied(&error) => {
                // The destination holds an incomplete copy, left by a berth release or another tool
                // that did not move directories atomically. Replace that copy.
                let aside = datastore.trash().join(berth_node_base::randomness::word());
                fs::rename(destination, &aside)?;
                let renamed = fs::rename(&self.path, destination);
                fs::remove_dir_all(&aside)?;
                renamed
            }
            renamed => renamed,
        };
        match renamed {
            // Another host published the same content first.
            Err(error) if is_occupied(&error) && is_complete() => {}
            renamed => renamed?,
        }
        Ok(())
    }
}

/// Syncs the two directories above `destination`, which makes all moves into them durable.
pub fn settle(datastore: &Datastore, destination: &Path) -> io::Result<()> {
    let parent = destination.parent().unwrap_or(&datastore.path);
    sync_directory(parent)?;
    sync_directory(parent.parent().unwrap_or(&datastore.path))
}

impl Drop for StagingDirectory {
    fn drop(&mut self) {
        match fs::remove_dir_all(&self.path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                tracing::warn!(path = %self.path.display(), %error,
                    "cannot remove a staging directory");
            }
            Ok(()) | Err(_) => {}
        }
    }
}

/// Deletes the staging directories that a killed node process on this host left in the datastore's
/// spool directory.
pub fn sweep(datastore: &Datastore, host: HostId) -> io::Result<usize> {
    let mut swept = 0;
    for entry in fs::read_dir(datastore.spool())? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().starts_with(&prefix(host)) {
            fs::remove_dir_all(entry.path())?;
            swept += 1;
        }
    }
    Ok(swept)
}

/// Deletes the staging directories of lost hosts. `now` is the time by the datastore's clock.
pub fn sweep_lost(datastore: &Datastore, now: SystemTime) -> io::Result<usize> {
    let mut swept = 0;
    let is_old = |then| now.duration_since(then).is_ok_and(|since| since >= LOST_HOST_TIMEOUT);
    for entry in fs::read_dir(datastore.spool())? {
        let entry = entry?;
        let Some(host) = entry.file_name().to_str().and_then(owner) else { continue };
        // A host that runs no keeper has no lease file even while it is alive, so also require that
        // the staging directory itself is old. That comes first, because on CephFS a host that dies
        // after reading a lease blocks its renewal.
        if modified_at(&entry.path())?.is_some_and(is_old)
            && modified_at(&datastore.lease(host))?.is_none_or(is_old)
        {
            fs::remove_dir_all(entry.path())?;
            swept += 1;
        }
    }
    Ok(swept)
}

/// Returns the modification time of `path`, or `None` if it does not exist.
fn modified_at(path: &Path) -> io::Result<Option<SystemTime>> {
    match fs::metadata(path).and_then(|found| found.modified()) {
        Ok(modified_at) => Ok(Some(modified_at)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

fn prefix(host: HostId) -> String {
    format!("base-{host}-")
}

/// Parses the owning host from the name of a staging directory.
fn owner(name: &str) -> Option<HostId> {
    let (host, _) = name.strip_prefix("base-")?.rsplit_once('-')?;
    host.parse().ok()
}

fn is_occupied(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::DirectoryNotEmpty | io::ErrorKind::AlreadyExists)
}
