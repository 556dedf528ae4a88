//! Every metric of berth. Names, labels and help texts are defined only in this crate.
//!
//! Guarantees: a process creates one [`Registry`], and each component registers its metrics in it
//! with `register`. Handles are passed explicitly and are never global. `/metrics` serves
//! [`exposition::text`].
//!
//! Does not: measure anything; the components do.

pub mod api;
pub mod backup;
pub mod certificate;
pub mod clones;
pub mod disk;
pub mod exposition;
pub mod fencing;
pub mod node;
pub mod raft;
pub mod scheduler;
pub mod vm;

pub use prometheus::{Error, IntCounter, IntGauge, Registry};
