//! Small file operations that every part of the node needs. All of them block.

use std::fs;
use std::io::{self, Read as _, Write as _};
use std::path::Path;

/// Maximum size in bytes of a file read by [`read_bounded`]. Far larger than any metadata file that
/// berth writes.
const MAX_RECORD: u64 = 16 << 20;

/// Reads a small file with a size limit, because its contents are untrusted.
pub fn read_bounded(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    fs::File::open(path)?.take(MAX_RECORD + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > MAX_RECORD {
        let text =
            format!("file is larger than {} MiB, so it is not a berth record", MAX_RECORD >> 20);
        return Err(io::Error::other(text));
    }
    Ok(bytes)
}

/// Writes a file and syncs it to disk.
pub fn write_durably(path: &Path, content: &[u8]) -> io::Result<()> {
    let mut file = fs::File::create(path)?;
    file.write_all(content)?;
    file.sync_all()
}

/// Syncs a directory's entries to disk.
pub fn sync_directory(path: &Path) -> io::Result<()> {
    fs::File::open(path)?.sync_all()
}

/// Whether the file system or a quota is out of space.
pub fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Converts a "not found" error to `None`.
pub fn found<T>(outcome: io::Result<T>) -> io::Result<Option<T>> {
    match outcome {
        Ok(found) => Ok(Some(found)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}
