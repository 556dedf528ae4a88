//! Direct I/O for writable volume disks, on datastores that support it.
//!
//! With the host page cache, a host that was cut off from a shared datastore could write stale
//! pages back after another host has taken over the disk. Data would also be cached twice, in the
//! guest and in the host. Read-only disks use the page cache, which all readers on a host share.
//!
//! A file passed to QEMU is opened in the mode that QEMU is configured to use, because newer
//! versions reject a mismatch.

use crate::{LaunchError, VolumeDisk};
use berth_model::VolumeId;
use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::Path;

/// A sector-aligned buffer, as direct I/O requires. 4096 bytes is the largest sector size that QEMU
/// knows.
#[repr(align(4096))]
struct Sector([u8; 4096]);

/// Returns the volumes among `disks` that the VM should write with direct I/O.
pub async fn of(disks: &[VolumeDisk]) -> Result<BTreeSet<VolumeId>, LaunchError> {
    let mut direct = BTreeSet::new();
    for disk in disks {
        if open(&disk.path(), disk.writes).await?.1 {
            direct.insert(disk.volume.id);
        }
    }
    Ok(direct)
}

/// Opens a disk, and also returns whether it was opened for direct I/O.
pub async fn open(path: &Path, writes: bool) -> Result<(File, bool), LaunchError> {
    let disk = path.to_owned();
    let opened = tokio::task::spawn_blocking(move || open_blocking(&disk, writes)).await;
    let opened = opened.unwrap_or_else(|panic| Err(io::Error::other(panic)));
    opened.map_err(LaunchError::io("open", path))
}

fn open_blocking(path: &Path, writes: bool) -> io::Result<(File, bool)> {
    let mut options = File::options();
    options.read(true).write(writes);
    // Test direct I/O with a read, because some file systems accept `O_DIRECT` at open and reject
    // it only on the first read.
    if writes
        && let Ok(file) = options.clone().custom_flags(libc::O_DIRECT).open(path)
        && file.read_at(&mut Sector([0; 4096]).0, 0).is_ok()
    {
        return Ok((file, true));
    }
    Ok((options.open(path)?, false))
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::fs::{OFlags, fcntl_getfl};

    async fn check(path: &Path, writes: bool) -> bool {
        let (file, direct) = open(path, writes).await.unwrap();
        assert_eq!(fcntl_getfl(&file).unwrap().contains(OFlags::DIRECT), direct);
        direct
    }

    #[tokio::test]
    async fn read_only_disk_uses_page_cache() {
        let disk = tempfile::NamedTempFile::new().unwrap();
        let supports_direct_io =
            File::options().read(true).custom_flags(libc::O_DIRECT).open(disk.path()).is_ok();
        assert_eq!(check(disk.path(), true).await, supports_direct_io);
        assert!(!check(disk.path(), false).await);
    }

    #[tokio::test]
    async fn open_falls_back_when_direct_io_is_unsupported() {
        // procfs does not support direct I/O.
        assert!(!check(Path::new("/proc/self/comm"), true).await);
    }
}
