//! Atomically populates an empty volume with the image's files at its mount path.
//!
//! ```text
//!  .berth-fill ── copied and synced ──► .berth-filled ── entries moved up, owner and mode set ──► removed
//!   └─ found by a later start: deleted      └─ found by a later start: remaining steps run
//! ```
//!
//! The caller must ensure that no other process populates the volume concurrently.

use crate::error::{AgentError, ErrorContext as _};
use crate::operation::Properties;
use rustix::fs::{CWD, FileType, Mode, mknodat, syncfs};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{Error, ErrorKind};
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _, symlink};
use std::path::{Path, PathBuf};

const COPYING: &str = ".berth-fill";
const COPIED: &str = ".berth-filled";
const LOST_AND_FOUND: &str = "lost+found";

/// Populates `volume` from `image` if the volume is empty. If an earlier attempt was interrupted
/// after it had copied all files to the staging directory, moves them into place, even without an
/// `image`.
pub fn fill(image: Option<&Path>, volume: &Path) -> Result<(), AgentError> {
    let (copying, copied) = (volume.join(COPYING), volume.join(COPIED));
    if is_directory(&copied) {
        return move_up(&copied, volume);
    }
    if is_directory(&copying) {
        fs::remove_dir_all(&copying).during(|| format!("remove {}", copying.display()))?;
    }
    let Some(image) = image.filter(|_| is_empty(volume)) else { return Ok(()) };
    if is_empty(image) {
        return copy_metadata(image, volume);
    }
    copy(image, &copying, &mut BTreeMap::new())?;
    File::open(volume)
        .and_then(|volume| syncfs(&volume).map_err(Error::from))
        .and_then(|()| fs::rename(&copying, &copied))
        .during(|| format!("write {}", copied.display()))?;
    move_up(&copied, volume)
}

fn move_up(copied: &Path, volume: &Path) -> Result<(), AgentError> {
    let moving = || format!("empty {}", copied.display());
    let entries: Result<Vec<_>, _> = fs::read_dir(copied).during(moving)?.collect();
    for entry in entries.during(moving)? {
        fs::rename(entry.path(), volume.join(entry.file_name())).during(moving)?;
    }
    copy_metadata(copied, volume)?;
    fs::remove_dir(copied).during(moving)
}

/// Copies the metadata of `from`, such as owner and mode, to the volume's root directory.
fn copy_metadata(from: &Path, volume: &Path) -> Result<(), AgentError> {
    let metadata = fs::symlink_metadata(from).during(|| format!("lstat {}", from.display()))?;
    match Properties::of_file(from, &metadata).set(volume) {
        // An NFS server may refuse to change the owner or mode.
        Err(error) if error.kind() == ErrorKind::PermissionDenied => Ok(()),
        outcome => outcome.during(|| format!("set owner and mode of {}", volume.display())),
    }
}

/// Copies a file or a directory tree with its metadata. `hard_links` maps each inode with several
/// links to its first copy.
fn copy(
    from: &Path,
    to: &Path,
    hard_links: &mut BTreeMap<(u64, u64), PathBuf>,
) -> Result<(), AgentError> {
    let writing = || format!("write {}", to.display());
    let metadata = fs::symlink_metadata(from).during(|| format!("lstat {}", from.display()))?;
    let kind = metadata.file_type();
    if kind.is_socket() {
        return Ok(());
    }
    if !kind.is_dir() && metadata.nlink() > 1 {
        if let Some(first) = hard_links.get(&(metadata.dev(), metadata.ino())) {
            return fs::hard_link(first, to).during(writing);
        }
        hard_links.insert((metadata.dev(), metadata.ino()), to.to_path_buf());
    }
    if kind.is_dir() {
        fs::create_dir(to).during(writing)?;
        for entry in fs::read_dir(from).during(|| format!("read {}", from.display()))? {
            let name = entry.during(|| format!("read {}", from.display()))?.file_name();
            copy(&from.join(&name), &to.join(&name), hard_links)?;
        }
    } else if kind.is_symlink() {
        fs::read_link(from).and_then(|target| symlink(target, to)).during(writing)?;
    } else if kind.is_file() {
        fs::copy(from, to).during(writing)?;
    } else {
        let (kind, mode) = (FileType::from_raw_mode(metadata.mode()), Mode::RUSR | Mode::WUSR);
        mknodat(CWD, to, kind, mode, metadata.rdev()).during(writing)?;
    }
    Properties::of_file(from, &metadata).set(to).during(writing)
}

/// Whether `directory` is empty, ignoring the `lost+found` of volumes that earlier releases
/// formatted. An unreadable directory counts as non-empty.
fn is_empty(directory: &Path) -> bool {
    fs::read_dir(directory).is_ok_and(|mut entries| {
        entries.all(|entry| entry.is_ok_and(|entry| entry.file_name() == LOST_AND_FOUND))
    })
}

/// Does not follow symlinks, which could point anywhere.
fn is_directory(path: &Path) -> bool {
    fs::symlink_metadata(path).is_ok_and(|found| found.is_dir())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt as _;

    /// Creates an image directory and an empty volume. Returns their parent, the image and the
    /// volume.
    fn set_up_directories(name: &str) -> (PathBuf, PathBuf, PathBuf) {
        let top = std::env::temp_dir().join(format!("berth-fill-{name}-{}", std::process::id()));
        let (image, volume) = (top.join("image"), top.join("volume"));
        fs::create_dir_all(image.join("sub")).unwrap();
        fs::create_dir(&volume).unwrap();
        fs::write(image.join("file"), "text").unwrap();
        fs::hard_link(image.join("file"), image.join("sub/same")).unwrap();
        symlink("../file", image.join("sub/link")).unwrap();
        fs::set_permissions(image.join("sub"), fs::Permissions::from_mode(0o750)).unwrap();
        fs::set_permissions(&image, fs::Permissions::from_mode(0o1770)).unwrap();
        (top, image, volume)
    }

    /// Lists the paths under `top` with their modes, link targets and contents.
    fn tree(top: &Path) -> Vec<String> {
        let mut lines = Vec::new();
        let mut waiting = vec![top.to_path_buf()];
        while let Some(path) = waiting.pop() {
            let found = fs::symlink_metadata(&path).unwrap();
            let content = if found.is_dir() {
                waiting.extend(fs::read_dir(&path).unwrap().map(|entry| entry.unwrap().path()));
                String::new()
            } else if found.is_symlink() {
                fs::read_link(&path).unwrap().display().to_string()
            } else {
                format!("{} {}", fs::read_to_string(&path).unwrap(), found.nlink())
            };
            let below = path.strip_prefix(top).unwrap().display();
            lines.push(format!("{below} {:o} {content}", found.mode()));
        }
        lines.sort();
        lines
    }

    #[test]
    fn interrupted_copy_of_image_files_to_volume_completes_on_next_start() {
        let steps: [fn(&Path, &Path); 6] = [
            |_, _| {},
            // The start was interrupted while the image's files were being copied to the staging
            // directory.
            |_, volume| {
                fs::create_dir(volume.join(COPYING)).unwrap();
                fs::write(volume.join(COPYING).join("file"), "te").unwrap();
            },
            // The start was interrupted after the staging directory was filled, but before its
            // rename to `COPIED`.
            |image, volume| copy(image, &volume.join(COPYING), &mut BTreeMap::new()).unwrap(),
            // The start was interrupted just after the staging directory's rename to `COPIED`,
            // which commits the copy.
            |image, volume| copy(image, &volume.join(COPIED), &mut BTreeMap::new()).unwrap(),
            // Some entries have been moved from the staging directory to the volume's root.
            |image, volume| {
                copy(image, &volume.join(COPIED), &mut BTreeMap::new()).unwrap();
                fs::rename(volume.join(COPIED).join("file"), volume.join("file")).unwrap();
            },
            // Only the empty staging directory remains.
            |image, volume| {
                copy(image, &volume.join(COPIED), &mut BTreeMap::new()).unwrap();
                for name in ["file", "sub"] {
                    fs::rename(volume.join(COPIED).join(name), volume.join(name)).unwrap();
                }
            },
        ];
        for (step, interrupt) in steps.into_iter().enumerate() {
            let (top, image, volume) = set_up_directories(&step.to_string());
            interrupt(&image, &volume);
            let filled = fill(Some(&image), &volume);
            let (found, expected) = (tree(&volume), tree(&image));
            fs::remove_dir_all(&top).unwrap();
            filled.unwrap();
            assert_eq!(found, expected, "step {step}");
        }
    }

    #[test]
    fn non_empty_volume_is_left_unchanged() {
        let (top, image, volume) = set_up_directories("kept");
        fs::write(volume.join("own"), "").unwrap();
        let before = tree(&volume);
        let filled = fill(Some(&image), &volume);
        let after = tree(&volume);
        fs::remove_dir_all(&top).unwrap();
        filled.unwrap();
        assert_eq!(after, before);
    }

    #[test]
    fn volume_with_only_lost_and_found_counts_as_empty() {
        let (top, image, volume) = set_up_directories("lost");
        fs::create_dir(volume.join(LOST_AND_FOUND)).unwrap();
        let filled = fill(Some(&image), &volume);
        let found = ["file", "sub", LOST_AND_FOUND].map(|name| volume.join(name).exists());
        fs::remove_dir_all(&top).unwrap();
        filled.unwrap();
        assert_eq!(found, [true; 3]);
    }

    #[test]
    fn volume_takes_mode_of_empty_image_directory() {
        let (top, image, volume) = set_up_directories("mode");
        let filled = fill(Some(&image.join("sub/none")), &volume);
        fs::create_dir(image.join("empty")).unwrap();
        fs::set_permissions(image.join("empty"), fs::Permissions::from_mode(0o700)).unwrap();
        let from_empty = fill(Some(&image.join("empty")), &volume);
        let mode = fs::metadata(&volume).unwrap().mode() & 0o7777;
        fs::remove_dir_all(&top).unwrap();
        assert!(filled.is_err(), "the source directory does not exist");
        from_empty.unwrap();
        assert_eq!(mode, 0o700);
    }
}
