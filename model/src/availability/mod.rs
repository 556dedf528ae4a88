//! High availability: failover of container VMs whose host is lost.
//!
//! ```text
//!  host silent ─► witnesses read its leases ─► Finding ─► Fence ─► Proof ─► started elsewhere
//!                    (`witness`)                  └──────── `Incident` ────────┘
//! ```
//!
//! An operator configures it with an [`AvailabilityPolicy`] per cluster. A container's owner
//! configures it with the labels that [`HaPolicy`] parses. This module has only the data. The
//! scheduler makes the decisions.

mod ha_policy;
mod incident;
mod locks;
mod policy;
pub mod witness;

pub use ha_policy::{Dependency, HaPolicy, Mobility, Promise, Readiness};
pub use incident::{
    AffectedVm, Evidence, FailoverBlocker, FenceNumber, Finding, Incident, Milestone, Proof,
    RecoveryState,
};
pub use locks::{DISK_IS_LOCKED, Locks, RETENTION_LABEL};
pub use policy::{
    AvailabilityPolicy, Balancing, BalancingGoal, BalancingMode, IsolationResponse,
    MigrationLimits, ShutdownPolicy,
};

#[doc(hidden)]
pub use crate::compat::in_availability::*;

/// Host label which shows that the host supports fencing: its node can read other hosts' leases,
/// and its keeper stops fenced VMs. The value is [`FENCES_STRONG`] or [`FENCES_WEAK`].
pub const FENCES_LABEL: &str = "berth.fences";
/// A watchdog resets the host if its keeper fails.
pub const FENCES_STRONG: &str = "strong";
/// The host has no watchdog. If its keeper fails while container VMs keep running, only the disk
/// locks prevent a second instance of a VM from starting on another host.
pub const FENCES_WEAK: &str = "weak";
