//! What a file is beside its name and bytes: whose it is, its attributes, its mode and its time. And files
//! that have no bytes.
//!
//! Promises: of a link its own are set, never those of what it leads to. A file system that does not keep an
//! attribute goes without it, as with Docker, and an NFS server that does not let root give files away keeps
//! their owner.

use super::Rules;
use crate::errand::pack;
use rustix::fd::AsRawFd as _;
use rustix::fs::{AtFlags, CWD, FileType, Mode, OFlags, Timestamps, XattrFlags};
use rustix::io::Errno;
use rustix::time::Timespec;
use std::fs::Metadata;
use std::io::{Error, ErrorKind, Read, Result};
use std::os::unix::fs::{MetadataExt as _, lchown};
use std::path::Path;
use tar::{Entry, EntryType, Header};

/// Before the name of an attribute, in what an archive says of a file before it comes.
const ATTRIBUTE: &[u8] = b"SCHILY.xattr.";

pub struct Properties {
    owner: (u32, u32),
    attributes: Vec<(Vec<u8>, Vec<u8>)>,
    /// Links have none.
    mode: Option<u32>,
    /// Seconds since 1970 UTC.
    modified: Option<i64>,
}

impl Properties {
    pub fn of<R: Read>(entry: &mut Entry<'_, R>, rules: &Rules) -> Result<Properties> {
        // A value with a line break in it is none to the crate, which splits what it reads there.
        let records = entry.pax_extensions()?.into_iter().flatten().filter_map(Result::ok);
        let attributes = records.filter_map(|record| {
            let name = record.key_bytes().strip_prefix(ATTRIBUTE)?;
            Some((name.to_vec(), record.value_bytes().to_vec()))
        });
        let attributes = attributes.collect();
        let header = entry.header();
        // Programs that write archives leave a field empty for 0.
        let id = |field: &[u8], number: Result<u64>| {
            let is_empty = field.iter().all(|byte| matches!(byte, 0 | b' '));
            if is_empty { Ok(0) } else { u32::try_from(number?).map_err(Error::other) }
        };
        let fields = header.as_old();
        let owner = match rules.owner {
            Some(owner) => owner,
            None => (id(&fields.uid, header.uid())?, id(&fields.gid, header.gid())?),
        };
        let mode = header.mode().ok().filter(|_| !header.entry_type().is_symlink());
        let modified = header.mtime().ok().and_then(|seconds| i64::try_from(seconds).ok());
        Ok(Properties { owner, attributes, mode, modified })
    }

    /// Those of a file that is there.
    pub fn of_file(path: &Path, found: &Metadata) -> Properties {
        let attributes = pack::attributes(path).into_iter().filter_map(|(name, value)| {
            Some((name.as_bytes().strip_prefix(ATTRIBUTE)?.to_vec(), value))
        });
        Properties {
            owner: (found.uid(), found.gid()),
            attributes: attributes.collect(),
            mode: (!found.is_symlink()).then_some(found.mode()),
            modified: Some(found.mtime()),
        }
    }

    /// In this order, for a new owner takes away rights that the others give.
    pub fn set(&self, target: &Path) -> Result<()> {
        let (user, group) = self.owner;
        match lchown(target, Some(user), Some(group)) {
            Err(error) if error.kind() == ErrorKind::PermissionDenied => {}
            outcome => outcome?,
        }
        for (name, value) in &self.attributes {
            match rustix::fs::lsetxattr(target, name, value, XattrFlags::empty()) {
                Ok(()) | Err(Errno::NOTSUP | Errno::PERM) => {}
                Err(error) => return Err(error.into()),
            }
        }
        if let Some(mode) = self.mode {
            let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
            let file = rustix::fs::open(target, flags, Mode::empty())?;
            // By its name it might be another one by now.
            let path = format!("/proc/self/fd/{}", file.as_raw_fd());
            rustix::fs::chmod(path, Mode::from_raw_mode(mode & 0o7777))?;
        }
        self.set_time(target)
    }

    pub fn set_time(&self, target: &Path) -> Result<()> {
        let Some(seconds) = self.modified else { return Ok(()) };
        let time = Timespec { tv_sec: seconds, tv_nsec: 0 };
        let times = Timestamps { last_access: time, last_modification: time };
        let flags = AtFlags::SYMLINK_NOFOLLOW;
        rustix::fs::utimensat(CWD, target, &times, flags).map_err(Error::from)
    }
}

/// What to make of an entry that has no bytes; `None` for any other.
pub fn node(kind: EntryType) -> Option<FileType> {
    const NODES: [(EntryType, FileType); 3] = [
        (EntryType::Fifo, FileType::Fifo),
        (EntryType::Char, FileType::CharacterDevice),
        (EntryType::Block, FileType::BlockDevice),
    ];
    NODES.iter().find(|(known, _)| *known == kind).map(|(_, node)| *node)
}

/// Whether a device can be used is not for its node to say: see the filter in `cgroup`.
pub fn make_node(target: &Path, node: FileType, header: &Header) -> Result<()> {
    let device = if node == FileType::Fifo {
        0
    } else {
        let (major, minor) = (header.device_major()?, header.device_minor()?);
        rustix::fs::makedev(major.unwrap_or(0), minor.unwrap_or(0))
    };
    let mode = Mode::RUSR | Mode::WUSR;
    rustix::fs::mknodat(CWD, target, node, mode, device).map_err(Error::from)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_owner_that_is_left_empty_is_root() {
        let mut header = Header::new_gnu();
        header.set_path("file").unwrap();
        header.set_size(0);
        header.set_cksum();
        let mut archive = tar::Archive::new(&header.as_bytes()[..]);
        let mut entry = archive.entries().unwrap().next().unwrap().unwrap();
        assert_eq!(
            Properties::of(&mut entry, &Rules { keep_kinds: false, owner: None }).unwrap().owner,
            (0, 0)
        );
    }
}
