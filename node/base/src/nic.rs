//! Names that the hypervisor and the switch agree on for the NIC socket or tap of a VM.

use std::path::{Path, PathBuf};

/// Returns the directory of the NIC sockets. For a NIC with the id `word`, the VM binds `<word>.vm`
/// and the switch binds `<word>.switch`.
pub fn nic_socket_directory(run_directory: &Path) -> PathBuf {
    run_directory.join("jail/nics")
}

/// Returns the name of the tap device for the NIC with the id `word`: `b0` and the first 12 digits
/// of the id, because interface names are limited to 15 bytes.
pub fn tap_name(word: &str) -> String {
    format!("b0{}", word.get(..12).unwrap_or(word))
}

#[doc(hidden)]
pub use crate::compat::in_nic::*;
