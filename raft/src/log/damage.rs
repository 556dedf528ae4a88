//! Identifies the damaged file, which raft-engine does not report.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use raft_engine::Engine;
use raft_engine::env::FileSystem;

use super::LogError;

/// Builds the error for log corruption other than a torn tail of the newest file. The error names
/// the damaged file if it can be found.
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

/// Builds the error for entries that are missing from the log although every write batch is
/// present. The entries must have been in a raft-engine rewrite file whose tail was truncated, so
/// the error names the newest such file.
pub(super) fn missing(directory: &Path, first: u64, last: u64) -> LogError {
    let rewritten = files_of(directory, "rewrite").pop();
    let path = rewritten.as_deref().unwrap_or(directory).display();
    LogError::Damaged(format!("entries {first} to {last} are missing in {path}"))
}

/// Lists the files with `extension`, oldest first.
fn files_of(directory: &Path, extension: &str) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(directory).into_iter().flatten();
    let paths = entries.filter_map(|entry| Some(entry.ok()?.path()));
    let mut paths: Vec<PathBuf> =
        paths.filter(|path| path.extension().is_some_and(|actual| actual == extension)).collect();
    paths.sort();
    paths
}
