//! Implements raft-engine's file system traits on the simulated disk.

use std::fmt;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use raft_engine::env::{FileSystem, Handle, Permission, WriteExt};

use super::{Bytes, DirectoryChange, SimulatedDisk, SimulatedDiskContent, UnsyncedChange};

/// One process's view of the simulated disk. After that process has crashed, its operations have no
/// effect, including writes from destructors.
#[derive(Clone)]
pub struct SimulatedFiles {
    pub(super) disk: SimulatedDisk,
    pub(super) generation: u32,
}

impl fmt::Debug for SimulatedFiles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SimulatedFiles").field("life", &self.generation).finish_non_exhaustive()
    }
}

impl SimulatedFiles {
    /// Opens a file read-only.
    pub(crate) fn open_read_only(&self, path: &Path) -> io::Result<SimulatedFile> {
        self.open(path, Permission::ReadOnly)
    }

    /// Lists the files directly in `directory`.
    pub(crate) fn list(&self, directory: &Path) -> Vec<PathBuf> {
        let content = self.disk.content();
        let children = content.names.keys().filter(|path| path.parent() == Some(directory));
        children.cloned().collect()
    }

    /// Makes all directory changes durable.
    pub(crate) fn sync_names(&self) -> io::Result<()> {
        self.with_directory(|content| {
            content.sync_names();
            Ok(())
        })
    }

    fn with_directory(
        &self,
        work: impl FnOnce(&mut SimulatedDiskContent) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut content = self.disk.content();
        if content.generation != self.generation {
            return Ok(());
        }
        content.step()?;
        work(&mut content)
    }
}

impl FileSystem for SimulatedFiles {
    type Handle = SimulatedFile;
    type Reader = SimulatedFile;
    type Writer = SimulatedFile;

    fn create<P: AsRef<Path>>(&self, path: P) -> io::Result<SimulatedFile> {
        let path = path.as_ref();
        self.with_directory(|content| {
            if content.names.contains_key(path) {
                return Ok(());
            }
            content.last_file_id += 1;
            let file = content.last_file_id;
            content.files.insert(file, Bytes::default());
            content.change_directory(DirectoryChange::Made { path: path.to_owned(), file })
        })?;
        self.open(path, Permission::ReadWrite)
    }

    fn open<P: AsRef<Path>>(&self, path: P, _: Permission) -> io::Result<SimulatedFile> {
        let content = self.disk.content();
        let file = *content.names.get(path.as_ref()).ok_or(io::ErrorKind::NotFound)?;
        Ok(SimulatedFile { disk: self.disk.clone(), generation: self.generation, file, offset: 0 })
    }

    fn delete<P: AsRef<Path>>(&self, path: P) -> io::Result<()> {
        self.with_directory(|content| {
            content.change_directory(DirectoryChange::Gone(path.as_ref().to_owned()))
        })
    }

    fn rename<P: AsRef<Path>>(&self, from: P, to: P) -> io::Result<()> {
        let (from, to) = (from.as_ref().to_owned(), to.as_ref().to_owned());
        self.with_directory(|content| {
            content.change_directory(DirectoryChange::Renamed { from, to })
        })
    }

    fn new_reader(&self, handle: Arc<SimulatedFile>) -> io::Result<SimulatedFile> {
        Ok(handle.duplicate())
    }

    fn new_writer(&self, handle: Arc<SimulatedFile>) -> io::Result<SimulatedFile> {
        Ok(handle.duplicate())
    }
}

/// An open file on the simulated disk.
pub struct SimulatedFile {
    disk: SimulatedDisk,
    generation: u32,
    file: u64,
    offset: usize,
}

impl SimulatedFile {
    fn duplicate(&self) -> Self {
        Self { disk: self.disk.clone(), generation: self.generation, file: self.file, offset: 0 }
    }

    /// Applies a change to the file. Does nothing if the process that opened the file has crashed.
    fn change(&self, change: UnsyncedChange) -> io::Result<()> {
        let mut content = self.disk.content();
        if content.generation != self.generation {
            return Ok(());
        }
        let (used, capacity) = (content.used(), content.capacity);
        let bytes = content.files.get(&self.file).ok_or(io::ErrorKind::NotFound)?;
        let end = match &change {
            UnsyncedChange::Length(length) => *length,
            UnsyncedChange::Write { at, bytes } => at + bytes.len(),
        };
        let growth = end.saturating_sub(bytes.current.len());
        if growth > 0 && capacity.is_some_and(|capacity| used + growth as u64 > capacity) {
            // raft-engine recognises a full disk by the text "nospace" in the error message.
            return content.fail(io::Error::new(io::ErrorKind::StorageFull, "nospace"));
        }
        let step = content.step();
        if let Some(bytes) = content.files.get_mut(&self.file).filter(|_| step.is_ok()) {
            bytes.change(change);
        }
        step
    }
}

impl Handle for SimulatedFile {
    fn truncate(&self, offset: usize) -> io::Result<()> {
        self.change(UnsyncedChange::Length(offset))
    }

    fn file_size(&self) -> io::Result<usize> {
        let content = self.disk.content();
        Ok(content.files.get(&self.file).map_or(0, |bytes| bytes.current.len()))
    }

    fn sync(&self) -> io::Result<()> {
        let mut content = self.disk.content();
        if content.generation != self.generation {
            return Ok(());
        }
        content.step()?;
        let fails = std::mem::take(&mut content.failing_sync);
        let Some(bytes) = content.files.get_mut(&self.file) else { return Ok(()) };
        if fails {
            // After a failed sync, the written data stays readable, but the kernel marks the pages
            // clean and never writes them to disk. File length changes are in the file system's
            // journal and still reach the disk later.
            bytes.changes.retain(|change| matches!(change, UnsyncedChange::Length(_)));
            return content.fail(io::Error::other("input/output error"));
        }
        bytes.sync();
        content.sync_names();
        Ok(())
    }
}

impl Read for SimulatedFile {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let content = self.disk.content();
        let bytes = content.files.get(&self.file).map_or(&[][..], |bytes| &bytes.current);
        let remaining = bytes.get(self.offset..).unwrap_or_default();
        let length = remaining.len().min(into.len());
        into[..length].copy_from_slice(&remaining[..length]);
        self.offset += length;
        Ok(length)
    }
}

impl Write for SimulatedFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.change(UnsyncedChange::Write { at: self.offset, bytes: bytes.to_vec() })?;
        self.offset += bytes.len();
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Seek for SimulatedFile {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let (from, by) = match to {
            SeekFrom::Start(offset) => (offset, 0),
            SeekFrom::Current(by) => (self.offset as u64, by),
            SeekFrom::End(by) => (self.file_size()? as u64, by),
        };
        let offset = from.checked_add_signed(by).ok_or(io::ErrorKind::InvalidInput)?;
        self.offset = offset as usize;
        Ok(offset)
    }
}

impl WriteExt for SimulatedFile {
    fn truncate(&mut self, offset: usize) -> io::Result<()> {
        self.change(UnsyncedChange::Length(offset))?;
        self.offset = offset;
        Ok(())
    }

    fn allocate(&mut self, offset: usize, size: usize) -> io::Result<()> {
        let length = self.file_size()?.max(offset + size);
        self.change(UnsyncedChange::Length(length))
    }
}
