//! Keeps backups out of the bare mount point of a backup store, where the next mount would hide them.

use berth_node_base::files::write_durably;
use berth_node_base::mounts::{self, Mount};
use std::ffi::OsString;
use std::fs;
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::path::{Path, PathBuf};

/// Fails if the mount that held `directory` is gone. The file `record` remembers its mount point.
pub(super) fn check(directory: &Path, record: &Path) -> Result<(), String> {
    // The access triggers an automount. The store itself reports a missing directory.
    let Ok(directory) = fs::read_dir(directory).and_then(|_| directory.canonicalize()) else {
        return Ok(());
    };
    let mounts = mounts::here().map_err(|error| format!("cannot read the mount table: {error}"))?;
    check_in(&mounts, &directory, record)
}

fn check_in(mounts: &[Mount], directory: &Path, record: &Path) -> Result<(), String> {
    let Some(Mount { point, .. }) = mounts::holding(mounts, directory) else { return Ok(()) };
    let recorded = PathBuf::from(OsString::from_vec(fs::read(record).unwrap_or_default()));
    if recorded == *point {
        return Ok(());
    }
    if directory.starts_with(&recorded) && recorded.starts_with(point) {
        return Err(format!(
            "{} is not mounted; mount it, or delete {} to use the directory without it",
            recorded.display(),
            record.display()
        ));
    }
    let written = record.parent().map_or(Ok(()), fs::create_dir_all);
    if let Err(error) = written.and_then(|()| write_durably(record, point.as_os_str().as_bytes())) {
        tracing::warn!(record = %record.display(), %error, "cannot record a backup store's mount point");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn store_is_refused_only_while_its_recorded_mount_is_gone() {
        let state = tempfile::tempdir().unwrap();
        let record = state.path().join("backup-mounts/vault");
        let check = |point: &str, directory: &str| {
            let mount = Mount { point: point.into(), kind: String::new(), options: Vec::new() };
            check_in(&[mount], Path::new(directory), &record)
        };
        check("/", "/nas/backups").unwrap();
        check("/nas", "/nas/backups").unwrap();
        assert!(check("/", "/nas/backups").unwrap_err().starts_with("/nas is not mounted"));
        check("/nas", "/nas/backups").unwrap();
        check("/", "/srv/backups").unwrap();
    }
}
