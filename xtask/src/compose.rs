//! Compose and buildx, as plugins of the `docker` client. Debian 12 has neither, so they are taken
//! from Debian 13, unpacked into the cache and not installed.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context, Result};

use crate::cache::Cache;
use crate::process::{command, succeed};
use crate::steps::print_progress;

const SUITE: &str = "trixie";
/// The plugin directory's path inside the tar archive of the packages.
const PLUGINS: &str = "./usr/libexec/docker/cli-plugins";

/// Returns the path of the Compose plugin. The buildx plugin is in the same directory.
pub fn prepare(cache: &Cache) -> Result<PathBuf> {
    let entry = Path::new("cli-plugins").join(SUITE);
    let directory = cache.path(&entry);
    if !directory.is_dir() {
        print_progress("fetching Compose 2 and buildx (into the cache, not installed)");
        cache
            .publish(&entry, unpack)
            .context("cannot fetch Debian's packages docker-compose and docker-buildx")?;
    }
    Ok(directory.join(PLUGINS).join("docker-compose"))
}

fn unpack(folder: &Path) -> Result<()> {
    let packages = folder.join("packages.tar");
    let mut fetch = command("mmdebstrap");
    fetch.args(["--quiet", "--variant=extract", "--architectures=amd64"]);
    fetch.args(["--include=docker-compose,docker-buildx", SUITE]).arg(&packages);
    succeed(fetch.stdin(Stdio::null()).stdout(Stdio::from(std::io::stderr())))?;
    succeed(command("tar").arg("-xf").arg(&packages).arg("-C").arg(folder).arg(PLUGINS))?;
    Ok(fs::remove_file(&packages)?)
}
