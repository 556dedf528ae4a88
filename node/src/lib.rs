//! One host: obeys assignments, runs container VMs, reports what it saw, serves their streams.
//!
//! Three processes live here: [`run`] is the node, [`keeper::run`] renews the host's leases and
//! fences, [`berth_node_switch::run`] holds its network state. Each goes on without the others.

pub mod agent;
pub mod assignment_diff;
pub mod facts;
pub mod keeper;
pub mod keeper_link;
mod mailbox;
pub mod metrics_server;
pub mod networks;
pub mod options;
pub mod output;
mod run;
pub mod session;
#[cfg(test)]
mod stage;
mod standing;
pub mod streams;
mod usage;
pub mod vm;
pub mod vm_settings;
pub mod volumes;
pub mod witness;

pub use run::{NodeError, run, run_with};
