//! Compose as a plugin of the `docker` client. Debian has it since its release 13, where the package of 12 is
//! still `docker-compose` 1; so it is taken from there, unpacked into the cache and not installed.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context, Result};

use crate::cache::Cache;
use crate::process::{command, succeed};
use crate::steps::say;

const SUITE: &str = "trixie";
/// As the archive of the packages names it.
const PLUGIN: &str = "./usr/libexec/docker/cli-plugins/docker-compose";

/// The plugin's file.
pub fn prepare(cache: &Cache) -> Result<PathBuf> {
    let entry = Path::new("compose").join(SUITE);
    let there = cache.path(&entry);
    if !there.is_dir() {
        say("fetching Compose 2 (into the cache, not installed)");
        cache.publish(&entry, unpack).context("cannot fetch Debian's package docker-compose")?;
    }
    Ok(there.join(PLUGIN))
}

fn unpack(folder: &Path) -> Result<()> {
    let packages = folder.join("packages.tar");
    let mut fetch = command("mmdebstrap");
    fetch.args(["--quiet", "--variant=extract", "--architectures=amd64"]);
    fetch.args(["--include=docker-compose", SUITE]).arg(&packages);
    succeed(fetch.stdin(Stdio::null()).stdout(Stdio::from(std::io::stderr())))?;
    succeed(command("tar").arg("-xf").arg(&packages).arg("-C").arg(folder).arg(PLUGIN))?;
    Ok(fs::remove_file(&packages)?)
}
