//! Fetches self-contained programs that Debian lacks from conda-forge into the cache.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::Result;

use crate::cache::Cache;
use crate::process::{command, find, succeed};
use crate::python;
use crate::steps::print_progress;

/// Returns the path of the program `name`, and fetches it on first use. The rest of the package is
/// discarded.
pub fn program(cache: &Cache, package: &str, version: &str, name: &str) -> Result<PathBuf> {
    file(cache, package, version, &format!("bin/{name}"))
}

/// Like [`program`], for any `path` in the package.
pub fn file(cache: &Cache, package: &str, version: &str, path: &str) -> Result<PathBuf> {
    let name = Path::new(path).file_name().unwrap_or_default();
    let entry = Path::new(package).join(version);
    if !cache.path(&entry).is_dir() {
        print_progress(&format!("fetching {package} {version} (into the cache, not installed)"));
        cache.publish(&entry, |folder| {
            let work = tempfile::tempdir_in(folder)?;
            let prefix = work.path().join("prefix");
            let mut create = installer(&format!("{package}={version}"), &prefix, work.path())?;
            succeed(create.stdout(Stdio::from(std::io::stderr())))?;
            fs::copy(prefix.join(path), folder.join(name))?;
            Ok(())
        })?;
    }
    Ok(cache.path(entry).join(name))
}

fn installer(package: &str, prefix: &Path, work: &Path) -> Result<Command> {
    let (root, environment) = (work.join("root"), work.join("python"));
    if let Some(micromamba) = find("micromamba") {
        let mut create = command(micromamba);
        create.args(["create", "--yes", "--quiet", "--override-channels", "--channel=conda-forge"]);
        create.arg("--root-prefix").arg(root).arg("--prefix").arg(prefix).arg(package);
        return Ok(create);
    }
    python::RATTLER.install(&environment)?;
    let mut python = command(environment.join("bin/python"));
    python.args(["-c", include_str!("conda.py"), package]).arg(prefix).arg(root);
    Ok(python)
}
