//! Transfers a run's files during a storage migration: the files beside its delta disk, and the
//! base disk that the guest has mounted.
//!
//! Guarantees:
//! - Every log byte has the same offset on both hosts, so readers can continue.
//! - Trimmed output takes no space.
//! - A target writes only the expected file names.
//!
//! Writable disks are copied elsewhere.

use super::ChannelEnd;
use super::MigrationError;
use super::sending::IDLE_TIMEOUT;
use crate::output;
use crate::vm::records::{BASE_FILE, off_thread};
use berth_model::Bytes;
use berth_model::handover::Handover;
use berth_model::stream::DATA_MAX;
use berth_node_base::files::sync_directory;
use rustix::fs::{SeekFrom, seek};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::time::timeout;

/// Temporary name of a base disk that is still being received.
pub(super) const BASE_INCOMING: &str = "base.coming";

/// The offset up to which the source has sent each file, by the file's name on the target.
#[derive(Debug, Default)]
pub(super) struct OutgoingFiles(BTreeMap<String, u64>);

/// The target's state of the file transfer.
#[derive(Debug)]
pub(super) struct IncomingFiles {
    directory: PathBuf,
    /// Files that were written but not yet synced.
    written: BTreeSet<String>,
}

impl OutgoingFiles {
    /// Sends the unsent part of a file up to its current length, at no more than `bandwidth` bytes
    /// per second.
    pub async fn send(
        &mut self,
        channel: &mut ChannelEnd,
        (name, path): (&str, &Path),
        bandwidth: Option<Bytes>,
    ) -> Result<(), MigrationError> {
        let mut end = u64::MAX;
        loop {
            let (path, from) = (path.to_owned(), self.0.get(name).copied().unwrap_or(0));
            let chunk = off_thread(move || next_chunk(&path, from)).await;
            let (offset, bytes, length) = chunk.map_err(MigrationError::SourceDatastore)?;
            let count = bytes.len() as u64;
            // Stop at the length that the file had when this call began, because the guest may
            // append to it faster than it is sent.
            end = end.min(length);
            self.0.insert(name.to_owned(), offset + count);
            let chunk = Handover::File { name: name.to_owned(), offset, bytes };
            timeout(IDLE_TIMEOUT, channel.send(chunk))
                .await
                .map_err(|_| MigrationError::TargetUnresponsive)??;
            if let Some(bandwidth) = bandwidth {
                let micros = count * 1_000_000 / bandwidth.0.max(1);
                tokio::time::sleep(Duration::from_micros(micros)).await;
            }
            if count == 0 || offset + count >= end {
                return Ok(());
            }
        }
    }
}

impl IncomingFiles {
    pub fn new(directory: &Path) -> IncomingFiles {
        IncomingFiles { directory: directory.to_owned(), written: BTreeSet::new() }
    }

    pub async fn write(
        &mut self,
        name: String,
        offset: u64,
        bytes: Vec<u8>,
    ) -> Result<(), MigrationError> {
        if name != BASE_INCOMING && !is_transferred(&name) {
            return Err(MigrationError::UnexpectedMessage);
        }
        let path = self.directory.join(&name);
        self.written.insert(name);
        let write = move || {
            // Write into the existing file instead of replacing it. The file may be the run's log,
            // which the target's QEMU may already have open.
            let file = File::options().write(true).create(true).truncate(false).open(path)?;
            if file.metadata()?.len() < offset {
                file.set_len(offset)?;
            }
            file.write_all_at(&bytes, offset)
        };
        off_thread(write).await.map_err(MigrationError::from_target_write)
    }

    /// Syncs the received files, and gives a complete base disk its final name.
    pub async fn sync(&mut self) -> Result<(), MigrationError> {
        let (directory, written) = (self.directory.clone(), std::mem::take(&mut self.written));
        let sync = move || {
            written.iter().try_for_each(|name| File::open(directory.join(name))?.sync_all())?;
            if written.contains(BASE_INCOMING) {
                fs::rename(directory.join(BASE_INCOMING), directory.join(BASE_FILE))?;
            }
            directory.ancestors().take(2).try_for_each(sync_directory)
        };
        off_thread(sync).await.map_err(MigrationError::from_target_write)
    }
}

/// Lists the files in a container VM's directory that migrate with the run. Blocks.
pub(crate) fn list(directory: &Path) -> io::Result<Vec<String>> {
    let names = fs::read_dir(directory)?.map(|entry| Ok(entry?.file_name()));
    let names: Vec<_> = names.collect::<io::Result<_>>()?;
    let names = names.into_iter().filter_map(|name| name.into_string().ok());
    Ok(names.filter(|name| is_transferred(name)).collect())
}

/// Removes the files that an unfinished storage migration may have left in a container's directory.
/// Keeps the symlinks that record migration outcomes. Blocks.
pub(super) fn remove_leftovers(
    directory: &Path,
    container: berth_model::ContainerId,
) -> io::Result<()> {
    // The cell clears the copies of its own migrations, so it does not know this disk.
    if directory.join(crate::vm::copy_markers::DELTA_FILE).try_exists()? {
        crate::replaced_disks::keep_delta(directory, container)?;
        return fs::create_dir(directory);
    }
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        if entry.file_type()?.is_file() {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

/// Returns whether `name` is a run's log, exit file or syslog offset file.
pub(crate) fn is_transferred(name: &str) -> bool {
    let epoch = ["log.", "syslog."].iter().find_map(|kind| name.strip_prefix(kind));
    let epoch = epoch.or_else(|| name.strip_prefix("exit.")?.strip_suffix(".json"));
    epoch.is_some_and(|epoch| epoch.parse::<u64>().is_ok())
}

/// Reads the next data chunk at or after `from`, skipping holes. Returns its offset, its bytes and
/// the file's length.
pub(crate) fn next_chunk(path: &Path, from: u64) -> io::Result<(u64, Vec<u8>, u64)> {
    let file = File::open(path)?;
    let length = file.metadata()?.len();
    let is_log = path.file_name().is_some_and(output::is_log);
    let from = if is_log && from == 0 { output::first_data(&file)? } else { from };
    let offset = match seek(&file, SeekFrom::Data(from)) {
        Err(rustix::io::Errno::NXIO) => length,
        offset => offset?.min(length),
    };
    let mut bytes = vec![0; usize::try_from(length - offset).map_or(DATA_MAX, |n| n.min(DATA_MAX))];
    file.read_exact_at(&mut bytes, offset)?;
    Ok((offset, bytes, length))
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::sync::mpsc;

    #[test]
    fn trimmed_part_of_a_log_is_skipped_if_the_file_system_reports_it_as_data() {
        let directory = tempfile::tempdir().unwrap();
        for (name, expected) in [("log.1", 1 << 20), ("delta.qcow2", 0)] {
            let path = directory.path().join(name);
            fs::write(&path, [vec![0; 1 << 20], vec![7; 10]].concat()).unwrap();
            assert_eq!(next_chunk(&path, 0).unwrap().0, expected, "{name}");
        }
    }

    #[tokio::test]
    async fn trimmed_and_growing_log_keeps_offsets_on_target() {
        let [source, target] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let (sender, receiver) = mpsc::channel(16);
        let (mut channel, path) = (ChannelEnd { sender, receiver }, source.path().join("log.1"));
        let (mut outgoing, mut incoming) =
            (OutgoingFiles::default(), IncomingFiles::new(target.path()));
        let log = File::create(&path).unwrap();
        for (offset, count) in [(1 << 20, DATA_MAX + 5), ((1 << 20) + DATA_MAX as u64 + 5, 7)] {
            log.write_all_at(&vec![7; count], offset).unwrap();
            outgoing.send(&mut channel, ("log.1", &path), None).await.unwrap();
            while let Ok(Handover::File { name, offset, bytes }) = channel.receiver.try_recv() {
                incoming.write(name, offset, bytes).await.unwrap();
            }
            assert!(fs::read(target.path().join("log.1")).unwrap() == fs::read(&path).unwrap());
        }
        for name in ["../log.1", "log.1/../../x", "delta.qcow2", "migration.0-1", BASE_FILE] {
            assert!(incoming.write(name.to_owned(), 0, vec![1]).await.is_err(), "{name}");
        }
    }
}
