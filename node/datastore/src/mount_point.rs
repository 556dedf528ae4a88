//! Prevents a node that starts before a datastore is mounted from creating a new datastore in the
//! empty mount point.
//!
//! `<state directory>/mounts/<datastore>` contains the mount point that last held the datastore.

use super::{Datastore, DatastoreError, DatastoreOptions};
use berth_node_base::mounts::{self, MountRecord};
use std::path::{Path, PathBuf};

pub(super) const RECORDS: &str = "mounts";

/// The mount on which a datastore was found.
#[derive(Clone, Debug, Default)]
pub struct FirstMount(Option<PathBuf>);

impl FirstMount {
    pub fn of(options: &DatastoreOptions) -> FirstMount {
        FirstMount(mounts::point_of(&options.path))
    }

    /// Whether the directory was only a mount point then, and has been mounted since.
    pub fn is_covered(&self, options: &DatastoreOptions) -> bool {
        self.0
            .as_ref()
            .zip(mounts::point_of(&options.path))
            .is_some_and(|(old, new)| new != *old && new.starts_with(old))
    }
}

/// Makes the node with this state directory wait for the datastore, and never create it.
pub fn expect_existing(options: &DatastoreOptions, state_directory: &Path) -> std::io::Result<()> {
    std::fs::create_dir_all(state_directory.join(RECORDS))?;
    MountRecord(state_directory.join(RECORDS).join(&options.name)).update(&options.path)
}

/// Like [`Datastore::register`], but fails if the directory has no marker file although this host
/// has used the datastore. A mount proves nothing: a server can export an empty directory.
pub(super) fn register(
    options: &DatastoreOptions,
    records: &Path,
) -> Result<Datastore, DatastoreError> {
    let record = MountRecord(records.join(&options.name));
    let is_unmarked = matches!(Datastore::find(options), Err(DatastoreError::Unmarked { .. }));
    // An unreadable record also shows that this host has used the datastore.
    if is_unmarked && record.covers(&options.path).unwrap_or(true) {
        let (name, path) = (options.name.clone(), options.path.clone());
        return Err(DatastoreError::NotMounted { name, path, record: record.0 });
    }
    if is_unmarked && mounts::missing_for(&options.path).is_some() {
        return Err(DatastoreError::Missing {
            name: options.name.clone(),
            path: options.path.clone(),
        });
    }
    let datastore = Datastore::register(options)?;
    if let Err(error) = record.update(&options.path) {
        tracing::warn!(datastore = options.name, %error, "cannot record the mount point");
    }
    Ok(datastore)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;
    use std::os::unix::ffi::OsStrExt as _;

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
        assert!(options.path.starts_with(fs::read_to_string(&record).unwrap()));
        assert!(record.symlink_metadata().unwrap().is_file());

        fs::remove_file(bare.path().join(crate::MARKER)).unwrap();
        assert!(matches!(register(&options, state.path()), Err(DatastoreError::NotMounted { .. })));
    }
}
