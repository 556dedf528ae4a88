//! Cleans up the cells of killed tests. Their processes, bridges and namespaces stay behind, and
//! would block the next test that uses the same name or ports.
//!
//! A cell is never touched if its test is still running, or if it was not created by a test.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::from_environment;

/// A file in the state directory of a test's cell. It is locked for as long as the test runs.
const LOCK_FILE: &str = "test.lock";

/// Marks the cell in `state` as owned by a running test, until the returned file is closed.
pub fn mark(state: &Path) -> File {
    // Lock the file under a temporary name, so that other tests never see it unlocked.
    let file = tempfile::NamedTempFile::new_in(state).expect("a file in the state directory");
    file.as_file().lock().expect("the new file is not locked yet");
    file.persist(state.join(LOCK_FILE)).expect("a file can be renamed")
}

/// Runs `berth down` on the abandoned cells whose state directories are in `folder`. Their state is
/// kept for debugging.
pub fn take_down(folder: &Path) {
    // Let only one test clean up at a time: if two `berth down` processes ran on one cell, each
    // would mistake the other for the cell's `berth up`.
    let folder_lock = File::open(folder).expect("the folder of state directories");
    folder_lock.lock().expect("a folder can be locked");
    for state in list(folder) {
        let mut down = Command::new(from_environment("BERTH_BIN"));
        down.arg("down").arg("--state").arg(&state).stdin(Stdio::null());
        let output = down.output().expect("BERTH_BIN names the berth binary");
        let stderr = String::from_utf8_lossy(&output.stderr);
        eprintln!("a killed test left a cell in {}; berth down:\n{stderr}", state.display());
    }
}

fn list(folder: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(folder).into_iter().flatten().flatten();
    let is_abandoned = |state: &PathBuf| {
        // `berth down` removes `cell.json` last, so the file exists until the cell is fully taken
        // down.
        state.join("cell.json").exists()
            && File::open(state.join(LOCK_FILE)).is_ok_and(|mark| mark.try_lock().is_ok())
    };
    entries.map(|entry| entry.path()).filter(is_abandoned).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cell_is_abandoned_only_after_its_test_ends() {
        let folder = tempfile::tempdir().unwrap();
        let [running, killed, user_cell, down] = ["lives", "killed", "users", "down"].map(|name| {
            let state = folder.path().join(name);
            std::fs::create_dir(&state).unwrap();
            state
        });
        for state in [&running, &killed, &user_cell] {
            std::fs::write(state.join("cell.json"), "{}").unwrap();
        }
        let _held = mark(&running);
        drop((mark(&killed), mark(&down)));
        assert_eq!(list(folder.path()), [killed]);
    }
}
