//! Detects whether the keeper has frozen a VM's process, through its cgroup or with SIGSTOP.

use super::qemu::confinement;
use std::fs;
use std::path::{Path, PathBuf};

pub const FREEZER: &str = "cgroup.freeze";

/// Returns whether a run's hypervisor process is frozen, by the current keeper or an earlier
/// keeper.
pub fn is_halted(run_directory: &Path, pid: u32) -> bool {
    let read = |path: PathBuf| fs::read_to_string(path).unwrap_or_default();
    let mut groups = confinement::group_directories(run_directory).into_iter();
    let stat = read(format!("/proc/{pid}/stat").into());
    groups.any(|group| read(group.join(FREEZER)).trim() == "1")
        || stat.rsplit_once(") ").is_some_and(|(_, rest)| rest.starts_with('T'))
}
