//! Snapshot files, stored next to the log.
//!
//! ```text
//! header length u32 | header in its envelope | state machine's bytes
//! ```
//!
//! Guarantees: a file with its final name is complete and synced, because it is written under a
//! temporary name and then renamed. Every read verifies the data against the header's checksum. The
//! log's state determines the current snapshot, never the directory's content.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use berth_wire::codec::{self, CodecError};
use berth_wire::envelope::{self, EnvelopeError, Format};
use serde::{Deserialize, Serialize};

use crate::files::SnapshotFiles;
use crate::log::{Durable, Position, SimulatedFiles};
use crate::members::Members;

const FORMAT: Format = Format(0x5203);
const VERSION: u16 = 2;
const HEADER_LIMIT: usize = 64 << 10;

/// The header of a snapshot file. Version 2 of the encoding must never change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SnapshotHeader {
    pub(crate) position: Position,
    /// The membership as of `position`.
    pub(crate) members: Members,
    /// The timestamp of the newest entry that the snapshot includes. Later entries must not have an
    /// earlier timestamp.
    pub(crate) time_ms: u64,
    pub(crate) length: u64,
    pub(crate) crc32: u32,
}

/// An error from reading or writing a snapshot file.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    #[error("cannot {verb} {path}")]
    File {
        verb: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error(
        "snapshot {0} is damaged; do not delete it; replace this replica with a new one, see \"A \
         replica's log is damaged\" in docs/replicas.md"
    )]
    Damaged(PathBuf),
    #[error("cannot read the snapshot header")]
    Envelope(#[from] EnvelopeError),
    #[error("cannot read the snapshot header")]
    Codec(#[from] CodecError),
}

/// The snapshots of one replica.
#[derive(Clone, Debug)]
pub(crate) struct Snapshots {
    directory: PathBuf,
    files: SnapshotFiles,
}

impl Snapshots {
    pub(crate) fn open(directory: PathBuf) -> Result<Self, SnapshotError> {
        fs::create_dir_all(&directory).map_err(failed("create", &directory))?;
        Ok(Self { directory, files: SnapshotFiles::Disk })
    }

    pub(crate) fn simulated(files: SimulatedFiles) -> Self {
        Self { directory: PathBuf::new(), files: SnapshotFiles::Simulated(files) }
    }

    /// Reads and verifies a snapshot.
    pub(crate) fn read(&self, path: &Path) -> Result<(SnapshotHeader, Vec<u8>), SnapshotError> {
        match &self.files {
            SnapshotFiles::Disk => read(path),
            SnapshotFiles::Simulated(_) => {
                let bytes = self.read_raw(path)?;
                read_from(&bytes[..], bytes.len() as u64, path)
            }
        }
    }

    /// Reads a snapshot file without parsing it, for sending to a peer.
    pub(crate) fn read_raw(&self, path: &Path) -> Result<Vec<u8>, SnapshotError> {
        self.files.read(path).map_err(failed("read", path))
    }

    /// Stores a peer's snapshot until raft-rs accepts it. Returns the file's path.
    pub(crate) fn store_incoming(
        &self,
        from: u64,
        position: Position,
        bytes: &[u8],
    ) -> Result<PathBuf, SnapshotError> {
        let path = self.incoming_path(from, position, bytes.len() as u64);
        self.files.write(&path, &[bytes]).map_err(failed("write", &path))?;
        Ok(path)
    }

    pub(crate) fn remove(&self, path: &Path) -> io::Result<()> {
        self.files.remove(path)
    }

    pub(crate) fn path(&self, position: Position) -> PathBuf {
        self.directory.join(format!("{:020}-{:010}.snapshot", position.index, position.term))
    }

    /// Returns the path at which a peer's snapshot is stored until raft-rs accepts it. The name
    /// identifies the transfer, so that it can be resumed.
    pub(crate) fn incoming_path(&self, from: u64, position: Position, length: u64) -> PathBuf {
        let Position { index, term } = position;
        self.directory.join(format!("from-{from}-{index}-{term}-{length}.incoming"))
    }

    /// Removes all incoming snapshot files except `keep`.
    pub(crate) fn remove_incoming(&self, keep: &Path) {
        let Ok(entries) = fs::read_dir(&self.directory) else { return };
        for path in entries.flatten().map(|entry| entry.path()) {
            let is_incoming = path.extension().is_some_and(|extension| extension == "incoming");
            // If this partial snapshot cannot be deleted, the replica's next startup deletes it.
            if is_incoming
                && path != keep
                && let Err(error) = fs::remove_file(&path)
            {
                tracing::warn!(path = %path.display(), %error, "cannot remove a partial snapshot");
            }
        }
    }

    /// Writes a snapshot and returns the file's size in bytes.
    pub(crate) fn write(
        &self,
        position: Position,
        members: &Members,
        time_ms: u64,
        bytes: &[u8],
    ) -> Result<u64, SnapshotError> {
        let crc32 = crc32fast::hash(bytes);
        let length = bytes.len() as u64;
        let members = members.clone();
        let header = SnapshotHeader { position, members, time_ms, length, crc32 };
        let header = envelope::seal(FORMAT, VERSION, &codec::encode(&header));
        let path = self.path(position);
        let temporary_path = path.with_extension("partial");
        let parts = [&(header.len() as u32).to_le_bytes(), &header[..], bytes];
        if let Err(error) = self.files.write(&temporary_path, &parts) {
            // Remove the partial file, because the disk may be full. If that fails, the next
            // startup removes it.
            let _ = self.files.remove(&temporary_path);
            return Err(failed("write", &temporary_path)(error));
        }
        self.rename_into_place(&temporary_path, position)?;
        Ok(4 + header.len() as u64 + length)
    }

    /// Renames a synced snapshot file to its final name.
    pub(crate) fn rename_into_place(
        &self,
        temporary_path: &Path,
        position: Position,
    ) -> Result<(), SnapshotError> {
        let path = self.path(position);
        self.files.rename(temporary_path, &path).map_err(failed("rename", temporary_path))
    }

    /// Removes the snapshots that are older than `state.snapshot`.
    pub(crate) fn remove_older(&self, state: &Durable) {
        let Some(keep) = state.snapshot.map(|position| self.path(position)) else { return };
        let Ok(paths) = self.files.list(&self.directory) else { return };
        for path in paths {
            let is_snapshot = path.extension().is_some_and(|extension| extension == "snapshot");
            // Snapshot file names sort by log index, so `path < keep` selects older snapshots. The
            // next startup deletes any file that cannot be deleted here.
            if is_snapshot
                && path < keep
                && let Err(error) = self.files.remove(&path)
            {
                tracing::warn!(path = %path.display(), %error, "cannot remove an old snapshot");
            }
        }
    }

    /// Removes every file except the snapshot at `keep`. Call it only at startup, before any
    /// snapshot is being written or received.
    pub(crate) fn clear(&self, keep: Option<Position>) -> Result<(), SnapshotError> {
        let keep = keep.map(|position| self.path(position));
        let list = self.files.list(&self.directory);
        for path in list.map_err(failed("list", &self.directory))? {
            if Some(&path) != keep.as_ref()
                && let Err(error) = self.files.remove(&path)
            {
                tracing::warn!(path = %path.display(), %error, "cannot remove an old snapshot");
            }
        }
        Ok(())
    }
}

/// Reads and verifies a snapshot file on the real disk.
pub(crate) fn read(path: &Path) -> Result<(SnapshotHeader, Vec<u8>), SnapshotError> {
    let file = File::open(path).map_err(failed("open", path))?;
    let size = file.metadata().map_err(failed("read", path))?.len();
    read_from(file, size, path)
}

fn read_from(
    mut file: impl Read,
    size: u64,
    path: &Path,
) -> Result<(SnapshotHeader, Vec<u8>), SnapshotError> {
    let damaged = || SnapshotError::Damaged(path.to_owned());
    let remaining = size.checked_sub(4).ok_or_else(damaged)?;
    let mut length = [0; 4];
    file.read_exact(&mut length).map_err(failed("read", path))?;
    let length = u32::from_le_bytes(length) as usize;
    if length > HEADER_LIMIT || length as u64 > remaining {
        return Err(damaged());
    }
    let mut header = vec![0; length];
    file.read_exact(&mut header).map_err(failed("read", path))?;
    let opened = envelope::open(FORMAT, VERSION..=VERSION, &header);
    let (_, payload) = opened.map_err(|error| match error {
        EnvelopeError::UnknownVersion { .. } => SnapshotError::Envelope(error),
        EnvelopeError::Truncated(_)
        | EnvelopeError::WrongFormat { .. }
        | EnvelopeError::Damaged(_) => damaged(),
    })?;
    let header: SnapshotHeader = codec::decode(payload, HEADER_LIMIT)?;
    // Check the length in the header against the file's size before trusting it.
    if header.length.checked_add(length as u64) != Some(remaining) {
        return Err(damaged());
    }
    let mut bytes = Vec::with_capacity(usize::try_from(header.length).unwrap_or(0));
    file.read_to_end(&mut bytes).map_err(failed("read", path))?;
    if bytes.len() as u64 != header.length || crc32fast::hash(&bytes) != header.crc32 {
        return Err(damaged());
    }
    Ok((header, bytes))
}

fn failed<'a>(verb: &'static str, path: &'a Path) -> impl Fn(io::Error) -> SnapshotError + 'a {
    move |source| SnapshotError::File { verb, path: path.to_owned(), source }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::SimulatedDisk;

    const AT: Position = Position { index: 7, term: 2 };

    fn snapshots() -> (tempfile::TempDir, Snapshots) {
        let directory = tempfile::tempdir().unwrap();
        let snapshots = Snapshots::open(directory.path().join("snapshots")).unwrap();
        (directory, snapshots)
    }

    #[test]
    fn snapshot_file_round_trips() {
        let (_directory, snapshots) = snapshots();
        snapshots.write(AT, &Members::default(), 99, b"state").unwrap();
        let (header, bytes) = read(&snapshots.path(AT)).unwrap();
        assert_eq!((header.position, header.time_ms, bytes), (AT, 99, b"state".to_vec()));
    }

    #[test]
    fn snapshot_write_on_full_disk_leaves_no_partial_file() {
        let disk = SimulatedDisk::new(1);
        disk.set_room(Some(200));
        let snapshots = Snapshots::simulated(disk.files());
        let written = |length| snapshots.write(AT, &Members::default(), 0, &vec![1; length]);
        assert!(written(300).is_err());
        assert_eq!(snapshots.files.list(Path::new("")).unwrap(), [] as [PathBuf; 0]);
        written(20).unwrap();
    }

    #[test]
    fn every_truncation_and_bit_flip_of_snapshot_file_is_detected() {
        let (_directory, snapshots) = snapshots();
        snapshots.write(AT, &Members::default(), 99, b"state").unwrap();
        let path = snapshots.path(AT);
        let original = fs::read(&path).unwrap();
        for end in 0..original.len() {
            fs::write(&path, &original[..end]).unwrap();
            assert!(matches!(read(&path), Err(SnapshotError::Damaged(_))), "{end} bytes");
        }
        for bit in 0..original.len() * 8 {
            let mut damaged = original.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            fs::write(&path, &damaged).unwrap();
            assert!(matches!(read(&path), Err(SnapshotError::Damaged(_))), "bit {bit}");
        }
    }

    #[test]
    fn partial_snapshot_transfers_from_other_leaders_are_removed() {
        let (_directory, snapshots) = snapshots();
        snapshots.write(AT, &Members::default(), 0, b"own").unwrap();
        let paths = [2, 3].map(|from| snapshots.incoming_path(from, AT, 9));
        paths.iter().for_each(|path| fs::write(path, b"half").unwrap());
        snapshots.remove_incoming(&paths[1]);
        assert_eq!(paths.map(|path| path.exists()), [false, true]);
        assert!(read(&snapshots.path(AT)).is_ok());
    }

    #[test]
    fn clear_removes_all_files_except_snapshot_to_keep() {
        let (_directory, snapshots) = snapshots();
        snapshots.write(AT, &Members::default(), 0, b"old").unwrap();
        let newer = Position { index: 9, term: 2 };
        snapshots.write(newer, &Members::default(), 0, b"new").unwrap();
        fs::write(snapshots.incoming_path(2, AT, 9), b"half").unwrap();
        snapshots.clear(Some(newer)).unwrap();
        assert!(read(&snapshots.path(newer)).is_ok());
        assert!(!snapshots.path(AT).exists() && !snapshots.incoming_path(2, AT, 9).exists());
    }
}
