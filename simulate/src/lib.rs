//! Benchmarks of the control plane, on the code that ships.
//!
//! In memory: `plan` (the planning process as a whole), `rules` (what rules cost and whether they
//! are kept), `failover` (admission control), `drs` (balancing) and `pack` (packing). Through
//! replicas in processes of their own, with fsync and mutual TLS, and simulated nodes that obey
//! them: `place`. On a cell that is up: `storage` and `network`. What they found is a [`Sheet`]: figures, and checks
//! that must hold for the figures to mean anything.
//!
//! Simulators: `storm`, a whole cell under faults in virtual time, decided by a seed; `ha`, scenarios of
//! high availability with their expected outcomes.
//! [`history`] tells whether what clients saw, simulated or real, makes sense in any order.
//!
//! Promises: the hypervisor and the network are the only things that are simulated, and each
//! sheet says so. Does not: print; the binary does.

mod cell;
mod checks;
mod clock;
mod docker;
pub mod drs;
mod engine;
pub mod failover;
pub mod ha;
pub mod history;
mod lost_rack;
mod made_up;
mod memory;
mod mix;
pub mod network;
pub mod pack;
pub mod place;
pub mod plan;
pub mod rules;
mod sheet;
mod spread;
pub mod storage;
pub mod storm;
pub mod trace;
mod watch;

pub use mix::host_size;
pub use sheet::{Check, Figure, Line, Sheet};
