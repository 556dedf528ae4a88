//! Buffers the archive members that are not layers in an anonymous file on the datastore. Blocks on
//! the disk.
//!
//! Guarantees:
//! - The file disappears when the process exits, for any reason.
//! - Sections can be read concurrently.

use crate::LoadError;
use berth_node_base::files::is_full;
use berth_node_datastore::Datastore;
use berth_node_squashfs::StoreError;
use std::fs::{File, OpenOptions};
use std::io::{self, Read, Write as _};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::Path;
use std::sync::Arc;

const BUFFER_SIZE: usize = 64 << 10;

pub struct Spool {
    file: Arc<File>,
    length: u64,
}

impl Spool {
    pub fn create(datastore: &Datastore) -> Result<Spool, LoadError> {
        let file =
            anonymous_file(&datastore.spool()).map_err(|error| spool_error(datastore, error))?;
        Ok(Spool { file: Arc::new(file), length: 0 })
    }

    /// Appends all data from `from`, and returns the section that holds it.
    pub fn keep(&mut self, mut from: impl Read) -> Result<SpoolSection, StoreError> {
        let start = self.length;
        let mut buffer = vec![0; BUFFER_SIZE];
        loop {
            let count = from.read(&mut buffer).map_err(StoreError::Read)?;
            if count == 0 {
                let file = self.file.clone();
                return Ok(SpoolSection { file, position: start, end: self.length });
            }
            (&*self.file).write_all(&buffer[..count]).map_err(StoreError::Write)?;
            self.length += count as u64;
        }
    }
}

pub(super) fn spool_error(datastore: &Datastore, error: io::Error) -> LoadError {
    let name = &datastore.name;
    if is_full(&error) {
        // Ask the next image garbage collection to free space, even if the datastore is above its
        // free-space threshold.
        super::collect::request_space(datastore);
        LoadError::DatastoreFull { datastore: name.clone() }
    } else {
        LoadError::Io { what: format!("write to datastore `{name}`"), source: error }
    }
}

/// Creates an unlinked file, which disappears when it is closed.
pub(super) fn anonymous_file(directory: &Path) -> io::Result<File> {
    let path = directory.join(format!("archive-{}", berth_node_base::randomness::word()));
    let file =
        OpenOptions::new().read(true).write(true).create_new(true).mode(0o600).open(&path)?;
    std::fs::remove_file(&path)?;
    Ok(file)
}

/// A reader for a range of a file. A clone starts at the original's position.
#[derive(Clone)]
pub struct SpoolSection {
    file: Arc<File>,
    position: u64,
    end: u64,
}

impl SpoolSection {
    /// Returns a section for the first `length` bytes of `file`.
    pub fn of(file: Arc<File>, length: u64) -> SpoolSection {
        SpoolSection { file, position: 0, end: length }
    }

    pub fn len(&self) -> u64 {
        self.end - self.position
    }
}

impl Read for SpoolSection {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = usize::try_from(self.len()).unwrap_or(usize::MAX).min(buffer.len());
        let count = self.file.read_at(&mut buffer[..length], self.position)?;
        self.position += count as u64;
        Ok(count)
    }
}
