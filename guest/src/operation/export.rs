//! Writes a tar archive of all of a container's files (`docker export`), or of its changes to the
//! image (`docker commit`).
//!
//! The files are read from outside the container, where no mounts cover them. An archive of changes
//! uses the image layer format: a removed file is a whiteout, and a recreated directory is opaque.

use super::changes::RUNTIME_PATHS;
use super::pack::Packer;
use crate::error::{AgentError, ErrorContext as _};
use std::fs;
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

/// Which files an archive contains.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExportScope {
    All,
    Changes,
}

pub fn pack(root: &Path, scope: ExportScope, out: impl Write) -> Result<(), AgentError> {
    let mut packer = Packer::new(out).with_attributes();
    let mut stack = Vec::new();
    push_children(root, b"", &mut stack)?;
    while let Some((path, name)) = stack.pop() {
        if scope == ExportScope::Changes
            && RUNTIME_PATHS.iter().any(|known| known.as_bytes() == name)
        {
            continue;
        }
        let found = match fs::symlink_metadata(&path) {
            Ok(found) => found,
            // The file was deleted during the walk.
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            Err(error) => return Err(error).during(|| format!("lstat {}", path.display())),
        };
        let context = || format!("read {}", path.display());
        if scope == ExportScope::Changes && found.file_type().is_char_device() && found.rdev() == 0
        {
            let (parent, last) = match name.iter().rposition(|byte| *byte == b'/') {
                Some(at) => name.split_at(at + 1),
                None => (&b""[..], name.as_slice()),
            };
            packer.add_empty_file(&[parent, b".wh.", last].concat()).during(context)?;
            continue;
        }
        packer.add(&path, &name, &found).during(context)?;
        if found.is_dir() {
            if scope == ExportScope::Changes && is_opaque(&path) {
                packer
                    .add_empty_file(&[name.as_slice(), b"/.wh..wh..opq"].concat())
                    .during(context)?;
            }
            push_children(&path, &name, &mut stack)?;
        }
    }
    packer.finish()
}

/// Pushes the directory's entries onto the stack in reverse order, so that they are popped sorted
/// by name.
fn push_children(
    directory: &Path,
    name: &[u8],
    stack: &mut Vec<(PathBuf, Vec<u8>)>,
) -> Result<(), AgentError> {
    let entries = fs::read_dir(directory).during(|| format!("read {}", directory.display()))?;
    let mut names: Vec<_> = entries.flatten().map(|entry| entry.file_name()).collect();
    names.sort_unstable_by(|one, other| other.cmp(one));
    for child in names {
        let mut child_name = name.to_vec();
        if !child_name.is_empty() {
            child_name.push(b'/');
        }
        child_name.extend_from_slice(child.as_bytes());
        stack.push((directory.join(&child), child_name));
    }
    Ok(())
}

/// Whether overlayfs marks the directory as opaque, which hides the image's directory of the same
/// name.
fn is_opaque(directory: &Path) -> bool {
    let mut value = [0; 4];
    let length = rustix::fs::lgetxattr(directory, "trusted.overlay.opaque", &mut value[..]);
    matches!(length, Ok(1)) && value[0] == b'y'
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_are_named_relative_to_root() {
        let top = std::env::temp_dir().join(format!("berth-whole-{}", std::process::id()));
        fs::create_dir_all(top.join("etc")).unwrap();
        fs::write(top.join("etc/hosts"), "ours").unwrap();
        fs::write(top.join("etc/passwd"), "root").unwrap();
        let names = |scope| {
            let mut bytes = Vec::new();
            pack(&top, scope, &mut bytes).unwrap();
            let mut archive = tar::Archive::new(bytes.as_slice());
            let entries = archive.entries().unwrap();
            entries
                .map(|entry| entry.unwrap().path().unwrap().display().to_string())
                .collect::<Vec<_>>()
        };
        let (all, changes) = (names(ExportScope::All), names(ExportScope::Changes));
        fs::remove_dir_all(&top).unwrap();
        assert_eq!(all, ["etc/", "etc/hosts", "etc/passwd"]);
        assert_eq!(changes, ["etc/", "etc/passwd"]);
    }
}
