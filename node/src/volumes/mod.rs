//! Volumes on datastores: the location and ownership of a run's disks. Blocks on datastores.
//!
//! ```text
//! <datastore>/volumes/<folder>/
//!     <volume id>/volume.json      the description, written before the disk exists
//!                 volume.qcow2     the disk, created by the hypervisor
//!                 owner.json       the last writer, and its volume epoch
//!                 moved.json       the new location, see `markers`
//!                 leaving          the target of a storage migration, see `mirror_copy`
//!                 reverting.json   a revert to a snapshot is incomplete, see `markers`
//!     <volume id>.lock             the job lock, see `job_lock`
//! ```
//!
//! Guarantees:
//! - A volume written under a higher epoch is neither mounted nor deleted.
//! - A partly reverted volume is not mounted.
//! - A volume directory can be moved or copied as it is, and contains everything another cell needs
//!   to adopt it.
//!
//! The disk's image lock, not this module, keeps two VMs from opening one disk. That lock is held
//! when the owner is written.

pub mod backups;
pub mod job_client;
pub(crate) mod job_lock;
pub(crate) mod markers;
pub mod mirror_copy;

use berth_model::volume::Mount;
use berth_model::{
    ContainerId, ContainerSpec, Epoch, Volume, VolumeId, VolumeMount, VolumePlace, VolumeState,
};
use berth_node_base::files::sync_directory;
use berth_node_base::json_file::JsonFormat;
use berth_node_base::qcow2;
use berth_node_datastore::{Datastore, Reached};
pub use berth_node_hypervisor::DISK_FILE;
use berth_node_hypervisor::{LaunchError, VolumeDisk};
use job_lock::VolumeJobLock;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

#[doc(hidden)]
pub use crate::compat::in_volumes::*;

pub(crate) const FORMAT: JsonFormat = JsonFormat(1);
pub(crate) const DESCRIPTION_FILE: &str = "volume.json";
pub(crate) const OWNER_FILE: &str = "owner.json";

/// The contents of `volume.json`.
#[derive(Serialize, Deserialize)]
struct VolumeDescription {
    volume: Volume,
}

/// The contents of a volume's `owner.json`: its last writer and the volume epoch of that write. The
/// container ID is only informational.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct VolumeOwnerRecord {
    volume_epoch: Epoch,
    container: ContainerId,
    epoch: Epoch,
}

/// Returns the disk volumes of `spec`, without duplicates and ordered by ID. An error names a
/// volume whose datastore this host cannot reach.
pub fn disks(reached: &Reached, spec: &ContainerSpec) -> Result<Vec<VolumeDisk>, String> {
    let mut disks = BTreeMap::new();
    for mount in spec.mounts() {
        let Mount::Volume(VolumeMount { volume: id, read_only, found, .. }) = mount else {
            continue;
        };
        let volume = *found.ok_or_else(|| format!("the cell has no volume {id}"))?;
        let VolumePlace::Disk { datastore, folder } = &volume.place else { continue };
        let Some(reached) = reached.get(datastore) else {
            let name = &volume.name;
            return Err(format!(
                "this host cannot reach datastore {datastore}, which holds volume {name}"
            ));
        };
        let directory = reached.volume(folder, id);
        let disk = disks.entry(id).or_insert(VolumeDisk { volume, directory, writes: false });
        disk.writes |= !read_only;
    }
    Ok(disks.into_values().collect())
}

/// Writes the `volume.json` of each new volume, and records that a volume has become shared.
/// Creates nothing for a volume whose disk should already exist.
pub fn describe(disks: &[VolumeDisk]) -> Result<(), LaunchError> {
    for disk in disks.iter().filter(|disk| disk.volume.state == VolumeState::Planned) {
        begin(disk).map_err(LaunchError::io("write the volume description in", &disk.directory))?;
    }
    for disk in disks.iter().filter(|disk| disk.volume.is_shared()) {
        let found = FORMAT.read::<VolumeDescription>(&disk.directory.join(DESCRIPTION_FILE));
        if let Ok(Some(VolumeDescription { volume })) = found
            && !volume.is_shared()
        {
            let shared = Volume { options: disk.volume.options.clone(), ..volume };
            // Only log a failure to update `volume.json`, as on a full datastore. The file is
            // needed only to adopt the volume later, so the container can still start.
            if let Err(error) = describe_in(&disk.directory, shared) {
                tracing::warn!(volume = %disk.volume.id, %error, "cannot update volume.json");
            }
        }
    }
    Ok(())
}

pub(crate) fn begin(disk: &VolumeDisk) -> io::Result<()> {
    if disk.directory.join(DESCRIPTION_FILE).try_exists()? {
        return Ok(());
    }
    make_directory(&disk.directory)?;
    describe_in(&disk.directory, disk.volume.clone())
}

pub(crate) fn make_directory(directory: &Path) -> io::Result<()> {
    fs::create_dir_all(directory)?;
    // Sync the parents too, so that the volume's and the folder's directory entries survive a power
    // loss.
    directory.ancestors().skip(1).take(2).try_for_each(sync_directory)
}

/// Writes the volume's description to `volume.json` in `directory`, omitting its snapshots, backups
/// and job.
pub(crate) fn describe_in(directory: &Path, volume: Volume) -> io::Result<()> {
    let volume = Volume { snapshots: Vec::new(), backups: BTreeMap::new(), job: None, ..volume };
    FORMAT.write(&directory.join(DESCRIPTION_FILE), &VolumeDescription { volume }, true)
}

/// Claims the volumes before the guest mounts them, and writes the owner file of each writable
/// volume. Fails if a volume was written under a higher epoch, is partially reverted or has been
/// moved.
pub fn claim(disks: &[VolumeDisk], container: ContainerId, epoch: Epoch) -> Result<(), String> {
    for disk in disks {
        let Volume { name, epoch: volume_epoch, .. } = &disk.volume;
        let failed = |error: io::Error| format!("volume {name}: {error}");
        refuse_later_epoch(&disk.directory, *volume_epoch).map_err(failed)?;
        markers::refuse_partial_revert(&disk.directory).map_err(failed)?;
        if markers::moved_to(&disk.directory).map_err(failed)?.is_some() {
            return Err(format!("volume {name} was just moved; start the container again"));
        }
        if disk.writes {
            let owner = VolumeOwnerRecord { volume_epoch: *volume_epoch, container, epoch };
            FORMAT.write(&disk.directory.join(OWNER_FILE), &owner, true).map_err(failed)?;
        }
    }
    Ok(())
}

/// Moves a volume's directory to the trash. Returns its path there, or `None` if it did not exist.
pub fn remove(
    datastore: &Datastore,
    folder: &str,
    id: VolumeId,
    epoch: Epoch,
) -> io::Result<Option<PathBuf>> {
    // Take the job lock, because an abandoned attempt at the volume's last job may still be
    // running.
    let lock = VolumeJobLock::take(datastore, folder, id)?;
    let lock = lock.ok_or_else(|| io::Error::other("a job on the volume is still running"))?;
    let directory = datastore.volume(folder, id);
    refuse_later_epoch(&directory, epoch)?;
    delete(datastore.move_to_trash(&datastore.container(ContainerId::of_volume_inspection(id)))?)?;
    let trash_path = datastore.move_to_trash(&directory)?;
    lock.end();
    Ok(trash_path)
}

/// Runs `work` on the blocking thread pool.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    tokio::task::spawn_blocking(work).await.unwrap_or_else(|panic| Err(io::Error::other(panic)))
}

/// Deletes a directory that [`Datastore::move_to_trash`] moved to the trash.
pub fn delete(trash_path: Option<PathBuf>) -> io::Result<()> {
    match trash_path.map(fs::remove_dir_all) {
        // A starting node empties the trash, so the directory may already be gone.
        Some(Err(error)) if error.kind() != io::ErrorKind::NotFound => Err(error),
        Some(_) | None => Ok(()),
    }
}

/// Removes the files in `directory` whose names satisfy `matches`. A file that another process
/// removes concurrently is not an error.
pub(crate) fn remove_files(directory: &Path, matches: impl Fn(&str) -> bool) -> io::Result<()> {
    let entries = match fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        entries => entries?,
    };
    for entry in entries {
        let entry = entry?;
        if matches(&entry.file_name().to_string_lossy()) {
            match fs::remove_file(entry.path()) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                Ok(()) | Err(_) => {}
            }
        }
    }
    Ok(())
}

/// Fails if the disk was written under a higher epoch than `epoch`.
pub(crate) fn refuse_later_epoch(directory: &Path, epoch: Epoch) -> io::Result<()> {
    match owner(directory)?.filter(|owner| owner.volume_epoch > epoch) {
        None => Ok(()),
        Some(VolumeOwnerRecord { volume_epoch, container, .. }) => Err(io::Error::other(format!(
            "the disk was written under the later epoch {} by container {}, but this is epoch {}; \
             check whether another cell uses the volume",
            volume_epoch.0,
            container.short(),
            epoch.0
        ))),
    }
}

pub(crate) fn owner(directory: &Path) -> io::Result<Option<VolumeOwnerRecord>> {
    let path = directory.join(OWNER_FILE);
    FORMAT.read(&path).map_err(|error| {
        io::Error::new(error.kind(), format!("cannot read {}: {error}", path.display()))
    })
}

/// Returns the volumes in a datastore folder with their current location, size and epoch, which may
/// differ from the values in their `volume.json`. Skips volumes that have no disk or were moved
/// away, and logs and skips unreadable volumes.
pub fn find(datastore: &Datastore, folder: &str) -> io::Result<Vec<Volume>> {
    let entries = match fs::read_dir(datastore.volumes(folder)) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(error),
    };
    let mut volumes = Vec::new();
    for entry in entries {
        let name = entry?.file_name();
        let Some(id) = name.to_str().and_then(|name| name.parse().ok()) else { continue };
        match inspect_volume(datastore, folder, id) {
            Ok(volume) => volumes.extend(volume),
            Err(error) => {
                let datastore = &datastore.name;
                tracing::warn!(datastore, folder, volume = %id, %error,
                    "skipping an unreadable volume");
            }
        }
    }
    volumes.sort_by_key(|volume| volume.id);
    Ok(volumes)
}

/// Reads one volume. Returns `None` if it is only partially created or has been moved.
fn inspect_volume(datastore: &Datastore, folder: &str, id: VolumeId) -> io::Result<Option<Volume>> {
    let directory = datastore.volume(folder, id);
    let Some(volume) = described(datastore, folder, id)? else { return Ok(None) };
    if markers::moved_to(&directory)?.is_some() {
        return Ok(None);
    }
    let disk = match qcow2::header(&directory.join(DISK_FILE)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        disk => disk?,
    };
    if !disk.stands_alone {
        return Err(io::Error::other("the disk depends on a backing file"));
    }
    Ok(Some(Volume { size: disk.size, ..volume }))
}

/// Reads a volume's description, with its current location and epoch.
pub(crate) fn described(
    datastore: &Datastore,
    folder: &str,
    id: VolumeId,
) -> io::Result<Option<Volume>> {
    let directory = datastore.volume(folder, id);
    let Some(VolumeDescription { volume }) = FORMAT.read(&directory.join(DESCRIPTION_FILE))? else {
        return Ok(None);
    };
    let epoch = owner(&directory)?.map_or(volume.epoch, |owner| owner.volume_epoch);
    let place = VolumePlace::Disk { datastore: datastore.id, folder: folder.to_owned() };
    Ok(Some(Volume { id, place, epoch, state: VolumeState::Ready, ..volume }))
}

#[cfg(test)]
mod tests;
