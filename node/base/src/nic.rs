//! Names that the hypervisor and the switch agree on for the NIC socket or tap of a VM.

use std::path::{Path, PathBuf};

/// Where the sockets of machines' cables lie: `<word>.vm` is bound by the machine, `<word>.switch` by the switch.
pub fn cables(run_directory: &Path) -> PathBuf {
    run_directory.join("jail/nics")
}

/// The tap of the machine with this word: `b0` and 12 digits, for names of interfaces have 15
/// bytes.
pub fn tap_name(word: &str) -> String {
    format!("b0{}", word.get(..12).unwrap_or(word))
}
