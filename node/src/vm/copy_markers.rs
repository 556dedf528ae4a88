//! The files that mark a directory as the target of an offline disk copy. Blocks on the datastore.
//!
//! ```text
//! <directory>/incoming    the move's token, locked by the attempt that writes the copy
//! <directory>/copied      the same file, renamed once the copy is complete and durable
//! ```

use berth_model::Epoch;
use berth_model::disk_copy::{failed_copy_epoch, is_failed_copy};
use berth_node_base::files::{found, read_bounded};
use std::io;
use std::path::Path;

pub const INCOMING_FILE: &str = "incoming";
pub const COPIED_FILE: &str = "copied";
pub const DELTA_FILE: &str = crate::replaced_disks::DELTA_FILE;

/// Whether an order with this epoch must spare a container's directory, because it is for a failed move and the
/// directory has a complete disk from elsewhere.
pub fn is_spared(directory: &Path, epoch: Epoch) -> io::Result<bool> {
    if !is_failed_copy(epoch) || directory.join(INCOMING_FILE).try_exists()? {
        return Ok(false);
    }
    match found(read_bounded(&directory.join(COPIED_FILE)))? {
        Some(token) => Ok(failed_copy_epoch(&token) != epoch),
        None => directory.join(DELTA_FILE).try_exists(),
    }
}
