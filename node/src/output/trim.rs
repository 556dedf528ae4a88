//! Keeps logs within their size limit while they are written and read.
//!
//! QEMU appends to a run's file and readers track offsets in it, so the file is never rotated.
//! Instead, a hole is punched from the start of the file to a record boundary.
//!
//! Guarantees:
//! - The newest output is kept, in whole records.
//! - A datastore that cannot punch holes keeps everything, and its writers eventually run out of
//!   credit.

use super::{Readers, file, log_path};
use berth_model::Epoch;
use rustix::fs::{FallocateFlags, SeekFrom, fallocate, seek};
use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::Path;

/// Maximum number of runs per container whose logs are kept, however small they are. Otherwise a
/// container in a restart loop would accumulate files.
const RUNS_MAX: usize = 256;
const BLOCK: u64 = 512;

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
    let file = File::options().read(true).write(true).open(log)?;
    let length = file.metadata()?.len();
    let begins = first_record_boundary(&file)?;
    let needed = readers.oldest_needed_offset(length, max_lag);
    if length.saturating_sub(begins) <= max_bytes || needed <= begins {
        return Ok(LogExtent { begins, length });
    }
    let boundary = file::next_record_boundary(&file, length - max_bytes)?.min(needed);
    let hole = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    match fallocate(&file, hole, 0, boundary) {
        Ok(()) => Ok(LogExtent { begins: boundary, length }),
        Err(error) => {
            tracing::warn!(log = %log.display(), %error, "output cannot be trimmed on this datastore");
            Ok(LogExtent { begins, length })
        }
    }
}

/// Returns the offset of the first record that has not been trimmed.
pub(super) fn first_record_boundary(file: &File) -> io::Result<u64> {
    let mut first = [0];
    // No record begins with a zero byte, so a leading zero indicates a hole.
    if file.read_at(&mut first, 0)? == 0 || first != [0] {
        return Ok(0);
    }
    // Search from at least offset 1. If the trimmed range ends inside the file's first block,
    // `SEEK_DATA` reports that whole block as data and returns 0.
    let data = seek(file, SeekFrom::Data(0)).unwrap_or(0).max(1);
    file::next_record_boundary(file, data)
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
        total_bytes += std::fs::metadata(&log)?.blocks() * BLOCK;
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
