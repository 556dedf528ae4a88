//! Code shared by the node, the keeper and the switch: clocks, small files, control sockets, and
//! facts about the host.
//!
//! This crate knows nothing of container VMs.

pub mod address;
pub mod clock;
mod compat;
pub mod control;
pub mod error_chain;
pub mod files;
pub mod json_file;
pub mod limits;
pub mod nic;
pub mod qcow2;
pub mod randomness;
pub mod readiness;
pub mod state_file;
pub mod syslog;
pub mod tap;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
pub mod topology;
pub mod validation;

/// The berth version, as reported to peers and users.
pub const BUILD: &str = env!("CARGO_PKG_VERSION");

pub use berth_wire::mounts;
