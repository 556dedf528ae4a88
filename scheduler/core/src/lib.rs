//! The scheduler's decisions: the replicated state, placement and planning.
//!
//! | module | job |
//! |---|---|
//! | [`fleet`] | the replicated state, and `Fleet::apply`, which alone changes it |
//! | [`placement`] | chooses a host and datastores for one request |
//! | [`planner`] | places many requests, on the leader or where a request arrives |
//! | [`detection`], [`liveness`] | find hosts that have failed |
//! | [`mobility`] | chooses migrations for drains and balancing |
//! | [`services`] | plans the tasks and rollouts of services |
//! | [`image_copies`] | chooses the datastores that keep an image for failover |
//! | [`headroom`] | sums the capacity of hosts, and what is left after a failure |
//! | [`whatif`] | answers capacity questions without changing anything |
//! | [`assignment`], [`directory`] | compute what each node and switch is sent |
//!
//! Dependencies run `planner -> placement -> fleet`. All code here is deterministic: it does no IO,
//! reads no clock and has no RNG. The crate does not depend on tokio, actix or raft.

pub mod assignment;
mod compat;
pub mod detection;
pub mod directory;
pub mod fleet;
pub mod headroom;
pub mod image_copies;
pub mod liveness;
pub mod mobility;
pub mod placement;
pub mod planner;
pub mod services;
pub mod whatif;
