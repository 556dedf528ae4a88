//! The end of the VM: power off, with the reason on the console.

use crate::root::{DELTA, ROOT};
use crate::volumes::VOLUMES;
use rustix::system::{RebootCommand, reboot};
use std::fs::{self, File};
use std::path::PathBuf;

/// Syncs and cuts the power. Should the kernel refuse, PID 1 ends, which panics the kernel, and
/// `panic=-1` on its command line ends the VM.
pub fn off(reason: &str) -> ! {
    say(&format!("power off: {reason}"));
    sync_disks();
    if let Err(refused) = reboot(RebootCommand::PowerOff) {
        say(&format!("power-off failed: {refused}"));
    }
    std::process::abort()
}

/// Writes out what mounted disks do not have yet. Not `sync`: that waits for all file systems, and so for
/// ever if a container has written to an NFS server that is gone.
pub fn sync_disks() {
    let volumes = fs::read_dir(VOLUMES).into_iter().flatten().flatten().map(|entry| entry.path());
    for mounted in [ROOT, DELTA].map(PathBuf::from).into_iter().chain(volumes) {
        // Where nothing is mounted there is nothing to write, or not even a directory.
        let Ok(directory) = File::open(&mounted) else { continue };
        if let Err(error) = rustix::fs::syncfs(&directory) {
            say(&format!("sync {}: {error}", mounted.display()));
        }
    }
}

/// A panic of the agent ends the VM. A crash does so by itself: the kernel panics without PID 1.
pub fn panic_means_power_off() {
    std::panic::set_hook(Box::new(|panic| off(&format!("the agent panicked: {panic}"))));
}

/// One line on the console, which the node keeps as a file.
pub fn say(text: &str) {
    eprintln!("berth-guest: {text}");
}
