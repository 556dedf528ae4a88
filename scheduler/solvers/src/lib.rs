//! The algorithms behind placement: failover capacity, bin-packing and load balancing.
//!
//! They work on plain numbers and know nothing of the fleet. All code here is deterministic, and
//! the crate does not depend on tokio, actix or raft.

pub mod balancing;
pub mod failover;
pub mod packing;
