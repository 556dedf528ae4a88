//! File operations for snapshots, on the real disk or a simulated disk: read, write, rename, list
//! and remove.
//!
//! Guarantees: writes and renames are synced before the call returns.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use berth_wire::planted::{self, Bug};
use raft_engine::env::{FileSystem, Handle};

use crate::log::SimulatedFiles;

/// The file operations that snapshots need.
#[derive(Clone, Debug)]
pub(crate) enum SnapshotFiles {
    Disk,
    Simulated(SimulatedFiles),
}

impl SnapshotFiles {
    pub(crate) fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        match self {
            SnapshotFiles::Disk => fs::read(path),
            SnapshotFiles::Simulated(files) => {
                let mut bytes = Vec::new();
                files.open_read_only(path)?.read_to_end(&mut bytes)?;
                Ok(bytes)
            }
        }
    }

    pub(crate) fn write(&self, path: &Path, parts: &[&[u8]]) -> io::Result<()> {
        match self {
            SnapshotFiles::Disk => {
                let mut file = File::create(path)?;
                parts.iter().try_for_each(|part| file.write_all(part))?;
                file.sync_all()
            }
            SnapshotFiles::Simulated(files) => {
                let file = Arc::new(files.create(path)?);
                file.truncate(0)?;
                let mut writer = files.new_writer(file.clone())?;
                parts.iter().try_for_each(|part| writer.write_all(part))?;
                if planted::is(Bug::SnapshotUnsynced) { Ok(()) } else { file.sync() }
            }
        }
    }

    /// Renames a file. Both paths must be in the same directory.
    pub(crate) fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        match self {
            SnapshotFiles::Disk => {
                fs::rename(from, to)?;
                to.parent().map_or(Ok(()), |directory| File::open(directory)?.sync_all())
            }
            SnapshotFiles::Simulated(files) => {
                files.rename(from, to)?;
                files.sync_names()
            }
        }
    }

    pub(crate) fn remove(&self, path: &Path) -> io::Result<()> {
        match self {
            SnapshotFiles::Disk => fs::remove_file(path),
            SnapshotFiles::Simulated(files) => files.delete(path),
        }
    }

    pub(crate) fn list(&self, directory: &Path) -> io::Result<Vec<PathBuf>> {
        match self {
            SnapshotFiles::Disk => {
                fs::read_dir(directory)?.map(|entry| Ok(entry?.path())).collect()
            }
            SnapshotFiles::Simulated(files) => Ok(files.list(directory)),
        }
    }
}
