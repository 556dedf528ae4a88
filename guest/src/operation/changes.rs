//! Lists the files that differ from the image, by comparing the overlay's upper layer with the base
//! disk.

use crate::error::{AgentError, ErrorContext as _};
use crate::root::{BASE, UPPER};
use berth_model::container::guest_operation::{ChangeKind, FileChange};
use std::fs;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

/// Paths that are created in every container, regardless of the image. Docker does not report them
/// as changes either.
pub(super) const RUNTIME_PATHS: [&str; 11] = [
    ".dockerenv",
    "etc/mtab",
    "dev",
    "proc",
    "sys",
    "etc/hostname",
    "etc/hosts",
    "etc/resolv.conf",
    "dev/console",
    "dev/pts",
    "dev/shm",
];

pub fn list() -> Result<Vec<FileChange>, AgentError> {
    compare(Path::new(UPPER), Path::new(BASE))
}

fn compare(upper: &Path, base: &Path) -> Result<Vec<FileChange>, AgentError> {
    let mut changes = Vec::new();
    let mut pending = vec![PathBuf::new()];
    while let Some(directory) = pending.pop() {
        let path = upper.join(&directory);
        let entries = fs::read_dir(&path).during(|| format!("read {}", path.display()))?;
        for entry in entries.flatten() {
            let relative = directory.join(entry.file_name());
            if RUNTIME_PATHS.iter().any(|known| relative == Path::new(known)) {
                continue;
            }
            let found = entry.metadata().during(|| format!("lstat {}", entry.path().display()))?;
            // An overlayfs whiteout marks a file that was removed from the image.
            let whiteout = found.file_type().is_char_device() && found.rdev() == 0;
            let known = fs::symlink_metadata(base.join(&relative)).is_ok();
            let kind = match (whiteout, known) {
                (true, _) => ChangeKind::Deleted,
                (false, true) => ChangeKind::Modified,
                (false, false) => ChangeKind::Added,
            };
            changes.push(FileChange { path: format!("/{}", relative.display()), kind });
            if found.is_dir() {
                pending.push(relative);
            }
        }
    }
    // Do not report /etc as changed if its only changes are files that the runtime creates in every
    // container, such as /etc/hosts.
    let empty = |change: &FileChange, all: &[FileChange]| {
        change.path == "/etc"
            && change.kind != ChangeKind::Deleted
            && !all.iter().any(|other| other.path.starts_with("/etc/"))
    };
    if let Some(at) = changes.iter().position(|change| empty(change, &changes)) {
        changes.remove(at);
    }
    changes.sort_by(|one, other| one.path.cmp(&other.path));
    Ok(changes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_are_classified_and_runtime_files_ignored() {
        let top = std::env::temp_dir().join(format!("berth-changes-{}", std::process::id()));
        let (upper, base) = (top.join("upper"), top.join("base"));
        for directory in
            [upper.join("etc"), upper.join("var/new"), base.join("var"), base.join("etc")]
        {
            fs::create_dir_all(directory).unwrap();
        }
        for file in [upper.join("etc/hosts"), upper.join("var/old"), base.join("var/old")] {
            fs::write(file, "").unwrap();
        }
        let changes = compare(&upper, &base);
        fs::remove_dir_all(&top).unwrap();
        let lines: Vec<String> = changes
            .unwrap()
            .iter()
            .map(|change| format!("{:?} {}", change.kind, change.path))
            .collect();
        assert_eq!(lines, ["Modified /var", "Added /var/new", "Modified /var/old"]);
    }
}
