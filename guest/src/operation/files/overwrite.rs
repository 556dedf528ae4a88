//! Rewrites a file in place. A container that mounts a single file holds its inode, and would not
//! see a replacement.
//!
//! Guarantees: space is allocated first, so a full disk changes nothing. The new content is kept
//! until the rewrite is complete, so the next holder of the store's lock can finish it.

use super::store::Store;
use rustix::fs::{FallocateFlags, fallocate};
use rustix::io::Errno;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Seek as _};
use std::os::unix::fs::{OpenOptionsExt as _, symlink};
use std::path::Path;

pub(super) const DATA: &str = "overwrite.data";
/// Name of a symlink that records which pushed file is being rewritten in place, so that an
/// interrupted rewrite can be finished.
pub(super) const TARGET: &str = "overwrite.target";

/// Overwrites the pushed file `path` with the content and modification time of `new`. Consumes
/// `new`.
pub fn overwrite(store: &Store, new: &Path, path: &str) -> io::Result<()> {
    let file = open(&store.locate(path).ok_or(io::ErrorKind::NotFound)?)?;
    match fallocate(&file, FallocateFlags::KEEP_SIZE, 0, new.metadata()?.len().max(1)) {
        Ok(()) | Err(Errno::OPNOTSUPP) => {}
        Err(error) => return Err(error.into()),
    }
    let target = store.directory.join(TARGET);
    // An interrupted rewrite may have left its `overwrite.target` symlink behind.
    let _ = fs::remove_file(&target);
    symlink(path, target)?;
    File::open(new)?.sync_all()?;
    fs::rename(new, store.directory.join(DATA))?;
    File::open(&store.directory)?.sync_all()?;
    finish(store)
}

pub fn is_unfinished(store: &Store) -> bool {
    store.directory.join(DATA).exists()
}

pub fn finish(store: &Store) -> io::Result<()> {
    let (data, target) = (store.directory.join(DATA), store.directory.join(TARGET));
    let found = fs::read_link(&target).ok().and_then(|path| store.find(path.to_str()?));
    if let Some((file, _)) = found.filter(|(_, found)| found.is_file()) {
        let (mut new, mut file) = (File::open(&data)?, open(&file)?);
        io::copy(&mut new, &mut file)?;
        let length = file.stream_position()?;
        file.set_len(length)?;
        file.set_modified(new.metadata()?.modified()?)?;
        file.sync_all()?;
    }
    fs::remove_file(data)?;
    // A leftover `overwrite.target` symlink is harmless: recovery ignores it once `overwrite.data`
    // is deleted.
    let _ = fs::remove_file(target);
    Ok(())
}

fn open(file: &Path) -> io::Result<File> {
    OpenOptions::new().write(true).custom_flags(libc::O_NOFOLLOW).open(file)
}
