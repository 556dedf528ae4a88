//! The end of the VM: power off, with the reason on the console.

use crate::error::{AgentError, ErrorContext as _};
use crate::root::{DELTA, ROOT};
use crate::volumes::VOLUMES;
use rustix::system::{RebootCommand, reboot};
use std::fs::{self, File};
use std::path::PathBuf;

/// Syncs and cuts the power. Should the kernel refuse, PID 1 ends, which panics the kernel, and
/// `panic=-1` on its command line ends the VM.
pub fn off(reason: &str) -> ! {
    say(&format!("power off: {reason}"));
    sync_disks().unwrap_or_else(|error| say(&error.text()));
    if let Err(refused) = reboot(RebootCommand::PowerOff) {
        say(&format!("power-off failed: {refused}"));
    }
    std::process::abort()
}

/// Flushes every mounted disk, and returns the first error. It does not use `sync`, which would wait
/// for ever for an NFS server that is gone.
pub fn sync_disks() -> Result<(), AgentError> {
    let volumes = fs::read_dir(VOLUMES).into_iter().flatten().flatten().map(|entry| entry.path());
    let mut result = Ok(());
    for mounted in [ROOT, DELTA].map(PathBuf::from).into_iter().chain(volumes) {
        // Where nothing is mounted there is nothing to write, or not even a directory.
        let Ok(directory) = File::open(&mounted) else { continue };
        result = result.and(rustix::fs::syncfs(&directory).during(|| "cannot flush a disk"));
    }
    result
}

/// A panic of the agent ends the VM. A crash does so by itself: the kernel panics without PID 1.
pub fn panic_means_power_off() {
    std::panic::set_hook(Box::new(|panic| off(&format!("the agent panicked: {panic}"))));
}

/// One line on the console, which the node keeps as a file.
pub fn say(text: &str) {
    eprintln!("berth-guest: {text}");
}
