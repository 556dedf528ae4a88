//! A staging directory in a datastore's spool. It is deleted unless it is moved into place
//! atomically.
//!
//! Guarantees:
//! - Two hosts that create the same object at once both end up with a complete one.
//! - A crash leaves only a directory in the spool. [`sweep`] removes it, or [`sweep_lost`] if the
//!   host never returns.

use berth_model::HostId;
use berth_node_base::files::sync_directory;
use berth_node_datastore::Datastore;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

/// A host whose lease has been silent for so long is not waited for.
const LOST: Duration = Duration::from_secs(24 * 3600);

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

    /// Moves the directory to `place`, unless `is_whole` finds a complete copy there. The move is
    /// durable after [`settle`].
    pub fn publish(
        &self,
        datastore: &Datastore,
        place: &Path,
        is_whole: impl Fn() -> bool,
    ) -> io::Result<()> {
        sync_directory(&self.path)?;
        let parent = place.parent().unwrap_or(&datastore.path);
        fs::create_dir_all(parent)?;
        let renamed = match fs::rename(&self.path, place) {
            Err(error) if !is_whole() && is_occupied(&error) => {
                // Something incomplete stands there, from a time or tool that did not move whole ones.
                let aside = datastore.trash().join(berth_node_base::randomness::word());
                fs::rename(place, &aside)?;
                let renamed = fs::rename(&self.path, place);
                fs::remove_dir_all(&aside)?;
                renamed
            }
            renamed => renamed,
        };
        match renamed {
            // Another host was faster; what it made has the same content.
            Err(error) if is_occupied(&error) && is_whole() => {}
            renamed => renamed?,
        }
        Ok(())
    }
}

/// Syncs the directories above `place`, and with them all that was moved there.
pub fn settle(datastore: &Datastore, place: &Path) -> io::Result<()> {
    let parent = place.parent().unwrap_or(&datastore.path);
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

/// Deletes what a node of this host left in the spool when it was killed.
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

/// Deletes what hosts left that are lost; `now` is by the datastore's clock.
pub fn sweep_lost(datastore: &Datastore, now: SystemTime) -> io::Result<usize> {
    let mut swept = 0;
    let is_old = |then| now.duration_since(then).is_ok_and(|since| since >= LOST);
    for entry in fs::read_dir(datastore.spool())? {
        let entry = entry?;
        let Some(host) = entry.file_name().to_str().and_then(maker) else { continue };
        // A host without a keeper has no lease; what it began within that time may still be in work.
        if written(&datastore.lease(host))?.is_none_or(is_old)
            && written(&entry.path())?.is_some_and(is_old)
        {
            fs::remove_dir_all(entry.path())?;
            swept += 1;
        }
    }
    Ok(swept)
}

/// When it was last written; `None` if it is not there.
fn written(path: &Path) -> io::Result<Option<SystemTime>> {
    match fs::metadata(path).and_then(|found| found.modified()) {
        Ok(written) => Ok(Some(written)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

fn prefix(host: HostId) -> String {
    format!("base-{host}-")
}

/// Whose draft has this name.
fn maker(name: &str) -> Option<HostId> {
    let (host, _) = name.strip_prefix("base-")?.rsplit_once('-')?;
    host.parse().ok()
}

fn is_occupied(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::DirectoryNotEmpty | io::ErrorKind::AlreadyExists)
}
