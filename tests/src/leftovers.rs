//! Checks that a cell's datastores are clean after all container VMs and volumes are removed.

use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::cell::Cell;
use crate::wait;

/// Waits until no datastore holds any container VM, volume, spool or trash files. Removing a
/// container or volume frees its name immediately, but deletes its directory a little later.
pub fn await_none(cell: &Cell) {
    wait::until(Duration::from_secs(60), "no leftover files remain on the datastores", || {
        let left = list(cell);
        if left.is_empty() { Ok(()) } else { Err(format!("{left:?}")) }
    });
}

fn list(cell: &Cell) -> Vec<PathBuf> {
    let description = cell.description();
    let mut left = Vec::new();
    for datastore in description["datastores"].as_array().expect("a list of datastores") {
        let path = PathBuf::from(datastore["path"].as_str().expect("a path"));
        let folders = ["containers", "spool", "trash"].map(|folder| path.join(folder));
        // Each endpoint's folder under `volumes` is permanent, so look for leftovers inside those
        // folders.
        for folder in folders.into_iter().chain(entries(&path.join("volumes"))) {
            // Ignore the short-lived files that nodes write to probe their datastores.
            left.extend(entries(&folder).filter(|path| {
                let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
                !name.starts_with("probe-")
            }));
        }
    }
    left
}

fn entries(folder: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    std::fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path())
}
