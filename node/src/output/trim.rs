//! Keeps logs within their size limit while they are written and read.
//!
//! A run's file is appended to, and readers track offsets in it, so the file is never rotated.
//! Instead, a hole is punched from the start of the file to a record boundary.
//!
//! Guarantees:
//! - The newest output is kept, in whole records.
//! - A datastore that cannot punch holes keeps everything, and its writers eventually run out of
//!   credit.

use super::{Readers, file, log_path};
use berth_model::Epoch;
use rustix::fs::{FallocateFlags, fallocate};
use rustix::io::Errno;
use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::Path;

/// Maximum number of runs per container whose logs are kept, however small they are. Otherwise a
/// container in a restart loop would accumulate files.
const RUNS_MAX: usize = 256;
const BLOCK: u64 = 512;
const PAGE: u64 = 4096;
/// A file system frees only whole units, such as CephFS's objects, so a hole starts at a multiple of this.
const ALLOCATION_UNIT_MAX: u64 = 4 << 20;

/// The range of a log that still holds data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogExtent {
    /// Offset of the first retained record.
    pub begins: u64,
    pub length: u64,
}

/// Discards a run's oldest output beyond `max_bytes`, except output that `readers` still need. See
/// [`Readers::oldest_needed_offset`].
pub fn trim(log: &Path, max_bytes: u64, max_lag: u64, readers: &Readers) -> io::Result<LogExtent> {
    trim_after(log, 0, max_bytes, max_lag, readers)
}

/// Like [`trim`], for a log whose space up to the offset `freed` is known to be free.
pub(crate) fn trim_after(
    log: &Path,
    freed: u64,
    max_bytes: u64,
    max_lag: u64,
    readers: &Readers,
) -> io::Result<LogExtent> {
    let file = File::options().read(true).write(true).open(log)?;
    let (zeros, begins) = (file::first_data(&file)?, first_record_boundary(&file)?);
    let metadata = file.metadata()?;
    let length = metadata.len().max(begins);
    let needed = readers.oldest_needed_offset(length, max_lag);
    let end = if length - begins > max_bytes && needed > begins {
        file::next_record_boundary(&file, length - max_bytes)?.min(needed)
    } else if zeros > freed {
        // A guest can write zeros. They look like trimmed output, but take space.
        zeros
    } else {
        return Ok(LogExtent { begins, length });
    };
    let start = freed.min(zeros) / ALLOCATION_UNIT_MAX * ALLOCATION_UNIT_MAX;
    let hole = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    let begins = match fallocate(&file, hole, start, end.saturating_sub(start)) {
        Ok(()) => begins.max(end),
        Err(error) => {
            tracing::warn!(log = %log.display(), %error, "output cannot be trimmed on this datastore");
            let unallocated = length.saturating_sub(metadata.blocks() * BLOCK);
            if error == Errno::OPNOTSUPP { begins.min(unallocated) } else { begins }
        }
    };
    Ok(LogExtent { begins, length: length.max(begins) })
}

/// Returns the offset of the first record that has not been trimmed.
pub(super) fn first_record_boundary(file: &File) -> io::Result<u64> {
    let mut first = [0];
    // No record begins with a zero byte, so a leading zero indicates a hole.
    if file.read_at(&mut first, 0)? == 0 || first != [0] {
        return Ok(0);
    }
    file::next_record_boundary(file, file::first_data(file)?.max(1))
}

/// Returns the space that a log takes. CephFS counts holes as allocated.
pub(crate) fn stored_bytes(log: &Path) -> io::Result<u64> {
    let file = File::open(log)?;
    let (begins, metadata) = (file::first_data(&file)?, file.metadata()?);
    let kept = metadata.len().saturating_sub(begins).next_multiple_of(PAGE);
    Ok(kept.min(metadata.blocks() * BLOCK))
}

/// Deletes the files of runs before `run`, oldest first, until their remaining logs total at most
/// `max_bytes`.
pub fn forget_runs(directory: &Path, run: Epoch, max_bytes: u64) -> io::Result<()> {
    let mut total_bytes = 0;
    for (age, epoch) in runs(directory, run)?.into_iter().rev().enumerate() {
        if epoch == run {
            continue;
        }
        let log = log_path(directory, epoch);
        // Free the zeros that `stored_bytes` does not count.
        let extent = trim(&log, u64::MAX, 0, &Readers::default())?;
        total_bytes += stored_bytes(&log)?.max(extent.length - extent.begins);
        if total_bytes > max_bytes || age > RUNS_MAX {
            std::fs::remove_file(&log)?;
            let sidecar_files = [
                crate::output::exit_path(directory, epoch),
                super::syslog::offset_path(directory, epoch),
            ];
            for path in sidecar_files {
                match std::fs::remove_file(path) {
                    Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                    Ok(()) | Err(_) => {}
                }
            }
        }
    }
    Ok(())
}

/// Returns the epochs of the runs that have a log, up to `last`, oldest first.
pub(super) fn runs(directory: &Path, last: Epoch) -> io::Result<Vec<Epoch>> {
    let mut epochs = Vec::new();
    let entries = match std::fs::read_dir(directory) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(epochs),
        Err(error) => return Err(error),
    };
    for entry in entries {
        let name = entry?.file_name();
        let number = name.to_str().and_then(|name| name.strip_prefix("log."));
        if let Some(epoch) = number.and_then(|number| number.parse().ok()) {
            epochs.push(Epoch(epoch));
        }
    }
    epochs.retain(|epoch| *epoch <= last);
    epochs.sort_unstable();
    Ok(epochs)
}
