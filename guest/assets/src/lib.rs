//! Builds the guest assets: Debian's cloud kernel, its modules, and an initramfs with the guest
//! agent.
//!
//! `berth assets` and `cargo xtask` both use this crate. It depends on no other berth crate, so
//! that `cargo xtask` builds quickly. It downloads packages with apt, and never installs a kernel.

mod assemble;
pub mod cache;
mod compat;
pub mod elf;
mod initramfs;
pub mod install;
pub mod kernel;
mod kernel_modules;
pub mod packages;
pub mod process;

pub use assemble::assemble;

use std::io::IsTerminal as _;

/// Prints a progress line to stderr, highlighted to stand out from the output of child processes.
pub fn print_progress(text: &str) {
    if std::io::stderr().is_terminal() {
        eprintln!("\x1b[1m== {text}\x1b[0m");
    } else {
        eprintln!("== {text}");
    }
}

#[doc(hidden)]
pub use crate::compat::in_root::*;
