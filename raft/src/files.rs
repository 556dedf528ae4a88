//! Files as snapshots need them: written whole, renamed, listed, removed. On the system's disk, or on a
//! simulated one.
//!
//! Guarantees: what was written or renamed is synced when the call returns.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use berth_wire::planted::{self, Bug};
use raft_engine::env::{FileSystem, Handle};

use crate::log::SimulatedFiles;

/// The file operations that snapshots need.
#[derive(Clone, Debug)]
pub(crate) enum Files {
    Disk,
    Simulated(SimulatedFiles),
}

impl Files {
    pub(crate) fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        match self {
            Files::Disk => fs::read(path),
            Files::Simulated(files) => {
                let mut bytes = Vec::new();
                files.look(path)?.read_to_end(&mut bytes)?;
                Ok(bytes)
            }
        }
    }

    pub(crate) fn write(&self, path: &Path, parts: &[&[u8]]) -> io::Result<()> {
        match self {
            Files::Disk => {
                let mut file = File::create(path)?;
                parts.iter().try_for_each(|part| file.write_all(part))?;
                file.sync_all()
            }
            Files::Simulated(files) => {
                let file = Arc::new(files.create(path)?);
                file.truncate(0)?;
                let mut writer = files.new_writer(file.clone())?;
                parts.iter().try_for_each(|part| writer.write_all(part))?;
                if planted::is(Bug::SnapshotUnsynced) { Ok(()) } else { file.sync() }
            }
        }
    }

    /// Within one directory.
    pub(crate) fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        match self {
            Files::Disk => {
                fs::rename(from, to)?;
                to.parent().map_or(Ok(()), |directory| File::open(directory)?.sync_all())
            }
            Files::Simulated(files) => {
                files.rename(from, to)?;
                files.sync_names()
            }
        }
    }

    pub(crate) fn remove(&self, path: &Path) -> io::Result<()> {
        match self {
            Files::Disk => fs::remove_file(path),
            Files::Simulated(files) => files.delete(path),
        }
    }

    pub(crate) fn list(&self, directory: &Path) -> io::Result<Vec<PathBuf>> {
        match self {
            Files::Disk => fs::read_dir(directory)?.map(|entry| Ok(entry?.path())).collect(),
            Files::Simulated(files) => Ok(files.list(directory)),
        }
    }
}
