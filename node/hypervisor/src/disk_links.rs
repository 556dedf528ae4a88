//! Symlinks in a run's directory from which the keeper learns where a moved volume is stored.
//!
//! ```text
//! <run>/<id>/<epoch>/copy.<serial>     the disk that the volume is being mirrored to
//! <run>/<id>/<epoch>/disk.<serial>     the same disk, once the VM has switched to it
//! ```
//!
//! A link is created before the VM writes to its target.

use berth_node_base::files::found;
use std::path::{Path, PathBuf};
use std::{fs, io};

/// Records that the VM is about to mirror the volume with this serial number to `target`.
pub fn mirror_begins(run_directory: &Path, serial: &str, target: &Path) -> io::Result<()> {
    let (copy, _) = links(run_directory, serial);
    found(fs::remove_file(&copy))?;
    std::os::unix::fs::symlink(target, copy)
}

/// Records that the VM has switched to the copy (`with_copy`) or abandoned it. If recording fails,
/// the keeper continues to treat both disks as in use.
pub fn mirror_ends(run_directory: &Path, serial: &str, with_copy: bool) {
    let (copy, disk) = links(run_directory, serial);
    let result = if with_copy { fs::rename(&copy, disk) } else { fs::remove_file(&copy) };
    if let Err(error) = found(result) {
        tracing::warn!(link = %copy.display(), %error,
            "cannot record a volume's location for the keeper");
    }
}

/// The paths of the `copy` link and the `disk` link.
pub fn links(run_directory: &Path, serial: &str) -> (PathBuf, PathBuf) {
    (run_directory.join(format!("copy.{serial}")), run_directory.join(format!("disk.{serial}")))
}
