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

/// Records `decision` unless a decision already exists, and returns the decision in effect. Returns
/// `None` if the container VM's directory was removed.
pub fn propose(
    directory: &Path,
    number: MigrationNumber,
    decision: MigrationDecision,
) -> io::Result<Option<MigrationDecision>> {
    let made = std::os::unix::fs::symlink(decision.word(), path(directory, number));
    match (read(directory, number)?, made) {
        (Some(decided), _) => Ok(Some(decided)),
        // If the parent directory is also missing, the datastore is not mounted, which is an error.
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
    let word = match std::fs::read_link(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        word => word?,
    };
    sync_directory(directory)?;
    let known = [MigrationDecision::Moved, MigrationDecision::Stayed];
    let decision = known.into_iter().find(|known| word.as_os_str() == known.word());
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
    fn who_writes_first_decides_each_migration() {
        let home = tempfile::tempdir().unwrap();
        let say = |count, decision| propose(home.path(), number(count), decision).unwrap();
        assert_eq!(read(home.path(), number(1)).unwrap(), None);
        assert_eq!(say(1, MigrationDecision::Moved), Some(MigrationDecision::Moved));
        assert_eq!(say(2, MigrationDecision::Stayed), Some(MigrationDecision::Stayed));
        assert_eq!(say(1, MigrationDecision::Stayed), Some(MigrationDecision::Moved));
        assert_eq!(say(2, MigrationDecision::Moved), Some(MigrationDecision::Stayed));
    }

    #[test]
    fn a_datastore_that_is_away_is_no_container_that_was_removed() {
        let root = tempfile::tempdir().unwrap();
        let home = root.path().join("containers/one");
        assert!(propose(&home, number(1), MigrationDecision::Stayed).is_err());
        std::fs::create_dir(root.path().join("containers")).unwrap();
        assert_eq!(propose(&home, number(1), MigrationDecision::Stayed).unwrap(), None);
    }
}
