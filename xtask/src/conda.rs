//! Fetches self-contained programs that Debian lacks from conda-forge into the cache.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context, Result};

use crate::cache::Cache;
use crate::process::{command, find, succeed};
use crate::steps::print_progress;

/// Returns the path of the program `name`, and fetches it on first use. The rest of the package is
/// discarded.
pub fn program(cache: &Cache, package: &str, version: &str, name: &str) -> Result<PathBuf> {
    let entry = Path::new(package).join(version);
    if !cache.path(&entry).is_dir() {
        let mut create = command(find("micromamba").context("micromamba is not installed")?);
        print_progress(&format!("fetching {package} {version} (into the cache, not installed)"));
        cache.publish(&entry, |folder| {
            let work = tempfile::tempdir_in(folder)?;
            let prefix = work.path().join("prefix");
            create.args([
                "create",
                "--yes",
                "--quiet",
                "--override-channels",
                "--channel=conda-forge",
            ]);
            create.arg("--root-prefix").arg(work.path().join("root")).arg("--prefix").arg(&prefix);
            create.arg(format!("{package}={version}"));
            succeed(create.stdout(Stdio::from(std::io::stderr())))?;
            fs::copy(prefix.join("bin").join(name), folder.join(name))?;
            Ok(())
        })?;
    }
    Ok(cache.path(entry).join(name))
}
