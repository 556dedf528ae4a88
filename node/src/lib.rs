//! The software of one host: applies assignments, runs container VMs, reports their state and
//! serves their streams.
//!
//! The crate contains three processes. [`run`] is the node. [`keeper::run`] is the keeper, which
//! renews the host's leases and applies fences. [`switch::run`] is the switch, which holds the
//! network state. Each keeps running when the others stop.

pub mod agent;
pub mod assignment_diff;
mod causes;
pub mod clock;
pub mod control;
pub mod datastore;
pub mod facts;
pub mod hypervisor;
pub mod images;
mod json_file;
pub mod keeper;
mod mailbox;
pub mod metrics_server;
pub mod mounts;
pub mod networks;
pub mod options;
pub mod output;
mod qcow2;
mod randomness;
mod readiness;
pub mod registry;
mod run;
pub mod session;
#[cfg(test)]
mod stage;
mod standing;
pub mod streams;
pub mod switch;
mod topology;
mod usage;
pub mod vm;
pub mod volumes;
pub mod witness;

pub use run::{NodeError, run, run_with};

/// Version of berth, as peers and people see it.
pub const BUILD: &str = env!("CARGO_PKG_VERSION");
