//! Powers off the VM, and prints the reason on the console.

use crate::error::{AgentError, ErrorContext as _};
use crate::root::{DELTA, ROOT};
use crate::volumes::VOLUMES;
use rustix::system::{RebootCommand, reboot};
use std::fs::{self, File};
use std::path::PathBuf;

/// Syncs the disks and powers off. If the kernel refuses, PID 1 aborts, which panics the kernel.
/// `panic=-1` on the kernel command line then stops the VM.
pub fn off(reason: &str) -> ! {
    log_to_console(&format!("power off: {reason}"));
    sync_disks().unwrap_or_else(|error| log_to_console(&error.text()));
    if let Err(errno) = reboot(RebootCommand::PowerOff) {
        log_to_console(&format!("power-off failed: {errno}"));
    }
    std::process::abort()
}

/// Flushes every mounted disk, and returns the first error. Avoids `sync`, which would wait forever
/// for an unreachable NFS server.
pub fn sync_disks() -> Result<(), AgentError> {
    let volumes = fs::read_dir(VOLUMES).into_iter().flatten().flatten().map(|entry| entry.path());
    let mut result = Ok(());
    for mounted in [ROOT, DELTA].map(PathBuf::from).into_iter().chain(volumes) {
        // A missing mount point has nothing to flush.
        let Ok(directory) = File::open(&mounted) else { continue };
        result = result.and(rustix::fs::syncfs(&directory).during(|| "cannot flush a disk"));
    }
    result
}

/// Installs a panic hook that powers off the VM. A crash needs no hook, because the kernel panics
/// when PID 1 dies.
pub fn power_off_on_panic() {
    std::panic::set_hook(Box::new(|panic| off(&format!("the agent panicked: {panic}"))));
}

/// Prints one line on the console, which the node stores in a file.
pub fn log_to_console(text: &str) {
    eprintln!("berth-guest: {text}");
}
