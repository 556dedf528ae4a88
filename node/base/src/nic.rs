//! Names that the hypervisor and the switch agree on for the NIC socket or tap of a VM.

use std::path::{Path, PathBuf};

/// The directory of the NIC sockets. The VM binds `<word>.vm`, and the switch binds
/// `<word>.switch`.
pub fn cables(run_directory: &Path) -> PathBuf {
    run_directory.join("jail/nics")
}

/// The tap name of the VM that `word` identifies: `b0` and 12 digits, because interface names are
/// limited to 15 bytes.
pub fn tap_name(word: &str) -> String {
    format!("b0{}", word.get(..12).unwrap_or(word))
}
