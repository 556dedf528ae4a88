//! Small file operations that every part of the node needs. All of them block.

use std::fs;
use std::io::{self, Read as _, Write as _};
use std::path::Path;

/// Far more than any record of ours takes, in bytes.
const MAX_RECORD: u64 = 16 << 20;

/// Reads a small file that others could have written too.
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

/// Writes a file and waits until it is on the disk.
pub fn write_durably(path: &Path, content: &[u8]) -> io::Result<()> {
    let mut file = fs::File::create(path)?;
    file.write_all(content)?;
    file.sync_all()
}

/// Waits until the names in a directory are on the disk.
pub fn sync_directory(path: &Path) -> io::Result<()> {
    fs::File::open(path)?.sync_all()
}

/// Whether the file system or a quota is out of space.
pub fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// `None` for what is not there.
pub fn found<T>(outcome: io::Result<T>) -> io::Result<Option<T>> {
    match outcome {
        Ok(found) => Ok(Some(found)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}
