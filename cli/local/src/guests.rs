//! Finds and kills the hypervisors of container VMs that outlived their nodes.
//!
//! This is the last resort, after stopping a VM through the API and a flush with power-off have
//! both failed.

use super::cell_file::CellFile;
use super::members::ended_within;
use super::process_id::ProcessIdentity;
use anyhow::Result;
use rustix::process::Signal;
use std::path::Path;
use std::time::Duration;

/// Kills all remaining hypervisors of the cell with SIGKILL, and returns their number.
pub async fn power_off(cell: &CellFile) -> Result<usize> {
    let remaining = running(cell)?;
    for process in &remaining {
        process.signal(Signal::KILL)?;
    }
    for process in &remaining {
        anyhow::ensure!(
            ended_within(process, Duration::from_secs(10)).await?,
            "cannot kill the hypervisor with pid {}",
            process.pid
        );
    }
    Ok(remaining.len())
}

/// Finds the cell's hypervisors: `qemu-*` processes that refer to one of its run directories.
fn running(cell: &CellFile) -> Result<Vec<ProcessIdentity>> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir("/proc")?.flatten() {
        let Some(pid) = entry.file_name().to_str().and_then(|name| name.parse::<u32>().ok()) else {
            continue;
        };
        // A process that exits during the scan needs no cleanup.
        let Ok(command_line) = std::fs::read(entry.path().join("cmdline")) else { continue };
        let working_directory = std::fs::read_link(entry.path().join("cwd")).unwrap_or_default();
        let ours = cell
            .hosts
            .iter()
            .any(|host| is_hypervisor_in(&host.run, &command_line, &working_directory));
        if ours && let Some(process) = ProcessIdentity::of(pid)? {
            found.push(process);
        }
    }
    Ok(found)
}

fn is_hypervisor_in(run: &Path, command_line: &[u8], working_directory: &Path) -> bool {
    let mut arguments = command_line.split(|byte| *byte == 0);
    let program = arguments.next().map(String::from_utf8_lossy).unwrap_or_default();
    let name = program.rsplit('/').next().unwrap_or_default();
    if !name.starts_with("qemu-") {
        return false;
    }
    // Match the run directory with a trailing slash, so that the directory of host `h1` does not
    // match paths of host `h10`.
    let folder = format!("{}/", run.display());
    working_directory.starts_with(run)
        || arguments.any(|argument| String::from_utf8_lossy(argument).contains(&folder))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn process_scan_matches_only_qemu_using_host_run_directory() {
        let check = |line: &str, cwd: &str| {
            let line = line.replace(' ', "\0");
            is_hypervisor_in(Path::new("/s/run/h1"), line.as_bytes(), Path::new(cwd))
        };
        assert!(check("/usr/bin/qemu-system-x86_64 -qmp unix:/s/run/h1/c/1/qmp", "/"));
        assert!(check("qemu-system-x86_64 -qmp unix:qmp", "/s/run/h1/c/1"));
        assert!(!check("qemu-system-x86_64 -qmp unix:/s/run/h10/c/1/qmp", "/"));
        assert!(!check("less /s/run/h1/c/1/console", "/"));
        assert!(!check("", "/s/run/h1/c"));
    }
}
