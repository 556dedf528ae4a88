//! The scheduler: what the fleet is, where container VMs go, and who tells the nodes.
//!
//! Dependencies run one way: `actor -> planner -> placement -> fleet -> model`. `fleet`,
//! `placement`, `planner`, `whatif`, `packing`, `balancing`, `failover`, `assignment`,
//! `detection`, `mobility`, `directory` and `liveness` are pure: they decide. `backup` makes files of a fleet, and a cell of files. `actor`
//! carries out what was decided: it owns the replica, the node sessions and the planning loops, and
//! hands the rest of the process a [`Scheduler`].
//!
//! Promises: whatever [`Scheduler::submit`] acknowledged is in the log of a majority; every replica
//! at one index holds the same [`Fleet`]. Does not: speak HTTP, nor read configuration files.

pub mod actor;
pub mod backup;
pub mod options;

pub use actor::handle::{
    Accepted, Consistency, ReadError, Reading, Request, Scheduler, SubmitError,
};
pub use actor::placer::PlaceRequest;
pub use actor::start::{StartError, start};
pub use actor::watching::Fleets;
pub use berth_scheduler_core::fleet::Fleet;
pub use berth_scheduler_core::planner::placing::{PlaceAnswer, PlaceMode, PlaceWish, Placed};
pub use berth_scheduler_core::whatif::{Answer, Question};
pub use options::{BootstrapOptions, Options, OptionsError, SpaceOptions};

/// What a cell's replicas are, and how they may change.
pub mod replicas {
    pub use berth_raft::{Change, Group, GroupError, Members, Refusal};
}
