//! The scheduler: the replicated state of a cell, placement, and the sessions with nodes.
//!
//! Dependencies run one way: `actor -> planner -> placement -> fleet -> model`. `fleet`,
//! `placement`, `planner`, `whatif`, `packing`, `balancing`, `failover`, `assignment`, `detection`,
//! `mobility`, `directory` and `liveness` are pure and make the decisions. `backup` writes a fleet
//! to a file and restores a cell from files. `actor` carries out the decisions: it owns the
//! replica, the node sessions and the planning loops, and gives the rest of the process a
//! [`Scheduler`].
//!
//! Promises: a command that [`Scheduler::submit`] acknowledged is in the log of a majority. All
//! replicas have the same [`Fleet`] at the same index.
//!
//! Does not: serve HTTP or read configuration files.

pub mod actor;
pub mod assignment;
pub mod backup;
pub mod balancing;
pub mod detection;
pub mod directory;
pub mod failover;
pub mod fleet;
pub mod liveness;
pub mod mobility;
pub mod options;
pub mod packing;
pub mod placement;
pub mod planner;
pub mod whatif;

pub use actor::handle::{
    Accepted, Consistency, ReadError, Reading, Request, Scheduler, SubmitError,
};
pub use actor::placer::PlaceRequest;
pub use actor::start::{StartError, start};
pub use actor::watching::Fleets;
pub use fleet::Fleet;
pub use options::{BootstrapOptions, Options, OptionsError, SpaceOptions};
pub use planner::placing::{PlaceAnswer, PlaceMode, PlaceWish, Placed};
pub use whatif::{Answer, Question};

/// What a cell's replicas are, and how they may change.
pub mod replicas {
    pub use berth_raft::{Change, Group, GroupError, Members, Refusal};
}
