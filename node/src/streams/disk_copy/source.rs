//! The files of a disk that is copied offline. Blocks on the datastore.

use super::{BACKING_FILE, location};
use crate::output;
use crate::vm::migration::files;
use crate::volumes::markers::{self, REVERTING_FILE};
use crate::volumes::{OWNER_FILE, mirror_copy, refuse_later_epoch};
use berth_model::disk_copy::{DiskCopy, StoredDisk};
use berth_model::{Bytes, VolumeState};
use berth_node_base::files::found;
use berth_node_datastore::{Datastore, locks};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;

/// The files beside a volume's disk that are copied with it.
pub(super) const VOLUME_RECORDS: [&str; 2] = [OWNER_FILE, REVERTING_FILE];

pub(super) struct Source {
    /// Each file's name on the target, and its path here.
    pub files: Vec<(String, PathBuf)>,
    /// The space that the files occupy. Zero only if there are none.
    pub size: Bytes,
    /// No VM can write the disk while this file is open.
    _disk: Option<File>,
}

impl Source {
    /// Returns `None` if a VM has the disk open for writing. A disk that was never created has no files.
    pub fn open(
        datastore: &Datastore,
        copy: &DiskCopy,
        backing: Option<PathBuf>,
    ) -> io::Result<Option<Source>> {
        let (directory, disk_name) = location(datastore, &copy.disk)?;
        let disk = found(File::open(directory.join(disk_name)))?;
        // On a datastore that is not mounted, every disk seems to be missing.
        fs::metadata(datastore.trash())?;
        // A move by a host that reaches both datastores has committed, and only such a host can finish it.
        let has_moved = markers::moved_to(&directory)?.is_some();
        if has_moved || !disk.as_ref().map_or(Ok(true), locks::exclude_writers)? {
            return Ok(None);
        }
        let mut names = match &copy.disk {
            StoredDisk::Delta { .. } => found(files::list(&directory))?.unwrap_or_default(),
            StoredDisk::Volume(volume)
                if disk.is_none() && volume.state == VolumeState::Planned =>
            {
                Vec::new()
            }
            StoredDisk::Volume(volume) => {
                refuse_later_epoch(&directory, volume.epoch)?;
                if disk.is_none() {
                    return Err(io::Error::other(format!(
                        "the disk of volume {} is missing",
                        volume.name
                    )));
                }
                mirror_copy::mark_leaving(&directory, copy.to)?;
                let mut names = Vec::new();
                for name in VOLUME_RECORDS {
                    names.extend(directory.join(name).try_exists()?.then(|| name.to_owned()));
                }
                names
            }
        };
        names.extend(disk.is_some().then(|| disk_name.to_owned()));
        let mut files: Vec<_> =
            names.into_iter().map(|name| (name.clone(), directory.join(name))).collect();
        files
            .extend(backing.filter(|_| disk.is_some()).map(|path| (BACKING_FILE.to_owned(), path)));
        let sizes = files.iter().map(|(name, path)| match output::is_log(name.as_ref()) {
            true => Ok(output::stored_bytes(path)?.max(512)),
            false => Ok(fs::metadata(path)?.blocks().max(1) * 512),
        });
        let size = Bytes(sizes.sum::<io::Result<u64>>()?);
        Ok(Some(Source { files, size, _disk: disk }))
    }
}
