//! The fixtures of each release in `tests/releases/<commit>`: lists of its public names, and state
//! that it wrote.

use std::path::{Path, PathBuf};

/// The directory of the release with this abbreviated commit hash.
pub fn directory(commit: &str) -> PathBuf {
    root().join(commit)
}

/// The directories of all releases.
///
/// # Panics
/// If there are no releases, because a test over all of them would check nothing.
pub fn all() -> Vec<PathBuf> {
    let entries = std::fs::read_dir(root()).expect("tests/releases can be read");
    let paths = entries.map(|entry| entry.expect("a directory entry").path());
    let is_commit = |name: &str| name.bytes().all(|byte| byte.is_ascii_hexdigit());
    let mut releases: Vec<PathBuf> = paths
        .filter(|path| path.file_name().and_then(|name| name.to_str()).is_some_and(is_commit))
        .collect();
    assert!(!releases.is_empty(), "no release in {}", root().display());
    releases.sort();
    releases
}

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("releases")
}
