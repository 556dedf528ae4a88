//! Every metric of berth. Names, labels and help texts are defined only in this crate.
//!
//! Guarantees: a process creates one [`Registry`], and each component registers its metrics in it
//! with `register`. Handles are passed explicitly and are never global. `/metrics` serves
//! [`exposition::text`].
//!
//! Does not: measure anything; the components do.

pub mod api;
pub mod backup;
pub mod bundled;
pub mod certificate;
pub mod clones;
mod compat;
pub mod controllers;
pub mod disk;
pub mod exposition;
pub mod fencing;
pub mod fleet;
pub mod node;
pub mod process;
pub mod raft;
#[cfg(test)]
mod reference;
mod renamed;
pub mod scheduler;
pub mod vm;

pub use prometheus::{Error, IntCounter, IntGauge, Registry};

/// Registers a metric. All metrics must go through this function, because tests use it to generate
/// docs/reference/metrics.md, which must also list metrics that have no series yet.
fn register(
    registry: &Registry,
    metric: impl prometheus::core::Collector + 'static,
) -> Result<(), Error> {
    #[cfg(test)]
    reference::record(&metric);
    registry.register(Box::new(metric))
}
