//! The directory that receives an offline copy of a disk. Blocks on the datastore.
//!
//! Guarantees:
//! - A complete disk is never replaced, however late an attempt of an earlier leader arrives.
//! - The directory is created once. An attempt fails if the cell's clean-up deletes it meanwhile.

use super::source::VOLUME_RECORDS;
use super::{BACKING_FILE, location};
use crate::vm::copy_markers::{COPIED_FILE, DELTA_FILE, INCOMING_FILE};
use crate::vm::migration::files::is_transferred;
use crate::volumes::{self, DISK_FILE, markers, mirror_copy};
use berth_model::VolumePlace;
use berth_model::disk_copy::{DiskCopy, FileChunk, StoredDisk};
use berth_node_base::files::{found, read_bounded, sync_directory};
use berth_node_datastore::Datastore;
use rustix::fs::{FlockOperation, flock};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

pub(super) struct Target {
    pub datastore: Arc<Datastore>,
    pub copy: DiskCopy,
    pub directory: PathBuf,
    marker: File,
}

impl Target {
    /// Returns `None` if this move's copy is already complete. Fails with `WouldBlock` while another
    /// attempt is writing it.
    pub fn begin(datastore: Arc<Datastore>, copy: DiskCopy) -> io::Result<Option<Target>> {
        let (directory, disk_name) = location(&datastore, &copy.disk)?;
        let marker_path = directory.join(INCOMING_FILE);
        // Lock first: the attempt that holds the lock may be about to complete the copy.
        let earlier = found(File::options().write(true).open(&marker_path))?;
        earlier.as_ref().map(lock).transpose()?;
        let token = found(read_bounded(&directory.join(COPIED_FILE)))?;
        if token.as_deref() == Some(copy.token.as_bytes()) {
            return Ok(None);
        }
        let has_disk = match &copy.disk {
            StoredDisk::Delta { .. } => {
                token.is_some() || directory.join(disk_name).try_exists()?
            }
            StoredDisk::Volume(_) => markers::holds_volume(&directory)?,
        };
        if has_disk && !marker_path.try_exists()? {
            if copy.token.is_empty() {
                return Ok(None);
            }
            return Err(io::Error::other(format!(
                "{} already holds a disk, which may be the newer one; compare the two, and move the wrong \
                 one off its datastore",
                directory.display()
            )));
        }
        volumes::delete(datastore.move_to_trash(&directory)?)?;
        volumes::make_directory(&directory)?;
        let marker = File::create_new(&marker_path)?;
        lock(&marker)?;
        marker.write_all_at(copy.token.as_bytes(), 0)?;
        sync_directory(&directory)?;
        Ok(Some(Target { datastore, copy, directory, marker }))
    }

    pub fn write(&self, FileChunk { name, offset, bytes }: &FileChunk) -> io::Result<()> {
        let name = name.as_str();
        let is_expected = match self.copy.disk {
            StoredDisk::Delta { .. } => {
                [DELTA_FILE, BACKING_FILE].contains(&name) || is_transferred(name)
            }
            StoredDisk::Volume(_) => name == DISK_FILE || VOLUME_RECORDS.contains(&name),
        };
        if !is_expected {
            return Err(io::Error::other("the source sent an unexpected file"));
        }
        self.check_owned()?;
        let file = File::options()
            .write(true)
            .create(true)
            .truncate(false)
            .open(self.directory.join(name))?;
        if bytes.is_empty() {
            return file.set_len(*offset);
        }
        file.write_all_at(bytes, *offset)
    }

    /// Makes the copy durable, and marks it as complete.
    pub fn finish(&self) -> io::Result<()> {
        self.check_owned()?;
        let directory = &self.directory;
        found(fs::remove_file(directory.join(BACKING_FILE)))?;
        let files = fs::read_dir(directory)?.map(|entry| Ok(entry?.path()));
        let mut files: Vec<PathBuf> = files.collect::<io::Result<_>>()?;
        files.retain(|path| !path.ends_with(INCOMING_FILE));
        if files.is_empty() {
            return self.discard();
        }
        // The files are opened for writing, so that NFS reports any failed write.
        files.iter().try_for_each(|path| File::options().write(true).open(path)?.sync_all())?;
        self.marker.sync_all()?;
        if let StoredDisk::Volume(volume) = &self.copy.disk {
            let mut volume = volume.as_ref().clone();
            if let VolumePlace::Disk { datastore, .. } = &mut volume.place {
                *datastore = self.copy.to;
            }
            // If the move fails, the volume stays on its source, and this copy must be deletable. The leader
            // removes the link before the source is deleted.
            mirror_copy::mark_leaving(directory, self.copy.from)?;
            volumes::describe_in(directory, volume)?;
        }
        fs::rename(directory.join(INCOMING_FILE), directory.join(COPIED_FILE))?;
        sync_directory(directory)
    }

    /// Deletes the copy, unless it is complete or belongs to another attempt.
    pub fn discard(&self) -> io::Result<()> {
        match self.check_owned() {
            Ok(()) => volumes::delete(self.datastore.move_to_trash(&self.directory)?),
            Err(_) => Ok(()),
        }
    }

    fn check_owned(&self) -> io::Result<()> {
        let inode = |path: &Path| found(fs::metadata(path)).map(|file| file.map(|it| it.ino()));
        match inode(&self.directory.join(INCOMING_FILE))? == Some(self.marker.metadata()?.ino()) {
            true => Ok(()),
            false => Err(io::Error::other("its directory was deleted")),
        }
    }
}

fn lock(marker: &File) -> io::Result<()> {
    Ok(flock(marker, FlockOperation::NonBlockingLockExclusive)?)
}
