//! Prevents a node that starts before a datastore is mounted from creating a new datastore in the
//! empty mount point.
//!
//! `<state directory>/mounts/<datastore>` contains the mount point that last held the datastore. It
//! is a regular file, because a tool that copies the state directory would follow a symbolic link
//! into `/`.

use super::{Datastore, DatastoreError, DatastoreOptions};
use berth_node_base::mounts;
use std::ffi::OsString;
use std::fs;
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::path::{Path, PathBuf};

/// Like [`Datastore::register`], but fails if the directory has no marker file although this host
/// has used the datastore. A mount proves nothing: a server can export an empty directory.
pub(super) fn register(
    options: &DatastoreOptions,
    records: &Path,
) -> Result<Datastore, DatastoreError> {
    let record = records.join(&options.name);
    // Read the datastore's marker file before the mount table, because accessing the file may
    // trigger an automount that the table must include.
    let is_unmarked = matches!(Datastore::find(options), Err(DatastoreError::Unmarked { .. }));
    let (mounts, recorded_mount) = (mounts::here().unwrap_or_default(), recorded(&record));
    let path = options.path.canonicalize().unwrap_or_else(|_| options.path.clone());
    let current_mount = mounts::holding(&mounts, &path).map(|mount| &mount.point);
    if is_unmarked && recorded_mount.as_ref().is_some_and(|it| path.starts_with(it)) {
        return Err(DatastoreError::NotMounted { name: options.name.clone(), path, record });
    }
    let datastore = Datastore::register(options)?;
    if let Some(current_mount) =
        current_mount.filter(|current_mount| Some(*current_mount) != recorded_mount.as_ref())
    {
        let partial = records.join(format!(".{}", options.name));
        let written = fs::create_dir_all(records)
            .and_then(|()| fs::write(&partial, current_mount.as_os_str().as_bytes()))
            .and_then(|()| fs::File::open(&partial)?.sync_data())
            .and_then(|()| fs::rename(&partial, &record));
        if let Err(error) = written {
            tracing::warn!(record = %record.display(), %error,
                "cannot record the datastore's mount point");
        }
    }
    Ok(datastore)
}

fn recorded(record: &Path) -> Option<PathBuf> {
    fs::read(record).ok().map(|bytes| OsString::from_vec(bytes).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unmounted_mount_point_is_not_initialized_as_datastore() {
        let (state, bare) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let (name, path) = ("shared".to_owned(), bare.path().canonicalize().unwrap());
        let record = state.path().join(&name);
        fs::write(&record, path.as_os_str().as_bytes()).unwrap();
        let options = DatastoreOptions { name, path, ..DatastoreOptions::default() };
        let refusal = register(&options, state.path()).unwrap_err().to_string();
        assert!(refusal.contains("is not mounted"), "{refusal}");
        assert_eq!(fs::read_dir(bare.path()).unwrap().count(), 0);

        fs::remove_file(&record).unwrap();
        register(&options, state.path()).unwrap();
        assert!(options.path.starts_with(recorded(&record).unwrap()));
        assert!(record.symlink_metadata().unwrap().is_file());

        fs::remove_file(bare.path().join(crate::MARKER)).unwrap();
        assert!(matches!(register(&options, state.path()), Err(DatastoreError::NotMounted { .. })));
    }
}
