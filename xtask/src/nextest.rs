//! Finds cargo-nextest, which runs the tests in parallel, each in its own process.

use std::path::{Path, PathBuf};

use anyhow::Result;

use crate::cache::Cache;
use crate::cargo::Workspace;
use crate::process::{find, succeed};
use crate::steps::print_progress;

const PROGRAM: &str = "cargo-nextest";
/// The cargo-nextest version to build. It compiles with the oldest Rust that berth supports.
const VERSION: &str = "0.9.114";

/// Returns the installed cargo-nextest if there is one. Otherwise builds it into the cache on first
/// use.
pub fn prepare(workspace: &Workspace, cache: &Cache) -> Result<PathBuf> {
    if let Some(installed) = find(PROGRAM) {
        return Ok(installed);
    }
    let entry = Path::new(PROGRAM).join(VERSION);
    if !cache.path(&entry).is_dir() {
        print_progress(&format!("building {PROGRAM} {VERSION} (into the cache, not installed)"));
        cache.publish(&entry, |folder| {
            let mut cargo = workspace.cargo(["install", "--quiet", "--locked", "--debug", PROGRAM]);
            cargo.args(["--version", VERSION, "--no-default-features", "--root"]).arg(folder);
            cargo.env("CARGO_PROFILE_DEV_DEBUG", "false").env_remove("CARGO_TARGET_DIR");
            succeed(&mut cargo)
        })?;
    }
    Ok(cache.path(entry).join("bin").join(PROGRAM))
}
