//! Mounts the container's copies of pushed files (files uploaded to the endpoint), read-only.

use super::mounts::{attach, make_directory, make_file};
use crate::error::{AgentError, ErrorContext as _};
use crate::root::{COPIES, HOST_FILES};
use berth_model::files::FileCopy;
use berth_model::guest::GuestSpec;
use berth_model::volume::Mount;
use rustix::fd::OwnedFd;
use rustix::fs::CWD;
use rustix::mount::{MountFlags, OpenTreeFlags, mount_remount, open_tree};
use std::fs;
use std::path::Path;

pub struct DetachedCopy {
    pub path: String,
    mount: OwnedFd,
    is_directory: bool,
}

pub fn of(spec: &GuestSpec) -> impl Iterator<Item = FileCopy> {
    spec.volumes.iter().filter_map(|text| match Mount::read(text) {
        Mount::Copy(copy) => Some(copy),
        Mount::Own(_)
        | Mount::Unknown(_)
        | Mount::Volume(_)
        | Mount::Device(_)
        | Mount::Secret(_)
        | Mount::Socket(_) => None,
    })
}

/// Clones a detached mount of each copied file or directory. Call this while the delta disk is
/// still mounted.
pub fn take(spec: &GuestSpec) -> Result<Vec<DetachedCopy>, AgentError> {
    let mut copies = Vec::new();
    for copy in of(spec) {
        let mut source = format!("{COPIES}{}", copy.source);
        let is_missing = fs::symlink_metadata(&source).is_err();
        // Skip a missing copy if the VM runs only to access a stopped container's files: that
        // access may be the upload that creates the copy.
        if is_missing && spec.visit {
            continue;
        } else if is_missing {
            source = write_default(&copy)?;
        }
        let flags = OpenTreeFlags::OPEN_TREE_CLONE
            | OpenTreeFlags::OPEN_TREE_CLOEXEC
            | OpenTreeFlags::AT_SYMLINK_NOFOLLOW;
        let mount = open_tree(CWD, &source, flags).during(|| format!("open {}", copy.source))?;
        let is_directory = Path::new(&source).is_dir();
        copies.push(DetachedCopy { path: copy.path, mount, is_directory });
    }
    Ok(copies)
}

impl DetachedCopy {
    pub fn mount(&self) -> Result<(), AgentError> {
        let path = self.path.as_str();
        if self.is_directory {
            make_directory(path)?;
        } else if !Path::new(path).exists() {
            make_file(path)?;
        }
        attach(&self.mount, path)?;
        mount_remount(path, MountFlags::BIND | MountFlags::RDONLY, c"")
            .during(|| format!("make {path} read-only"))
    }
}

/// Writes the default content for a missing copy, and returns the file's path. Only the time zone
/// files have defaults.
fn write_default(copy: &FileCopy) -> Result<String, AgentError> {
    let (name, content) = match copy.source.as_str() {
        "/etc/localtime" => ("localtime", utc()),
        "/etc/timezone" => ("timezone", b"Etc/UTC\n".to_vec()),
        source => {
            return Err(AgentError::new(format!(
                "bind source path does not exist: {source}; upload it with berth files push, and \
                 start the container again"
            )));
        }
    };
    let file = format!("{HOST_FILES}/{name}");
    fs::write(&file, content).during(|| format!("write {}", copy.source))?;
    Ok(file)
}

/// Returns UTC in TZif version 2 format (RFC 8536): no transitions, and one local time type.
fn utc() -> Vec<u8> {
    let counts = [0_u32, 0, 0, 0, 1, 4].map(u32::to_be_bytes).concat();
    let block = [&b"TZif2"[..], &[0; 15], &counts, &[0; 6], b"UTC\0"].concat();
    [&block[..], &block, b"\nUTC0\n"].concat()
}
