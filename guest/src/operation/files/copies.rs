//! Updates a container's copies of pushed files. A mounted file or directory keeps its inode, so
//! a running container sees the change.

use super::store::{Store, remove_all};
use crate::error::{AgentError, ErrorContext as _};
use crate::operation::unpack::{UnpackOptions, unpack};
use berth_model::files::TREE;
use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{self, ErrorKind, Read, Seek as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, lchown};
use std::path::{Path, PathBuf};

/// A directory for an upload, laid out like a [`Store`]. It is deleted on drop.
pub struct Staging(pub PathBuf);

impl Staging {
    /// Deletes what an interrupted upload left.
    pub fn create(directory: PathBuf) -> Result<Staging, AgentError> {
        match fs::remove_dir_all(&directory) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
            Ok(()) | Err(_) => fs::create_dir_all(directory.join(TREE)),
        }
        .during(|| "create the staging directory")?;
        Ok(Staging(directory))
    }

    pub fn unpack(&self, input: impl Read) -> Result<(), AgentError> {
        unpack(input, &self.0.join(TREE), &UnpackOptions { keep_kinds: false, owner: None })
    }
}

impl Drop for Staging {
    fn drop(&mut self) {
        // If this fails, the next upload deletes it.
        let _ = fs::remove_dir_all(&self.0);
    }
}

/// `delta` has the copies in its directory [`TREE`]. A path that the archive lacks loses its copy.
pub fn update(delta: &Path, paths: &[String], input: impl Read) -> Result<(), AgentError> {
    let store = Store::at(delta);
    let lock = store.lock()?;
    let staging = Staging::create(delta.join("staging"))?;
    staging.unpack(input)?;
    let uploaded = Store::at(&staging.0);
    for path in paths {
        match (uploaded.find(path), store.locate(path)) {
            (Some((new, _)), Some(copy)) => fs::create_dir_all(copy.parent().unwrap_or(delta))
                .and_then(|()| mirror(&new, &copy)),
            (Some(_), None) => Err(ErrorKind::NotADirectory.into()),
            (None, _) => store.find(path).map_or(Ok(()), |(copy, it)| remove_all(&copy, &it)),
        }
        .during(|| format!("copy {path} to the container"))?;
    }
    drop(staging);
    rustix::fs::syncfs(&lock).during(|| "write the copies to the delta disk")
}

/// Makes `copy` equal to `new`, which it consumes.
fn mirror(new: &Path, copy: &Path) -> io::Result<()> {
    let wanted = fs::symlink_metadata(new)?;
    let Ok(found) = fs::symlink_metadata(copy) else { return fs::rename(new, copy) };
    if wanted.is_dir() && found.is_dir() {
        for entry in fs::read_dir(copy)? {
            let entry = entry?;
            if fs::symlink_metadata(new.join(entry.file_name())).is_err() {
                remove_all(&entry.path(), &entry.metadata()?)?;
            }
        }
        for entry in fs::read_dir(new)?.collect::<io::Result<Vec<_>>>()? {
            mirror(&entry.path(), &copy.join(entry.file_name()))?;
        }
    } else if !(wanted.is_file() && found.is_file() && try_overwrite(new, copy)?) {
        remove_all(copy, &found)?;
        return fs::rename(new, copy);
    }
    set_owner_and_mode(copy, (wanted.uid(), wanted.gid()), wanted.mode())
}

/// False for a program that is running.
fn try_overwrite(new: &Path, copy: &Path) -> io::Result<bool> {
    match overwrite(new, copy) {
        Err(error) if error.kind() == ErrorKind::ExecutableFileBusy => Ok(false),
        written => written.map(|()| true),
    }
}

/// Gives `file` the content and modification time of `new`.
pub fn overwrite(new: &Path, file: &Path) -> io::Result<()> {
    let mut new = File::open(new)?;
    let mut file = OpenOptions::new().write(true).custom_flags(libc::O_NOFOLLOW).open(file)?;
    io::copy(&mut new, &mut file)?;
    let length = file.stream_position()?;
    file.set_len(length)?;
    file.set_modified(new.metadata()?.modified()?)
}

pub fn set_owner_and_mode(file: &Path, (uid, gid): (u32, u32), mode: u32) -> io::Result<()> {
    // This clears the set-user-ID bit, so it goes first.
    lchown(file, Some(uid), Some(gid))?;
    match file.is_symlink() {
        true => Ok(()),
        false => fs::set_permissions(file, Permissions::from_mode(mode & 0o7777)),
    }
}
