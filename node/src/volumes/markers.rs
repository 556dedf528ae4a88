//! Files in a volume's directory that record a move or an unfinished revert. A VM must not use
//! the disk while one of them exists.

use super::{DESCRIPTION_FILE, FORMAT};
use berth_model::DatastoreId;
use berth_node_hypervisor::DISK_FILE;
use serde::{Deserialize, Serialize};
use std::io;
use std::path::Path;

pub const MOVED_FILE: &str = "moved.json";

/// The contents of `moved.json`.
#[derive(Serialize, Deserialize)]
pub struct MoveRecord {
    pub to: DatastoreId,
}

/// Returns the datastore to which the volume in `directory` was moved, or `None` if it was not
/// moved.
pub fn moved_to(directory: &Path) -> io::Result<Option<DatastoreId>> {
    Ok(FORMAT.read::<MoveRecord>(&directory.join(MOVED_FILE))?.map(|moved| moved.to))
}

/// Returns whether the directory holds a complete volume, and not the leftovers of a move.
pub fn holds_volume(directory: &Path) -> io::Result<bool> {
    Ok(directory.join(DESCRIPTION_FILE).try_exists()?
        && directory.join(DISK_FILE).try_exists()?
        && moved_to(directory)?.is_none())
}

pub const REVERTING_FILE: &str = "reverting.json";

/// The contents of `reverting.json`.
#[derive(Serialize, Deserialize)]
pub struct RevertRecord {
    pub snapshot: String,
}

/// Fails if the disk in this directory may be partially reverted.
pub fn refuse_partial_revert(directory: &Path) -> io::Result<()> {
    match pending_revert(directory)? {
        None => Ok(()),
        Some(RevertRecord { snapshot }) => {
            Err(io::Error::other(incomplete_revert_message(&snapshot)))
        }
    }
}

pub fn pending_revert(directory: &Path) -> io::Result<Option<RevertRecord>> {
    FORMAT.read(&directory.join(REVERTING_FILE))
}

pub fn incomplete_revert_message(snapshot: &str) -> String {
    format!(
        "the revert to snapshot {snapshot} is incomplete; restore the volume again from any \
         snapshot or backup"
    )
}
