//! Cells of tests that were killed. Their processes, bridges and namespaces stay on the machine, and the
//! next test that wants the same name or ports could not begin.
//!
//! Guarantees: a cell whose test still runs is not touched, nor one that no test made.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::from_environment;

/// In the state directory of a test's cell, and locked for as long as that test lives.
const MARK: &str = "test.lock";

/// Says that the cell of this state directory is a test's, which lives until the file is closed.
pub fn mark(state: &Path) -> File {
    // Nobody must find it before it is locked.
    let file = tempfile::NamedTempFile::new_in(state).expect("a file in the state directory");
    file.as_file().lock().expect("nobody else knows the file");
    file.persist(state.join(MARK)).expect("a file can be renamed")
}

/// Takes down the abandoned cells whose state directories are in `folder`. Their state is kept for
/// debugging.
pub fn take_down(folder: &Path) {
    // One test at a time: two `berth down` of one cell would take each other for its `berth up`.
    let turn = File::open(folder).expect("the folder of state directories");
    turn.lock().expect("a folder can be locked");
    for state in list(folder) {
        let mut down = Command::new(from_environment("BERTH_BIN"));
        down.arg("down").arg("--state").arg(&state).stdin(Stdio::null());
        let output = down.output().expect("BERTH_BIN names the berth binary");
        let said = String::from_utf8_lossy(&output.stderr);
        eprintln!("a killed test left a cell in {}; berth down:\n{said}", state.display());
    }
}

fn list(folder: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(folder).into_iter().flatten().flatten();
    let is_abandoned = |state: &PathBuf| {
        // `berth down` removes this file last.
        state.join("cell.json").exists()
            && File::open(state.join(MARK)).is_ok_and(|mark| mark.try_lock().is_ok())
    };
    entries.map(|entry| entry.path()).filter(is_abandoned).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_cell_whose_test_has_ended_is_abandoned() {
        let folder = tempfile::tempdir().unwrap();
        let [lives, killed, users, down] = ["lives", "killed", "users", "down"].map(|name| {
            let state = folder.path().join(name);
            std::fs::create_dir(&state).unwrap();
            state
        });
        for state in [&lives, &killed, &users] {
            std::fs::write(state.join("cell.json"), "{}").unwrap();
        }
        let _held = mark(&lives);
        drop((mark(&killed), mark(&down)));
        assert_eq!(list(folder.path()), [killed]);
    }
}
