//! Operations on a volume's disk while a process has it open.
//!
//! Every operation goes through that process, which is either the VM that mounts the disk or a
//! storage daemon without a guest. The file is therefore never read directly while another process
//! writes it.
//!
//! A dirty bitmap (`mark` in method names) records the changes since it was created. It is stored
//! in the disk and stays valid as long as the disk is closed cleanly.

use super::{LaunchError, MonitorError};
use berth_model::{Bytes, VolumeSnapshot};
use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::path::Path;

/// Chunk size in bytes for dirty tracking and for reading disk exports.
pub const PIECE: u64 = 4 << 20;

/// The QMP command that starts a job to mirror a disk. If the copy turns out to be incomplete, the
/// error is a [`MonitorError::Refused`] with this command name.
pub const MIRROR: &str = "blockdev-mirror";

#[derive(Clone, Copy, Debug, Default)]
pub struct MirrorOptions {
    /// The target is a plain copy of the disk's file, made while no snapshot was taken or deleted. The
    /// mirror keeps its snapshots.
    pub keeps_snapshots: bool,
    /// Limit in bytes per second.
    pub bandwidth: Option<Bytes>,
}

/// A volume's disk that is open in a process: the VM that mounts it, or a storage daemon. No other
/// process opens the disk in the meantime.
#[async_trait::async_trait]
pub trait OpenDisk: Send + Sync {
    async fn snapshots(&self) -> Result<Vec<VolumeSnapshot>, MonitorError>;

    /// Creates a snapshot. Does nothing if a snapshot of this name exists.
    async fn take_snapshot(&self, name: &str) -> Result<(), MonitorError>;

    /// Deletes a snapshot. Does nothing if the snapshot does not exist.
    async fn drop_snapshot(&self, name: &str) -> Result<(), MonitorError>;

    /// Returns the disk's dirty bitmaps by name, each with whether it is still valid.
    async fn marks(&self) -> Result<BTreeMap<String, bool>, MonitorError>;

    /// Exports a point-in-time view of the disk until [`OpenDisk::hide`], and creates a dirty
    /// bitmap named `mark` to track later changes. For an incremental export, `base` names the
    /// valid dirty bitmap that an earlier export created. Call `hide` even if this fails.
    async fn show(
        &self,
        mark: &str,
        base: Option<&str>,
    ) -> Result<Box<dyn DiskExport>, LaunchError>;

    /// Ends the export that [`OpenDisk::show`] started, and deletes the dirty bitmaps named in
    /// `marks` unless the disk is read-only. A missing export or bitmap is ignored.
    async fn hide(&self, marks: &[String]) -> Result<(), MonitorError>;

    /// Mirrors a VM's disk to a new disk at `target`. Returns once the copy is in sync, after which
    /// writes go to both disks. `on_progress` receives the bytes copied and the total. Call
    /// [`OpenDisk::end_mirror`] even if this fails.
    async fn mirror(
        &self,
        target: &Path,
        on_progress: &(dyn Fn(Bytes, Bytes) + Send + Sync),
    ) -> Result<(), LaunchError>;

    /// Like [`OpenDisk::mirror`], with options.
    async fn mirror_with(
        &self,
        target: &Path,
        _options: MirrorOptions,
        on_progress: &(dyn Fn(Bytes, Bytes) + Send + Sync),
    ) -> Result<(), LaunchError> {
        self.mirror(target, on_progress).await
    }

    /// Pauses the guest, if there is one, so that the copy started by [`OpenDisk::mirror`] can
    /// complete. On success, both the original disk and the copy contain every write. Fails if they
    /// do not, or if the disk is not being mirrored.
    async fn halt(&self) -> Result<(), MonitorError>;

    /// Stops mirroring the disk and resumes the guest. The VM switches to the copy if `with_copy`
    /// is set, and otherwise keeps the original disk. Does nothing if the disk is not being
    /// mirrored.
    ///
    /// If the copy is incomplete, switching fails with [`MonitorError::Refused`] for the command
    /// [`MIRROR`]. Only the original disk is then complete, and a paused guest stays paused until
    /// this is called again without `with_copy`.
    async fn end_mirror(&self, with_copy: bool) -> Result<(), MonitorError>;

    /// Closes the disk and waits until the storage daemon has released the file. If a VM has the
    /// disk open instead, the disk stays open.
    async fn close(&self);
}

/// A point-in-time view of a disk, read in chunks of [`PIECE`].
#[async_trait::async_trait]
pub trait DiskExport: Send {
    fn size(&self) -> Bytes;

    /// Returns the ranges of chunks that may have changed since the dirty bitmap `base` of
    /// [`OpenDisk::show`] was created, in ascending order. Without a `base`, returns the chunks
    /// that may hold data.
    async fn changed(&mut self) -> io::Result<Vec<Range<u64>>>;

    /// Reads a chunk. Returns `None` if it is all zeros. The disk's last chunk may be short.
    async fn read(&mut self, piece: u64) -> io::Result<Option<Vec<u8>>>;

    /// Reads a chunk without its holes.
    async fn read_extents(&mut self, piece: u64) -> io::Result<Extents> {
        Ok(Extents::of(&self.read(piece).await?.unwrap_or_default()))
    }
}

/// The parts of a chunk that are not zeros, each with its offset in the chunk.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Extents(pub Vec<(usize, Vec<u8>)>);

static ZERO_BLOCK: [u8; 4096] = [0; 4096];

impl Extents {
    pub fn of(chunk: &[u8]) -> Extents {
        let mut extents = Extents::default();
        extents.add(0, chunk);
        extents
    }

    pub(crate) fn add(&mut self, mut offset: usize, data: &[u8]) {
        for block in data.chunks(ZERO_BLOCK.len()) {
            if *block != ZERO_BLOCK[..block.len()] {
                match self.0.last_mut() {
                    Some((start, last)) if *start + last.len() == offset => {
                        last.extend_from_slice(block)
                    }
                    Some(_) | None => self.0.push((offset, block.to_vec())),
                }
            }
            offset += block.len();
        }
    }

    pub fn bytes(&self) -> usize {
        self.0.iter().map(|(_, data)| data.len()).sum()
    }

    /// Returns the chunk with its holes. All extents must be within `length`.
    pub fn filled(&self, length: usize) -> Vec<u8> {
        let mut chunk = vec![0; length];
        for (start, data) in &self.0 {
            chunk[*start..start + data.len()].copy_from_slice(data);
        }
        chunk
    }
}

/// Returns the byte range of a chunk in a disk of `size`. The range is empty beyond the end of the
/// disk.
pub(super) fn chunk_range(piece: u64, size: Bytes) -> Range<u64> {
    let start = piece.saturating_mul(PIECE).min(size.0);
    start..start.saturating_add(PIECE).min(size.0)
}

/// Returns the indexes of all chunks of a disk of `size`.
pub(super) fn all_chunks(size: Bytes) -> Range<u64> {
    0..size.0.div_ceil(PIECE)
}

/// Returns `bytes`, or `None` if they are all zero.
pub(super) fn non_zero(bytes: Vec<u8>) -> Option<Vec<u8>> {
    bytes.iter().any(|byte| *byte != 0).then_some(bytes)
}
