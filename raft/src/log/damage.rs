//! Identifies the damaged file, which raft-engine does not report.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use raft_engine::Engine;
use raft_engine::env::FileSystem;

use super::LogError;

/// Some file of the log cannot be read, and it is not the end of the newest.
pub(super) fn unreadable<F: FileSystem>(
    directory: &Path,
    files: &Arc<F>,
    detail: &str,
) -> LogError {
    let mut names = files_of(directory, "rewrite");
    names.extend(files_of(directory, "raftlog"));
    let is_broken = |path: &&PathBuf| {
        let items = Engine::dump_with_file_system(path, files.clone());
        items.is_ok_and(|mut items| items.any(|item| item.is_err()))
    };
    let broken = names.iter().find(is_broken).map_or(directory, PathBuf::as_path);
    LogError::Damaged(format!("{} cannot be read: {detail}", broken.display()))
}

/// Entries were in the log and are not found. All writes are there, so they were rewritten into a file
/// of their own, whose end raft-engine cut off.
pub(super) fn missing(directory: &Path, first: u64, last: u64) -> LogError {
    let rewritten = files_of(directory, "rewrite").pop();
    let path = rewritten.as_deref().unwrap_or(directory).display();
    LogError::Damaged(format!("entries {first} to {last} are missing in {path}"))
}

/// The oldest first.
fn files_of(directory: &Path, extension: &str) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(directory).into_iter().flatten();
    let paths = entries.filter_map(|entry| Some(entry.ok()?.path()));
    let mut paths: Vec<PathBuf> =
        paths.filter(|path| path.extension().is_some_and(|own| own == extension)).collect();
    paths.sort();
    paths
}
