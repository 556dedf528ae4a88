//! Subcommands that create, start, stop and delete container VMs.

pub mod change;
pub mod create;
