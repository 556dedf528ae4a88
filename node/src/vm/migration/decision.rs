//! The record of which host owns a run after a migration. Blocks on the datastore.
//!
//! ```text
//! <datastore>/containers/<id>/migration.<number>    symbolic link to `moved` or `stayed`
//! ```
//!
//! Creating a symbolic link is atomic, fails if one exists, and works on a datastore without a free
//! block. The link is kept as long as its container, because a node may return with a paused VM at
//! any time.
//!
//! A decision is durable before it is returned, whichever host wrote it.

use super::MigrationDecision;
use berth_model::migration::MigrationNumber;
use berth_node_base::files::sync_directory;
use std::io;
use std::path::{Path, PathBuf};

/// Records `decision` (moved or stayed) as the migration's outcome unless one is already recorded,
/// and returns the recorded outcome. Returns `None` if the container VM's directory was removed.
pub fn propose(
    directory: &Path,
    number: MigrationNumber,
    decision: MigrationDecision,
) -> io::Result<Option<MigrationDecision>> {
    let created = std::os::unix::fs::symlink(decision.word(), path(directory, number));
    match (read(directory, number)?, created) {
        (Some(decided), _) => Ok(Some(decided)),
        // The container's directory counts as removed only if its parent exists. Otherwise the
        // datastore is not mounted, which is an error.
        (None, Err(error))
            if error.kind() == io::ErrorKind::NotFound
                && directory.parent().is_some_and(Path::is_dir) =>
        {
            Ok(None)
        }
        (None, Err(error)) => Err(error),
        (None, Ok(())) => {
            Err(io::Error::other("the migration decision is missing after it was written"))
        }
    }
}

pub fn read(directory: &Path, number: MigrationNumber) -> io::Result<Option<MigrationDecision>> {
    let path = path(directory, number);
    let link_target = match std::fs::read_link(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        link_target => link_target?,
    };
    sync_directory(directory)?;
    let known = [MigrationDecision::Moved, MigrationDecision::Stayed];
    let decision = known.into_iter().find(|known| link_target.as_os_str() == known.word());
    let unknown =
        || io::Error::other(format!("{} is not a valid migration decision", path.display()));
    decision.map(Some).ok_or_else(unknown)
}

fn path(directory: &Path, number: MigrationNumber) -> PathBuf {
    directory.join(format!("migration.{number}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use berth_model::Incarnation;

    fn number(count: u64) -> MigrationNumber {
        MigrationNumber { incarnation: Incarnation(0), count }
    }

    #[test]
    fn first_written_decision_wins_per_migration() {
        let home = tempfile::tempdir().unwrap();
        let decide = |count, decision| propose(home.path(), number(count), decision).unwrap();
        assert_eq!(read(home.path(), number(1)).unwrap(), None);
        assert_eq!(decide(1, MigrationDecision::Moved), Some(MigrationDecision::Moved));
        assert_eq!(decide(2, MigrationDecision::Stayed), Some(MigrationDecision::Stayed));
        assert_eq!(decide(1, MigrationDecision::Stayed), Some(MigrationDecision::Moved));
        assert_eq!(decide(2, MigrationDecision::Moved), Some(MigrationDecision::Stayed));
    }

    #[test]
    fn unmounted_datastore_is_not_mistaken_for_removed_container() {
        let root = tempfile::tempdir().unwrap();
        let home = root.path().join("containers/one");
        assert!(propose(&home, number(1), MigrationDecision::Stayed).is_err());
        std::fs::create_dir(root.path().join("containers")).unwrap();
        assert_eq!(propose(&home, number(1), MigrationDecision::Stayed).unwrap(), None);
    }
}
