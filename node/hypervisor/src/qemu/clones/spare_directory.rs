//! The directory of a spare VM that does not belong to a run yet.

use super::super::{nic_socket, process};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

/// A directory under `spares`, and the name of the VM in it.
///
/// Dropping it kills the VM and removes the directory, unless the VM and its pid file were handed
/// over to a run.
#[derive(Debug)]
pub struct SpareDirectory {
    pub path: PathBuf,
    pub name: String,
}

impl SpareDirectory {
    pub fn make(spares: &Path) -> io::Result<SpareDirectory> {
        let name = format!("berth-spare-{}", berth_node_base::randomness::word());
        let path = spares.join(&name);
        fs::create_dir_all(&path)?;
        Ok(SpareDirectory { path, name })
    }
}

impl Drop for SpareDirectory {
    fn drop(&mut self) {
        if let Err(error) = process::end_found(&self.path, &self.name) {
            let directory = self.path.display();
            tracing::error!(%directory, %error, "cannot stop a spare VM");
        }
        remove(&self.path);
    }
}

/// Kills the spares left by a previous node process and removes their directories. Returns the
/// number of VMs killed.
pub fn sweep(spares: &Path) -> usize {
    let mut ended = 0;
    for entry in fs::read_dir(spares).into_iter().flatten().flatten() {
        let directory = entry.path();
        match process::end_found(&directory, &entry.file_name().to_string_lossy()) {
            Ok(found) => ended += usize::from(found),
            Err(error) => {
                let directory = directory.display();
                tracing::warn!(%directory, %error, "cannot stop an orphaned spare VM");
            }
        }
        remove(&directory);
    }
    ended
}

fn remove(directory: &Path) {
    nic_socket::discard_of(directory);
    match fs::remove_dir_all(directory) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            let directory = directory.display();
            tracing::warn!(%directory, %error, "cannot remove the directory of a spare VM");
        }
        Ok(()) | Err(_) => {}
    }
}
