//! Debian file systems, built by mmdebstrap from the package archive.
//!
//! A file system with more packages is also built from scratch. The upper layer of an image is the
//! difference between two trees, so nothing but mmdebstrap has to run as root.

use std::fs::{self, File};
use std::path::Path;

use anyhow::{Context, Result};

use crate::images::recipes::EPOCH;
use crate::images::tree::Tree;
use crate::process::{command, succeed};
use crate::steps::print_progress;

/// dpkg options that drop all documentation except licences, like Debian's slim images.
const SLIM_OPTIONS: [&str; 5] = [
    "path-exclude=/usr/share/man/*",
    "path-exclude=/usr/share/locale/*",
    "path-exclude=/usr/share/info/*",
    "path-exclude=/usr/share/doc/*",
    "path-include=/usr/share/doc/*/copyright",
];

/// Creates man page directories that are otherwise excluded. Some packages put symlinks there and
/// fail to install without them.
const MAN_DIRECTORIES_HOOK: &str = r#"mkdir -p "$1/usr/share/man/man1" "$1/usr/share/man/man7""#;

/// Files that depend on the build host or the build time. They are removed for reproducibility.
const HOST_SPECIFIC_FILES: [&str; 3] =
    ["etc/hostname", "etc/resolv.conf", "var/cache/ldconfig/aux-cache"];

/// Builds a Debian file system with `packages` and their dependencies.
pub fn bootstrap(work: &Path, suite: &str, packages: &[&str]) -> Result<Tree> {
    let name = if packages.is_empty() { "base".to_owned() } else { packages.join("-") };
    let tar = work.join(format!("{name}.tar"));
    let log = work.join(format!("{name}.log"));
    let mut run = command("mmdebstrap");
    run.args(["--variant=apt", "--architectures=amd64", "--format=tar"]);
    run.arg("--aptopt=Acquire::Languages \"none\"");
    run.args(SLIM_OPTIONS.map(|option| format!("--dpkgopt={option}")));
    if !packages.is_empty() {
        run.arg(format!("--include={}", packages.join(",")));
        run.arg(format!("--essential-hook={MAN_DIRECTORIES_HOOK}"));
    }
    run.arg(suite).arg(&tar).env("SOURCE_DATE_EPOCH", EPOCH.to_string());
    let out = File::create(&log).with_context(|| format!("cannot write {}", log.display()))?;
    print_progress(&format!("building a Debian file system ({name})"));
    succeed(run.stdin(std::process::Stdio::null()).stdout(out.try_clone()?).stderr(out))
        .with_context(|| format!("mmdebstrap failed with:\n{}", tail(&log)))?;
    let mut tree = Tree::from_tar(&tar)?;
    for path in HOST_SPECIFIC_FILES {
        tree.remove(path);
    }
    Ok(tree)
}

/// Returns the last lines of a log for an error message, because the log is deleted with the work
/// directory on failure.
fn tail(log: &Path) -> String {
    let text = fs::read(log).unwrap_or_default();
    let text = String::from_utf8_lossy(&text);
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(15)..].join("\n")
}
