//! QEMU 10, for running the storage and migration tests on a second version.
//!
//! If the installed QEMU is older, this is 10.0.2 from Debian 12's backports, unpacked into the cache.
//! That version has the bug that makes a mirror job miss writes.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context, Result, ensure};

use crate::cache::Cache;
use crate::packages::QEMU;
use crate::process::{capture, command, succeed};
use crate::steps::print_progress;

const MIRROR: &str = "http://deb.debian.org/debian";
const PACKAGES: [&str; 5] =
    ["qemu-system-x86", "qemu-system-common", "qemu-system-data", "qemu-utils", "seabios"];
/// QEMU finds its modules and firmware relative to its program. It uses the host's libraries.
const FILES: [&str; 4] = [
    "./usr/bin/qemu-*",
    "./usr/lib/x86_64-linux-gnu/qemu",
    "./usr/share/qemu",
    "./usr/share/seabios",
];

/// Returns the directory to put first on the search path, unless the installed QEMU is new enough.
pub fn prepare_version_10(cache: &Cache) -> Result<Option<PathBuf>> {
    if is_version_10(Path::new(QEMU))? {
        return Ok(None);
    }
    let entry = Path::new("qemu/bookworm-backports");
    if !cache.path(entry).is_dir() {
        print_progress("fetching QEMU 10 (into the cache, not installed)");
        cache.publish(entry, unpack).context("cannot get QEMU 10; install it instead")?;
    }
    Ok(Some(cache.path(entry).join("usr/bin")))
}

fn unpack(folder: &Path) -> Result<()> {
    let (archive, mut fetch) = (folder.join("packages.tar"), command("mmdebstrap"));
    fetch.args(["--quiet", "--variant=extract", "--architectures=amd64"]);
    fetch.args(PACKAGES.map(|name| format!("--include={name}/bookworm-backports")));
    fetch.arg("bookworm").arg(&archive);
    fetch
        .args(["bookworm", "bookworm-backports"].map(|suite| format!("deb {MIRROR} {suite} main")));
    succeed(fetch.stdin(Stdio::null()).stdout(Stdio::from(std::io::stderr())))?;
    succeed(
        command("tar")
            .arg("-xf")
            .arg(&archive)
            .arg("-C")
            .arg(folder)
            .arg("--wildcards")
            .args(FILES),
    )?;
    ensure!(is_version_10(&folder.join("usr/bin").join(QEMU))?, "the backports have an older QEMU");
    Ok(fs::remove_file(&archive)?)
}

fn is_version_10(program: &Path) -> Result<bool> {
    let text = capture(command(program).arg("--version"))?;
    Ok(text.split([' ', '.']).find_map(|word| word.parse::<u32>().ok()) >= Some(10))
}
