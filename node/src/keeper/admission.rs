//! The node's fence check, made after saving a run's settings and before launching its VM. Blocks
//! on datastores.
//!
//! The node locks the run directory and then checks for fences. The keeper writes a copy of each
//! fence and then checks for locks and processes. A fenced run is therefore either refused by the
//! node or awaited by the keeper.
//!
//! Guarantees:
//! - Only datastores that the run needs anyway are accessed.
//! - The lock is released when the node exits.

use super::decide::RunId;
use super::fences;
use crate::vm_settings::VmSettings;
use berth_model::HostId;
use berth_node_base::files::found;
use berth_node_hypervisor::LaunchError;
use rustix::fs::{FlockOperation, flock};
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

/// Name of the file in the host's run directory that holds the host id.
const HOST_FILE: &str = "host";

/// Proof that no fence lists the run that is about to launch. Hold it until the VM's launch has
/// finished or been abandoned.
#[derive(Debug)]
#[must_use]
pub struct LaunchPermit {
    _lock: File,
}

/// Records the host id in the run directory. Call this before starting any run there.
pub fn name_host(run_directory: &Path, host: HostId) -> io::Result<()> {
    fs::write(run_directory.join(HOST_FILE), host.to_string())
}

/// Returns a launch permit unless a fence lists the run. Also fails if the fences cannot be read.
pub async fn admit(settings: &VmSettings) -> Result<LaunchPermit, LaunchError> {
    let owned = settings.clone();
    let result = tokio::task::spawn_blocking(move || check_fences(&owned)).await;
    let result = result.unwrap_or_else(|error| Err(io::Error::other(error)));
    result.map_err(LaunchError::io("check for fences of", &settings.run_directory))?
}

/// Whether any process holds a [`LaunchPermit`].
pub(super) fn is_admitted(run_directory: &Path) -> io::Result<bool> {
    match flock(File::open(run_directory)?, FlockOperation::NonBlockingLockShared) {
        Ok(()) => Ok(false),
        Err(rustix::io::Errno::WOULDBLOCK) => Ok(true),
        Err(error) => Err(error.into()),
    }
}

fn check_fences(settings: &VmSettings) -> io::Result<Result<LaunchPermit, LaunchError>> {
    let lock = File::open(&settings.run_directory)?;
    flock(&lock, FlockOperation::LockExclusive)?;
    let id = RunId { container: settings.container, epoch: settings.epoch };
    for directory in directories(settings)? {
        let fences = found(fences::list(&directory))?.unwrap_or_default();
        let fence = fences.iter().find(|fence| fence.runs.iter().any(|run| RunId::of(run) == id));
        if let Some(fence) = fence {
            let (container, epoch, fence) = (id.container, id.epoch, fence.number);
            tracing::warn!(%container, %epoch, %fence, "refusing to start a fenced run");
            let last_words = format!("this run is fenced on this host (fence {fence})");
            return Ok(Err(LaunchError::NotStarted { last_words }));
        }
    }
    Ok(Ok(LaunchPermit { _lock: lock }))
}

/// Returns the directories to check for fences: the keeper's local copies of the fences, and the
/// originals on the datastores of the run's disks, which the keeper may not have copied yet.
fn directories(settings: &VmSettings) -> io::Result<BTreeSet<PathBuf>> {
    let mut directories = BTreeSet::new();
    // The run directory is `<run>/<id>/<epoch>`. An inspection VM runs no container, so fences do
    // not apply to it.
    let run = settings.run_directory.ancestors().nth(2).filter(|_| settings.visits.is_none());
    let Some(run) = run else { return Ok(directories) };
    for entry in found(fs::read_dir(fences::copies(run)))?.into_iter().flatten() {
        directories.insert(entry?.path());
    }
    if let Some(host) = found(fs::read_to_string(run.join(HOST_FILE)))? {
        let host: HostId = host.parse().map_err(io::Error::other)?;
        // Find each datastore's root from the disk directories, which are
        // `<datastore>/containers/<id>` and `<datastore>/volumes/<folder>/<id>`.
        let volumes = settings.volumes.iter().filter_map(|disk| disk.directory.ancestors().nth(3));
        let datastores = volumes.chain(settings.directory.ancestors().nth(2));
        directories.extend(datastores.map(|datastore| fences::directory(datastore, host)));
    }
    Ok(directories)
}
