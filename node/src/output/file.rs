//! Reads a log file off the actor thread and finds record boundaries in it.

use berth_wire::record::{HEADER, PAYLOAD_MAX, Record, RecordReader};
use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;
use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Maximum number of bytes per read.
const CHUNK: usize = 256 << 10;
/// In a valid log, any range of this many bytes contains the first byte of a record, which is not zero.
const RECORD_MAX: u64 = (HEADER + PAYLOAD_MAX) as u64;
/// In a valid log, any range of this many bytes contains at least one complete record.
const SEARCH_SPAN: u64 = 2 * RECORD_MAX;

/// An open log file.
#[derive(Clone, Debug)]
pub struct LogFile {
    file: Arc<File>,
}

/// The metadata of a log file.
#[derive(Clone, Copy, Debug)]
pub struct LogFileStat {
    pub length: u64,
    /// The file has been unlinked, so no more output will be appended.
    pub removed: bool,
}

impl LogFile {
    /// Opens a log file. Returns `None` if the file does not exist.
    pub async fn open(path: PathBuf) -> io::Result<Option<LogFile>> {
        blocking(move || match File::open(path) {
            Ok(file) => Ok(Some(LogFile { file: Arc::new(file) })),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        })
        .await
    }

    /// Reads up to `CHUNK` bytes at `offset`. The result is empty at the end of the file.
    pub async fn read(&self, offset: u64) -> io::Result<Vec<u8>> {
        let file = self.file.clone();
        blocking(move || read_at(&file, offset, CHUNK)).await
    }

    pub async fn stat(&self) -> io::Result<LogFileStat> {
        let file = self.file.clone();
        blocking(move || {
            let metadata = file.metadata()?;
            Ok(LogFileStat { length: metadata.len(), removed: metadata.nlink() == 0 })
        })
        .await
    }

    /// Returns the offset after the last complete record. A reader that wants only new output
    /// starts there.
    pub async fn last_boundary(&self) -> io::Result<u64> {
        let file = self.file.clone();
        blocking(move || {
            let length = file.metadata()?.len();
            let (mut records, _) = reader_at(&file, length.saturating_sub(SEARCH_SPAN))?;
            while let Ok(Some(_)) = records.next() {}
            Ok(records.offset())
        })
        .await
    }

    /// Returns the first record boundary at or after `offset`.
    pub async fn next_boundary(&self, offset: u64) -> io::Result<u64> {
        let file = self.file.clone();
        blocking(move || Ok(reader_at(&file, offset)?.1)).await
    }

    /// Returns the offset of the first record that has not been trimmed.
    pub async fn first_boundary(&self) -> io::Result<u64> {
        let file = self.file.clone();
        blocking(move || super::trim::first_record_boundary(&file)).await
    }

    /// Returns the last complete record of the log at `path`.
    pub fn last_record(path: &Path) -> io::Result<Option<Record>> {
        let file = File::open(path)?;
        let length = file.metadata()?.len();
        let (mut records, _) = reader_at(&file, length.saturating_sub(SEARCH_SPAN))?;
        let mut last = None;
        while let Ok(Some(record)) = records.last() {
            last = Some(record);
        }
        Ok(last)
    }
}

/// Returns the offset at which the zeros of a trimmed log end. It is lower if the log has no records
/// or is being trimmed.
///
/// Some file systems, such as CephFS, report holes as data. A binary search then finds their end.
pub(crate) fn first_data(file: &File) -> io::Result<u64> {
    let length = file.metadata()?.len();
    let data_near = |offset: u64| {
        let bytes = read_at(file, offset, RECORD_MAX as usize)?;
        io::Result::Ok(bytes.iter().position(|byte| *byte != 0).map(|at| offset + at as u64))
    };
    let mut zeros = match seek(file, SeekFrom::Data(0)) {
        Err(Errno::NXIO) => return Ok(length),
        offset => offset.unwrap_or(0),
    };
    if let Some(offset) = data_near(zeros)? {
        return Ok(offset);
    }
    let mut data = length.saturating_sub(RECORD_MAX);
    while data > zeros + RECORD_MAX {
        let middle = zeros.midpoint(data);
        if data_near(middle)?.is_some() { data = middle } else { zeros = middle }
    }
    let next = length.min(zeros + RECORD_MAX);
    Ok(data_near(next)?.unwrap_or(next))
}

/// Returns the first record boundary at or after `offset`.
pub fn next_record_boundary(file: &File, offset: u64) -> io::Result<u64> {
    Ok(reader_at(file, offset)?.1)
}

/// Finds the first record boundary at or after `offset`. Returns a reader positioned there and
/// preloaded with data, and the boundary's offset.
///
/// The search tries each offset, and accepts the first at which a complete record with a valid
/// checksum begins. A guest could embed a fake record in the payload of another record, but that
/// misleads only readers of the guest's own output.
fn reader_at(file: &File, offset: u64) -> io::Result<(RecordReader, u64)> {
    let bytes = read_at(file, offset, 2 * SEARCH_SPAN as usize)?;
    if offset == 0 {
        let mut records = RecordReader::starting_at(0);
        records.push(&bytes);
        return Ok((records, 0));
    }
    for start in 0..bytes.len() {
        let boundary = offset + start as u64;
        let mut records = RecordReader::starting_at(boundary);
        let end = bytes.len().min(start + HEADER + PAYLOAD_MAX);
        // Most offsets are not a record start, which their first byte already shows. So parse a
        // short prefix before copying a whole record's worth of bytes.
        records.push(&bytes[start..end.min(start + 4)]);
        if records.next().is_err() {
            continue;
        }
        records.push(&bytes[end.min(start + 4)..end]);
        if matches!(records.next(), Ok(Some(_))) {
            let mut records = RecordReader::starting_at(boundary);
            records.push(&bytes[start..]);
            return Ok((records, boundary));
        }
    }
    // No complete record was found, so use the end of the data as the boundary.
    let boundary = offset + bytes.len() as u64;
    Ok((RecordReader::starting_at(boundary), boundary))
}

fn read_at(file: &File, offset: u64, max_bytes: usize) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; max_bytes];
    let mut filled = 0;
    while filled < max_bytes {
        match file.read_at(&mut bytes[filled..], offset + filled as u64) {
            Ok(0) => break,
            Ok(count) => filled += count,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    bytes.truncate(filled);
    Ok(bytes)
}

/// Runs file I/O on the blocking thread pool. A datastore may be slow or unreachable, so the
/// actors' thread must never access it.
pub async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    tokio::task::spawn_blocking(work).await.unwrap_or_else(|error| Err(io::Error::other(error)))
}
