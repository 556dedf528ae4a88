//! The locations of a run's disks: those in its settings, updated for volumes that moved during the
//! run.
//!
//! ```text
//! <run>/<id>/<epoch>/copy.<serial>     link to the target disk of a volume mirror
//! <run>/<id>/<epoch>/disk.<serial>     the same link, after the VM has switched to that disk
//! <run>/<id>/<epoch>/exactly-one       the run became exactly-one after it started
//! ```
//!
//! Guarantees:
//! - A disk is recorded before the VM writes to it.
//! - Links are never followed, so no datastore is accessed.

use crate::vm_settings::VmSettings;
use berth_node_base::files::found;
use berth_node_hypervisor::disk_links::links;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

const EXACTLY_ONE: &str = "exactly-one";

/// Marks a running run as exactly-one for the keeper. A run becomes exactly-one when it gets its
/// own network address, which its saved settings do not show. Call this before that address is
/// used.
pub fn mark_exactly_one(run_directory: &Path) -> io::Result<()> {
    fs::write(run_directory.join(EXACTLY_ONE), "")
}

/// Returns whether the run was marked exactly-one after it started. An I/O error counts as marked.
pub(super) fn is_marked_exactly_one(run_directory: &Path) -> bool {
    run_directory.join(EXACTLY_ONE).try_exists().unwrap_or(true)
}

/// Returns, for each disk of the run, a path on that disk's datastore.
pub(super) fn paths(settings: &VmSettings, run_directory: &Path) -> io::Result<Vec<PathBuf>> {
    let mut paths = vec![settings.directory.clone()];
    for volume in &settings.volumes {
        let (copy, disk) = links(run_directory, &volume.volume.id.serial());
        // Read the `copy` link before the `disk` link. A finishing volume move renames the first to
        // the second, so the opposite order could miss both.
        paths.extend(found(fs::read_link(copy))?);
        paths.push(found(fs::read_link(disk))?.unwrap_or_else(|| volume.directory.clone()));
    }
    Ok(paths)
}
