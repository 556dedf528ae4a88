//! The scheduler process: a Raft replica of the cell's state, and the sessions with nodes.
//!
//! The crate `berth-scheduler-core` makes the decisions, and `actor` carries them out. It owns the
//! replica, the node sessions and the planning loops, and gives the rest of the process a
//! [`Scheduler`]. `backup` writes a fleet to a file and restores a cell from files.
//!
//! Guarantees: a command that [`Scheduler::submit`] acknowledged is in the log of a majority. All
//! replicas have the same [`Fleet`] at the same index.
//!
//! Does not: serve HTTP or read configuration files.

pub mod actor;
pub mod backup;
mod compat;
pub mod options;
pub mod protection;
pub mod secret_keys;

pub use actor::clock::wall as cell_time;
pub use actor::handle::{
    Accepted, Consistency, ReadError, Reading, Request, Scheduler, SubmitError,
};
pub use actor::placer::PlaceRequest;
pub use actor::start::{StartError, start};
pub use actor::watchers::Fleets;
pub use berth_scheduler_core::fleet::{Downtime, Fleet};
pub use berth_scheduler_core::planner::placing::{
    PlaceAnswer, PlaceItemRequest, PlaceMode, PlacedItem,
};
pub use berth_scheduler_core::whatif::{WhatIfQuery, WhatIfResult};
pub use options::{BootstrapOptions, Options, OptionsError, SpaceOptions};

#[doc(hidden)]
pub use crate::compat::in_root::*;

/// The Raft replicas of a cell, and the permitted membership changes.
pub mod replicas {
    pub use berth_raft::{Group, GroupError, Members, MembershipChange, MembershipRefusal};

    #[doc(hidden)]
    pub use crate::compat::in_replicas::*;
}
