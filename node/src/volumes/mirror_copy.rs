//! The mirror copy of a volume that moves with a migration, and so exists on two datastores for a
//! while. Blocks on datastores.
//!
//! ```text
//!  source: `leaving`, a link to the other datastore ─► deleted once the cell records the move
//!  target: directory with owner ─► disk is mirrored ─► `volume.json`, once the run has arrived
//! ```
//!
//! Guarantees:
//! - The cell, not a file, determines which copy is the volume. Deleting the other copy therefore
//!   needs neither host of the migration.
//! - A copy cannot be adopted until it is the volume.

use super::job_lock::VolumeJobLock;
use super::{DESCRIPTION_FILE, delete, describe_in, disks, make_directory, markers};
use berth_model::migration::Copies;
use berth_model::{ContainerSpec, DatastoreId, VolumePlace};
use berth_node_base::files::sync_directory;
use berth_node_datastore::{Datastore, Reached};
use berth_node_hypervisor::VolumeDisk;
use std::fs;
use std::io;
use std::path::Path;
use std::sync::Arc;

const LEAVING_LINK: &str = "leaving";

/// This host's copy of a volume that a live migration mirrors to another datastore.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MirrorCopy {
    pub disk: VolumeDisk,
    datastore: Arc<Datastore>,
    /// The datastore to which the volume is copied.
    to: DatastoreId,
}

/// The directory that receives a migrating volume's data. Other jobs on the volume are locked out
/// while this value exists.
#[derive(Debug)]
pub struct CopyDirectory {
    mirror: MirrorCopy,
    lock: VolumeJobLock,
}

/// Returns the volumes of `spec` that the migration copies. Returns none if this host cannot reach
/// all of the container's volumes.
pub fn of(reached: &Reached, spec: &ContainerSpec, copies: &Copies) -> Vec<MirrorCopy> {
    let mirror = |disk: VolumeDisk| {
        let to = copies.of_volume(disk.volume.id)?;
        Some(MirrorCopy { datastore: reached.get(&disk.volume.datastore()?)?.clone(), disk, to })
    };
    disks(reached, spec).unwrap_or_default().into_iter().filter_map(mirror).collect()
}

/// Makes the migrated copy the authoritative volume by writing `volume.json`. Idempotent, even
/// after the volume has moved elsewhere.
pub fn mark_arrived(disk: &VolumeDisk) -> io::Result<()> {
    if disk.path().try_exists()? && !disk.directory.join(DESCRIPTION_FILE).try_exists()? {
        describe_in(&disk.directory, disk.volume.clone())?;
    }
    Ok(())
}

/// Returns whether the volume in `directory` was copied to the datastore `home`.
pub fn has_left(directory: &Path, home: DatastoreId) -> io::Result<bool> {
    match fs::read_link(directory.join(LEAVING_LINK)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        link_target => Ok(link_target? == Path::new(&home.to_string())),
    }
}

/// Allows the deletion of the volume in `directory` once the cell records it on the datastore `home`.
pub(crate) fn mark_leaving(directory: &Path, home: DatastoreId) -> io::Result<()> {
    super::remove_files(directory, |name| name == LEAVING_LINK)?;
    std::os::unix::fs::symlink(home.to_string(), directory.join(LEAVING_LINK))?;
    sync_directory(directory)
}

/// Undoes [`mark_leaving`] for the datastore `source`.
pub(crate) fn keep(directory: &Path, source: DatastoreId) -> io::Result<()> {
    if has_left(directory, source)? {
        super::remove_files(directory, |name| name == LEAVING_LINK)?;
        sync_directory(directory)?;
    }
    Ok(())
}

impl MirrorCopy {
    /// Marks the source volume as moving to another datastore. Call this before sending any of the
    /// volume's data. The marker is a symlink, which needs no data block, so a volume can leave a
    /// full datastore.
    pub fn mark_leaving(&self) -> io::Result<()> {
        mark_leaving(&self.disk.directory, self.to)
    }

    /// Creates and locks an empty directory to receive the migrating volume. Fails if the directory
    /// already holds a volume.
    pub fn create_directory(self) -> io::Result<CopyDirectory> {
        let VolumeDisk { volume, directory, .. } = &self.disk;
        let refused = |why| io::Error::other(format!("{} {why}", directory.display()));
        let VolumePlace::Disk { folder, .. } = &volume.place else {
            return Err(refused("is not a disk volume"));
        };
        let lock = VolumeJobLock::take(&self.datastore, folder, volume.id)?;
        let lock = lock.ok_or_else(|| refused("is locked by another job"))?;
        if markers::holds_volume(directory)? {
            return Err(refused("already holds a volume; adopt or delete it"));
        }
        delete(self.datastore.move_to_trash(directory)?)?;
        make_directory(directory)?;
        Ok(CopyDirectory { mirror: self, lock })
    }
}

impl CopyDirectory {
    /// Deletes the volume copy of a migration that will not complete. The cleanup that the cell
    /// orders is not enough, because it may have run before the copy was created.
    pub fn discard(self) -> io::Result<()> {
        delete(self.mirror.datastore.move_to_trash(&self.mirror.disk.directory)?)?;
        self.lock.end();
        Ok(())
    }
}

#[doc(hidden)]
pub use crate::compat::in_volumes_mirror_copy::*;
