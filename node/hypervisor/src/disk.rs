//! Operations on a volume's disk while a process has it open.
//!
//! Every operation goes through that process, which is either the VM that mounts the disk or a
//! process without a guest. The file is therefore never read behind a writer's back.
//!
//! A dirty bitmap (`mark` in method names) records the changes since it was created. It is stored
//! in the disk and stays valid as long as the disk is closed cleanly.

use super::{LaunchError, MonitorError};
use berth_model::{Bytes, VolumeSnapshot};
use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::path::Path;

/// Bytes that a disk is looked at, marked and shown by.
pub const PIECE: u64 = 4 << 20;

/// The command that is refused where a copy is not complete.
pub const MIRROR: &str = "blockdev-mirror";

/// A volume's disk that a process has open: the machine whose guest mounts it, or one without a guest. Nobody
/// else opens it meanwhile.
#[async_trait::async_trait]
pub trait OpenDisk: Send + Sync {
    async fn snapshots(&self) -> Result<Vec<VolumeSnapshot>, MonitorError>;

    /// Nothing happens if there is one of this name.
    async fn take_snapshot(&self, name: &str) -> Result<(), MonitorError>;

    /// Nothing happens if there is none.
    async fn drop_snapshot(&self, name: &str) -> Result<(), MonitorError>;

    /// Names of its marks, and whether each still tells all that changed.
    async fn marks(&self) -> Result<BTreeMap<String, bool>, MonitorError>;

    /// Shows what the disk holds now until [`OpenDisk::hide`], and sets `mark`, which tells what changes from
    /// now on. `base`: a good mark. Whatever comes of it, `hide` ends it.
    async fn show(
        &self,
        mark: &str,
        base: Option<&str>,
    ) -> Result<Box<dyn DiskExport>, LaunchError>;

    /// Ends that, and forgets these marks, unless the disk is open for reading alone. Nothing happens where
    /// there is nothing.
    async fn hide(&self, marks: &[String]) -> Result<(), MonitorError>;

    /// Copies it to a new disk at `target`; answers once both are the same, and stay so. Only of a machine's
    /// disk. Whatever comes of it, [`OpenDisk::end_mirror`] ends it. `tell` hears how much is done, of how much.
    async fn mirror(
        &self,
        target: &Path,
        tell: &(dyn Fn(Bytes, Bytes) + Send + Sync),
    ) -> Result<(), LaunchError>;

    /// Halts the guest, if there is one, so that its mirror can end. All that was written is in both disks
    /// afterwards; else it is an error, also where there is no mirror.
    async fn halt(&self) -> Result<(), MonitorError>;

    /// Goes on with the copy alone, or without it, and lets the guest go on. Nothing happens if there is no
    /// mirror. If the copy is not complete, [`MIRROR`] is refused: then only the disk itself has all, and a guest
    /// that is halted stays so until this is said again, without the copy.
    async fn end_mirror(&self, with_copy: bool) -> Result<(), MonitorError>;

    /// Waits until the disk is free; one that a machine has stays open.
    async fn close(&self);
}

/// A point-in-time view of a disk, read in chunks of [`PIECE`].
#[async_trait::async_trait]
pub trait DiskExport: Send {
    fn size(&self) -> Bytes;

    /// Pieces that may be others than at the base's moment, ascending; all without a base.
    async fn changed(&mut self) -> io::Result<Vec<Range<u64>>>;

    /// `None` if all of it is zero; shorter at the disk's end.
    async fn read(&mut self, piece: u64) -> io::Result<Option<Vec<u8>>>;
}

/// Where a piece lies in a disk of this size; empty behind its end.
pub(super) fn place(piece: u64, size: Bytes) -> Range<u64> {
    let start = piece.saturating_mul(PIECE).min(size.0);
    start..start.saturating_add(PIECE).min(size.0)
}

/// All pieces of a disk of this size.
pub(super) fn pieces(size: Bytes) -> Range<u64> {
    0..size.0.div_ceil(PIECE)
}

/// What was read, unless all of it is zero.
pub(super) fn content(bytes: Vec<u8>) -> Option<Vec<u8>> {
    bytes.iter().any(|byte| *byte != 0).then_some(bytes)
}
