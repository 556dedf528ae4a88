//! Keeps a node that starts before a datastore is mounted from making a new datastore in the bare mount point.
//!
//! `<state directory>/mounts/<datastore>` is a symbolic link to the mount point that last held the datastore.

use super::{Datastore, DatastoreError, DatastoreOptions};
use crate::mounts;
use std::fs;
use std::path::Path;

/// As [`Datastore::register`], but a directory without a marker is missing while its last mount is.
pub(super) fn register(
    options: &DatastoreOptions,
    links: &Path,
) -> Result<Datastore, DatastoreError> {
    let link = links.join(&options.name);
    // First, because looking may make an automount appear.
    let is_unmarked = matches!(Datastore::find(options), Err(DatastoreError::Unmarked { .. }));
    let (mounts, before) = (mounts::here().unwrap_or_default(), fs::read_link(&link).ok());
    let path = options.path.canonicalize().unwrap_or_else(|_| options.path.clone());
    let now = mounts::holding(&mounts, &path).map(|mount| &mount.point);
    let is_gone =
        |before: &Path| path.starts_with(before) && now.is_some_and(|now| !now.starts_with(before));
    if is_unmarked && before.as_deref().is_some_and(is_gone) {
        return Err(DatastoreError::NotMounted { name: options.name.clone(), path, link });
    }
    let datastore = Datastore::register(options)?;
    if let Some(now) = now.filter(|now| Some(*now) != before.as_ref()) {
        let _not_there = fs::remove_file(&link);
        let linked =
            fs::create_dir_all(links).and_then(|()| std::os::unix::fs::symlink(now, &link));
        if let Err(error) = linked {
            tracing::warn!(link = %link.display(), %error, "cannot record a datastore's mount");
        }
    }
    Ok(datastore)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bare_mount_point_is_not_made_a_datastore() {
        let (state, bare) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let (name, path) = ("shared".to_owned(), bare.path().canonicalize().unwrap());
        let link = state.path().join(&name);
        std::os::unix::fs::symlink(&path, &link).unwrap();
        let options = DatastoreOptions { name, path, ..DatastoreOptions::default() };
        let refusal = register(&options, state.path()).unwrap_err().to_string();
        assert!(refusal.contains("is not mounted"), "{refusal}");
        assert_eq!(fs::read_dir(bare.path()).unwrap().count(), 0);

        fs::remove_file(&link).unwrap();
        register(&options, state.path()).unwrap();
        assert!(options.path.starts_with(fs::read_link(&link).unwrap()));
    }
}
