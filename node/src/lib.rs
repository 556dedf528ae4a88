//! The software of one host: applies assignments, runs container VMs, reports their state and
//! serves their streams.
//!
//! A host runs three processes, and each keeps running when the others stop. [`run`] is the node.
//! [`keeper::run`] is the keeper, which renews the host's leases and applies fences. The switch is
//! the crate `berth-node-switch`.
//!
//! The hypervisor, the image store and the datastore are crates in this folder too. None of them
//! depends on this one.

pub mod agent;
pub mod assignment_diff;
mod compat;
mod connectivity;
pub mod facts;
pub mod keeper;
pub mod keeper_link;
mod mailbox;
pub mod metrics_server;
pub mod networks;
pub mod options;
pub mod output;
mod replaced_disks;
mod run;
mod self_check;
pub mod session;
pub mod streams;
#[cfg(test)]
mod test_host;
mod usage;
pub mod vm;
pub mod vm_settings;
pub mod volumes;
pub mod witness;

pub use run::{NodeError, run, run_with};

#[doc(hidden)]
pub use crate::compat::in_root::*;
