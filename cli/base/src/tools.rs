//! Checks for the programs and files that a cell needs on this machine, before anything is started.

use anyhow::{Result, bail};
use std::path::{Path, PathBuf};

/// Required programs, each with the Debian package that provides it.
pub const PROGRAMS: [(&str, &str); 5] = [
    ("qemu-system-x86_64", "qemu-system-x86"),
    ("qemu-img", "qemu-utils"),
    ("qemu-storage-daemon", "qemu-system-common"),
    ("mkfs.ext4", "e2fsprogs"),
    ("debugfs", "e2fsprogs"),
];

/// The `ip` program and its Debian package. Required only if the local cell's hosts run in network
/// namespaces.
pub const IP: (&str, &str) = ("ip", "iproute2");

const ASSETS: [&str; 3] = ["vmlinuz", "initramfs.img", "assets.json"];

/// Directories of system programs, searched even if the user's PATH omits them.
const SYSTEM_FOLDERS: [&str; 2] = ["/usr/sbin", "/sbin"];

/// Fails if any required program is missing. The error lists every missing program.
pub fn require(simulated: bool) -> Result<()> {
    match missing(if simulated { &[] } else { &PROGRAMS }) {
        Some((programs, command)) => bail!("missing on this machine: {programs}; {command}"),
        None => Ok(()),
    }
}

/// Returns the names of the missing `programs` and an install hint, or `None` if all are present.
pub fn missing(programs: &[(&str, &str)]) -> Option<(String, String)> {
    let missing = programs.iter().copied().filter(|(program, _)| find(program).is_none());
    let (programs, mut packages): (Vec<&str>, Vec<&str>) = missing.unzip();
    packages.dedup();
    let command = format!("on Debian, run `apt install {}`", packages.join(" "));
    (!programs.is_empty()).then(|| (programs.join(", "), command))
}

/// Returns PATH extended by the system directories, which a node needs to find its tools.
pub fn search_path() -> std::ffi::OsString {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let folders = std::env::split_paths(&path).chain(SYSTEM_FOLDERS.iter().map(PathBuf::from));
    // If the directories cannot be joined, use PATH unchanged.
    std::env::join_paths(folders).unwrap_or(path)
}

/// Returns the full path of a program. Searches PATH and the system directories.
pub fn find(program: &str) -> Option<PathBuf> {
    std::env::split_paths(&search_path())
        .map(|folder| folder.join(program))
        .find(|file| is_program(file))
}

fn is_program(file: &Path) -> bool {
    file.is_file() && rustix::fs::access(file, rustix::fs::Access::EXEC_OK).is_ok()
}

/// Fails if `assets` lacks the guest kernel or the initramfs.
pub fn require_assets(assets: &Path) -> Result<()> {
    for name in ASSETS {
        let file = assets.join(name);
        if std::fs::metadata(&file).is_ok_and(|found| found.is_file() && found.len() > 0) {
            continue;
        }
        bail!("{} is missing or empty; create the assets with `berth assets`", file.display());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_or_empty_asset_is_reported() {
        let folder = tempfile::tempdir().unwrap();
        let error = require_assets(folder.path()).unwrap_err().to_string();
        assert!(error.contains("vmlinuz is missing"), "{error}");
        for name in ASSETS {
            std::fs::write(folder.path().join(name), "").unwrap();
            assert!(require_assets(folder.path()).is_err(), "{name} is empty");
            std::fs::write(folder.path().join(name), "x").unwrap();
        }
        require_assets(folder.path()).unwrap();
    }

    #[test]
    fn program_lookup_finds_only_installed_programs() {
        assert!(find("sh").is_some());
        assert!(find("no-such-program-of-berth").is_none());
    }
}
