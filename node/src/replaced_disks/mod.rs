//! The disks that failovers and restores have replaced. Blocks on datastores.
//!
//! ```text
//! <datastore>/replaced/<time>-<container id>/     the container VM's former directory
//! <datastore>/replaced/<time>-<volume id>/        the former volume.qcow2, with its snapshots
//! ```
//!
//! Guarantees: no step copies data, every step can be repeated, and a crash between two steps loses
//! neither disk. `expiry` deletes them.

pub(crate) mod expiry;
#[cfg(test)]
mod tests;

use crate::volumes::markers::REVERTING_FILE;
use crate::volumes::{self, DISK_FILE};
use berth_model::replaced_disk::{DiskOwner, ReplacedDisk, ReplacedDiskId};
use berth_model::{Bytes, ContainerId, Timestamp, VolumeId};
use berth_node_base::clock;
use berth_node_base::files::{found, sync_directory};
use berth_node_datastore::{Datastore, locks};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

pub(crate) const DELTA_FILE: &str = "delta.qcow2";
const DIRECTORY: &str = "replaced";

/// Returns the replaced disks, oldest first.
pub(crate) fn list(datastore: &Datastore) -> io::Result<Vec<ReplacedDisk>> {
    let mut disks = Vec::new();
    for name in names_in(&datastore.path.join(DIRECTORY))? {
        let Some(id) = ReplacedDiskId::parse(&name) else { continue };
        disks.push(ReplacedDisk { id, size: used_by(&path_of(&datastore.path, id))? });
    }
    check_mounted(datastore)?;
    disks.sort_by_key(|disk| disk.id);
    Ok(disks)
}

pub(crate) fn delete(datastore: &Datastore, id: ReplacedDiskId) -> io::Result<()> {
    volumes::delete(datastore.move_to_trash(&path_of(&datastore.path, id))?)
}

pub(crate) fn delete_of_volume(datastore: &Datastore, volume: VolumeId) -> io::Result<()> {
    let mut own =
        list(datastore)?.into_iter().filter(|it| it.id.owner == DiskOwner::Volume(volume));
    own.try_for_each(|disk| delete(datastore, disk.id))
}

/// Makes a container VM's `directory` a replaced disk, unless it is missing or empty.
pub(crate) fn keep_delta(directory: &Path, container: ContainerId) -> io::Result<()> {
    let root = directory.ancestors().nth(2).ok_or(io::ErrorKind::InvalidInput)?;
    if names_in(directory)?.is_empty() {
        found(fs::remove_dir(directory))?;
        // This fails if the datastore is not mounted.
        return sync_directory(&root.join("containers"));
    }
    let mut id = ReplacedDiskId {
        replaced_at: clock::now().max(clock::cell_time()),
        owner: DiskOwner::Container(container),
    };
    while path_of(root, id).try_exists()? {
        id.replaced_at.0 += 1;
    }
    fs::create_dir_all(root.join(DIRECTORY))?;
    sync_directory(root)?;
    rename_durably(directory, &path_of(root, id))
}

pub(crate) fn check_delta_exchange(datastore: &Datastore, id: ReplacedDiskId) -> io::Result<()> {
    let DiskOwner::Container(container) = id.owner else {
        return Err(io::ErrorKind::InvalidInput.into());
    };
    check_exchange(datastore, &datastore.container(container), id)
}

/// Fails if the disk in `home` would be deleted early once it has been exchanged for `id`.
fn check_exchange(datastore: &Datastore, home: &Path, id: ReplacedDiskId) -> io::Result<()> {
    expiry::check_room(datastore, used_by(home)?.0, Some(id))
}

/// Exchanges a container VM's directory, if it has one here, for the replaced disk.
pub(crate) fn bring_back_delta(datastore: &Datastore, id: ReplacedDiskId) -> io::Result<()> {
    let DiskOwner::Container(container) = id.owner else {
        return Err(io::ErrorKind::InvalidInput.into());
    };
    let (kept, home) = (path_of(&datastore.path, id), datastore.container(container));
    fs::metadata(&kept)?;
    let current = found(File::open(home.join(DELTA_FILE)))?;
    if !current.as_ref().map_or(Ok(true), locks::exclude_writers)? {
        return Err(io::Error::other("the container's disk is in use"));
    }
    keep_delta(&home, container)?;
    rename_durably(&kept, &home)
}

/// Renames the file `new` over the disk in the volume directory `home`, which is kept as `id`. Returns
/// whether there was a disk to keep. A repeated job keeps the disk from before its first attempt.
pub(crate) fn replace_volume(
    datastore: &Datastore,
    home: &Path,
    new: &Path,
    id: ReplacedDiskId,
) -> io::Result<bool> {
    let (kept, has_disk) = (path_of(&datastore.path, id), home.join(DISK_FILE).try_exists()?);
    if has_disk && !kept.join(DISK_FILE).try_exists()? {
        volumes::make_directory(&kept)?;
        found(fs::copy(home.join(REVERTING_FILE), kept.join(REVERTING_FILE)))?;
        fs::hard_link(home.join(DISK_FILE), kept.join(DISK_FILE))?;
        sync_directory(&kept)?;
    }
    rename_durably(new, &home.join(DISK_FILE))?;
    Ok(has_disk)
}

/// Exchanges the disk in the volume directory `home` for the replaced disk `id`. `since` identifies the job.
pub(crate) fn bring_back_volume(
    datastore: &Datastore,
    home: &Path,
    id: ReplacedDiskId,
    since: Timestamp,
) -> io::Result<()> {
    let (kept, next) = (path_of(&datastore.path, id), ReplacedDiskId { replaced_at: since, ..id });
    if kept.join(DISK_FILE).try_exists()? {
        if !path_of(&datastore.path, next).try_exists()? {
            check_exchange(datastore, home, id)?;
        }
        replace_volume(datastore, home, &kept.join(DISK_FILE), next)?;
    } else {
        let inode = |directory: &Path| {
            Ok::<_, io::Error>(found(fs::metadata(directory.join(DISK_FILE)))?.map(|it| it.ino()))
        };
        let previous = inode(&path_of(&datastore.path, next))?;
        if previous.is_none() || previous == inode(home)? {
            return Err(io::Error::other("the replaced disk has been deleted"));
        }
    }
    // The marker of an incomplete revert stays with its disk.
    if kept.try_exists()?
        && found(fs::copy(kept.join(REVERTING_FILE), home.join(REVERTING_FILE)))?.is_none()
    {
        found(fs::remove_file(home.join(REVERTING_FILE)))?;
    }
    delete(datastore, id)
}

/// Returns the names in a directory, or none if it is missing.
pub(crate) fn names_in(directory: &Path) -> io::Result<Vec<String>> {
    let entries = found(fs::read_dir(directory))?.into_iter().flatten();
    entries.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
}

/// On a datastore that is not mounted, every file seems to be missing.
pub(crate) fn check_mounted(datastore: &Datastore) -> io::Result<()> {
    fs::metadata(datastore.path.join(berth_node_datastore::MARKER)).map(drop)
}

fn used_by(directory: &Path) -> io::Result<Bytes> {
    let size = |name| {
        let path = directory.join(name);
        let bytes = match path.file_name().is_some_and(crate::output::is_log) {
            true => crate::output::stored_bytes(&path),
            false => fs::metadata(&path).map(|it| it.blocks() * 512),
        };
        Ok(found(bytes)?.unwrap_or(0))
    };
    names_in(directory)?.into_iter().map(size).sum::<io::Result<u64>>().map(Bytes)
}

fn path_of(root: &Path, id: ReplacedDiskId) -> PathBuf {
    root.join(DIRECTORY).join(id.to_string())
}

fn rename_durably(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to)?;
    [to, from].into_iter().filter_map(Path::parent).try_for_each(sync_directory)
}
