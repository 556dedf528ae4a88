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

/// Records the end of a volume's mirroring: the VM has switched to the copy (`with_copy`) or
/// abandoned the copy. If recording fails, the keeper continues to treat both the original disk and
/// the copy as in use.
pub fn mirror_ends(run_directory: &Path, serial: &str, with_copy: bool) {
    let (copy, disk) = links(run_directory, serial);
    let result = if with_copy { fs::rename(&copy, disk) } else { fs::remove_file(&copy) };
    if let Err(error) = found(result) {
        tracing::warn!(link = %copy.display(), %error,
            "cannot record a volume's location for the keeper");
    }
}

/// Returns the paths of a volume's two symlinks: `copy.<serial>` points to the destination while
/// the volume is being mirrored, and `disk.<serial>` once the VM has switched to that destination.
pub fn links(run_directory: &Path, serial: &str) -> (PathBuf, PathBuf) {
    (run_directory.join(format!("copy.{serial}")), run_directory.join(format!("disk.{serial}")))
}
