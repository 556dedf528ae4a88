//! Disks on a network file system.
//!
//! NFS 4.2 checks `fallocate`, and ceph-fuse `ftruncate`, against the caller and not against the user
//! that opened the file. qcow2 calls both for ordinary writes. Such disks therefore belong to
//! [`GROUP`], which all jailed QEMU processes are members of. A process still reaches only the files
//! that it was given open for writing, because its root directory has no path to a disk.

use super::jail::GROUP;
use rustix::fs::{FallocateFlags, fallocate, ftruncate, statfs};
use rustix::io::Errno;
use rustix::process::{Gid, Uid, geteuid};
use rustix::thread::{set_thread_gid, set_thread_groups, set_thread_uid};
use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, fchown};
use std::path::Path;

/// The `statfs` types of ext4, XFS, Btrfs, ZFS, F2FS, bcachefs, tmpfs and overlayfs.
const LOCAL_TYPES: [i64; 8] = [
    0xef53,
    0x5846_5342,
    0x9123_683e,
    0x2fc1_2fc1,
    0xf2f5_2010,
    0xca45_1a4e,
    0x0102_1994,
    0x794c_7630,
];
const GROUP_READ_WRITE: u32 = 0o060;

/// Whether a server may answer for `path`. It has its own permission checks and can revoke open files, and
/// small writes are slow. A revocation cannot be probed, and the precautions are harmless, so every file
/// system counts unless it is known to be local. Blocking.
pub fn is_remote(path: &Path) -> bool {
    statfs(path).is_ok_and(|stats| !LOCAL_TYPES.contains(&stats.f_type))
}

/// Gives a jailed QEMU write access to the disk at `path`, if the disk is remote. Blocking.
pub fn share(path: &Path) -> io::Result<()> {
    if !geteuid().is_root() || !is_remote(path) || give_to_group(&File::open(path)?).is_ok() {
        return Ok(());
    }
    // Changing the file's group failed, so the NFS server maps root to an unprivileged user
    // (`root_squash`). QEMU can still write before NFS 4.2, or with `all_squash`, so test whether
    // it can.
    check_writes(path.parent().unwrap_or(path))
}

/// Fails if a jailed QEMU could not write a disk in `directory`. Blocking.
pub fn check_writes(directory: &Path) -> io::Result<()> {
    let path = directory.join(format!(".probe-{}", berth_node_base::randomness::word()));
    let file = File::create_new(&path)?;
    let is_refused = geteuid().is_root() && {
        // Ignore a failure to change the file's group. The test below shows whether a
        // jailed QEMU can write regardless.
        let _ = give_to_group(&file);
        matches!(allocate_as_jailed(&file), Err(Errno::ACCESS | Errno::PERM))
    };
    drop(file);
    fs::remove_file(&path)?;
    if is_refused {
        let advice = "the file server does not let QEMU's user write; for NFS, export with \
                      no_root_squash or mount with vers=4.1; for FUSE, mount with allow_other";
        return Err(io::Error::new(io::ErrorKind::PermissionDenied, advice));
    }
    Ok(())
}

fn give_to_group(file: &File) -> io::Result<()> {
    let metadata = file.metadata()?;
    if metadata.gid() != GROUP {
        fchown(file, None, Some(GROUP))?;
    }
    if metadata.mode() & GROUP_READ_WRITE != GROUP_READ_WRITE {
        file.set_permissions(Permissions::from_mode(metadata.mode() | GROUP_READ_WRITE))?;
    }
    Ok(())
}

/// Calls `ftruncate` and `fallocate` as a jailed user, on a throwaway thread. Succeeds if the node cannot change
/// its user, because QEMU then runs as the node's user.
fn allocate_as_jailed(file: &File) -> Result<(), Errno> {
    let allocate = || {
        let changed = set_thread_groups(&[])
            .and_then(|()| set_thread_gid(Gid::from_raw(GROUP)))
            .and_then(|()| set_thread_uid(Uid::from_raw(GROUP)));
        changed.map_or(Ok(()), |()| {
            ftruncate(file, 4096).and_then(|()| fallocate(file, FallocateFlags::empty(), 0, 4096))
        })
    };
    std::thread::scope(|scope| scope.spawn(allocate).join()).unwrap_or(Ok(()))
}

/// Whether `path` exists, even if another host created it after a failed lookup on this host. NFS
/// caches negative lookups until their directory is opened. Blocking.
pub fn exists(path: &Path) -> bool {
    // Number of parent directories to open in order to refresh the NFS lookup cache: enough for the
    // deepest path, `images/<digest>/<format>/base.squashfs`.
    const DEPTH: usize = 3;
    path.exists() || {
        let directories: Vec<&Path> = path.ancestors().skip(1).take(DEPTH).collect();
        directories.into_iter().rev().all(|directory| File::open(directory).is_ok())
            && path.exists()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn granting_qemu_write_access_keeps_disk_owner_and_skips_local_disks() {
        let disk = tempfile::NamedTempFile::new().unwrap();
        let access = || {
            let metadata = disk.as_file().metadata().unwrap();
            (metadata.uid(), metadata.gid(), metadata.mode() & 0o777)
        };
        let before = access();
        share(disk.path()).unwrap();
        assert_eq!(access(), before);
        let after = give_to_group(disk.as_file()).map(|()| access()).ok();
        assert_eq!(after, geteuid().is_root().then_some((before.0, GROUP, 0o660)));
    }

    #[test]
    fn unknown_file_system_counts_as_remote() {
        assert_eq!(["/proc", "/dev/shm"].map(|path| is_remote(Path::new(path))), [true, false]);
    }

    #[test]
    fn write_check_leaves_no_file_and_keeps_process_uid() {
        let (directory, user) = (tempfile::tempdir().unwrap(), geteuid());
        check_writes(directory.path()).unwrap();
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 0);
        allocate_as_jailed(&tempfile::tempfile().unwrap()).unwrap();
        assert_eq!(geteuid(), user);
    }
}
