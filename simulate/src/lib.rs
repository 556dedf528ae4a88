//! Benchmarks and simulators that run the production code of the control plane.
//!
//! - In memory: `plan` (the whole planning process), `rules` (the cost and correctness of rules),
//!   `failover` (admission control), `drs` (balancing), `pack` (packing), `maintenance`
//!   (a rolling reboot), `risks` (protection) and `cell_balance` (balancing of clusters and datastores).
//! - With replicas in separate processes, fsync, mutual TLS and simulated nodes: `place`, which
//!   also compares a cell of many tenants with a cell of one.
//! - On a running cell: `storage` and `network`.
//!
//! Each benchmark returns a [`BenchReport`]: figures, and checks that must pass for the figures to
//! be valid.
//!
//! There are two simulators. `simulation` runs a whole cell under faults in virtual time,
//! determined by a seed. `ha` runs high availability scenarios with expected outcomes. [`history`]
//! checks whether the operations that clients saw, simulated or real, are linearizable.
//!
//! Guarantees: only the hypervisor and the network are simulated, and each report says so.
//!
//! Does not: print; the binary does.

mod cell;
pub mod cell_balance;
mod checks;
mod clock;
mod compat;
mod docker;
pub mod drs;
mod engine;
pub mod failover;
pub mod ha;
pub mod history;
mod lost_rack;
pub mod maintenance;
mod memory;
mod mix;
pub mod network;
mod observer;
pub mod pack;
mod percentiles;
pub mod place;
pub mod plan;
mod report;
pub mod risks;
pub mod rules;
pub mod simulation;
pub mod storage;
mod synthetic;
pub mod trace;

pub use mix::host_size;
pub use report::{BenchReport, Check, Figure, Line};

#[doc(hidden)]
pub use crate::compat::in_root::*;
