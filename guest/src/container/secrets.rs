//! Mounts the container's secrets and configs, each as a read-only file on a tmpfs.
//!
//! The agent writes the files before it starts the container, which then mounts each at its path.
//! Only an empty mount point reaches the delta disk.

use super::mounts::{attach, make_file};
use crate::error::{AgentError, ErrorContext as _};
use berth_model::SecretId;
use berth_model::guest::GuestSpec;
use berth_model::secret::{Plaintext, SecretMount};
use rustix::fd::OwnedFd;
use rustix::fs::CWD;
use rustix::mount::{
    MountFlags, OpenTreeFlags, UnmountFlags, mount, mount_remount, open_tree, unmount,
};
use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::{PermissionsExt as _, chown};
use std::path::Path;

/// Mount point of the tmpfs. Each file is named after the position of its mount.
const DIRECTORY: &str = "/secrets";
/// A config may be a script, so the files may be executable.
const FLAGS: MountFlags = MountFlags::NOSUID.union(MountFlags::NODEV);

/// The data that the node has sent.
pub type Received = BTreeMap<SecretId, Plaintext>;

pub struct DetachedFile {
    pub path: String,
    mount: OwnedFd,
}

/// Writes the container's files to a new tmpfs. Fails if the data of any is missing.
pub fn stage(spec: &GuestSpec, received: &Received) -> Result<(), AgentError> {
    let mounts: Vec<SecretMount> = SecretMount::among(&spec.volumes).collect();
    if mounts.is_empty() {
        return Ok(());
    }
    fs::create_dir_all(DIRECTORY).during(|| format!("create {DIRECTORY}"))?;
    mount("tmpfs", DIRECTORY, "tmpfs", FLAGS, c"mode=700")
        .during(|| "mount a tmpfs for secrets")?;
    write_files(Path::new(DIRECTORY), &mounts, received)
}

fn write_files(
    directory: &Path,
    mounts: &[SecretMount],
    received: &Received,
) -> Result<(), AgentError> {
    for (position, wanted) in mounts.iter().enumerate() {
        let (file, path) = (directory.join(position.to_string()), &wanted.path);
        let missing = || AgentError::new(format!("the node sent no data for {path}"));
        let data = received.get(&wanted.secret).ok_or_else(missing)?;
        fs::write(&file, data.as_bytes()).during(|| format!("write {path}"))?;
        chown(&file, Some(wanted.uid), Some(wanted.gid))
            .during(|| format!("set the owner of {path}"))?;
        fs::set_permissions(&file, fs::Permissions::from_mode(wanted.mode))
            .during(|| format!("set the mode of {path}"))?;
    }
    Ok(())
}

/// Clones a detached mount of each file, and removes the tmpfs from the caller's mount namespace.
pub fn take(spec: &GuestSpec) -> Result<Vec<DetachedFile>, AgentError> {
    let mut secrets = Vec::new();
    for (position, SecretMount { path, .. }) in SecretMount::among(&spec.volumes).enumerate() {
        secrets.push(DetachedFile::open(&format!("{DIRECTORY}/{position}"), path)?);
    }
    if !secrets.is_empty() {
        unmount(DIRECTORY, UnmountFlags::DETACH).during(|| format!("unmount {DIRECTORY}"))?;
    }
    Ok(secrets)
}

impl DetachedFile {
    pub fn open(file: &str, path: String) -> Result<Self, AgentError> {
        let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
        let mount = open_tree(CWD, file, flags).during(|| format!("open {path}"))?;
        Ok(Self { path, mount })
    }

    pub fn mount(&self) -> Result<(), AgentError> {
        let path = self.path.as_str();
        if !Path::new(path).exists() {
            make_file(path)?;
        }
        attach(&self.mount, path)?;
        mount_remount(path, MountFlags::BIND | MountFlags::RDONLY | FLAGS, c"")
            .during(|| format!("make {path} read-only"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::MetadataExt as _;

    #[test]
    fn file_gets_its_data_and_mode_and_missing_data_is_an_error() {
        let top = std::env::temp_dir().join(format!("berth-secrets-{}", std::process::id()));
        fs::create_dir_all(&top).unwrap();
        let (own, secret) = (fs::metadata(&top).unwrap(), SecretId::from_bytes([1; 32]));
        let (path, uid, gid) = ("/run/secrets/key".to_owned(), own.uid(), own.gid());
        let mounts = [SecretMount { secret, path, uid, gid, mode: 0o440 }];
        let missing = write_files(&top, &mounts, &Received::new()).unwrap_err();
        write_files(&top, &mounts, &[(secret, Plaintext::new(b"hunter2"))].into()).unwrap();
        let (data, found) = (fs::read(top.join("0")), fs::metadata(top.join("0")));
        fs::remove_dir_all(&top).unwrap();
        assert_eq!(missing.text(), "the node sent no data for /run/secrets/key");
        assert_eq!(data.unwrap(), b"hunter2");
        assert_eq!(found.unwrap().mode() & 0o7777, 0o440);
    }
}
