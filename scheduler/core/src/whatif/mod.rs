//! What-if queries: the remaining capacity for a shape, the loss of hosts, a drain, and the dry run
//! of a container VM. They change nothing.
//!
//! Guarantees: every result comes from the production planner, mover and apply, run on a copy of
//! the fleet. The swarm simulation compares the predictions with the actual outcomes.
//!
//! Does not: propose commands, or predict concurrent changes.

mod capacity;
mod dry_run;
mod moves;
mod simulation;
#[cfg(test)]
mod tests;

pub use capacity::{AfterLoss, Capacity};
pub use dry_run::{Trial, trial};
pub use moves::{Move, MoveSubject, Moves};

use crate::fleet::Fleet;
use berth_model::{ClusterId, EndpointId, HostId, PlacementSpec};
use std::sync::Arc;

/// A what-if query.
#[derive(Clone, Debug)]
pub enum WhatIfQuery {
    /// Counts how many more placements of spec `wish` fit, up to `most`, both currently and after
    /// the loss of any single host.
    Capacity { endpoint: EndpointId, wish: Arc<PlacementSpec>, most: u64 },
    /// Simulates the loss of these hosts and the failover of their container VMs.
    LoseHosts { hosts: Vec<HostId> },
    /// Simulates a drain of this host.
    Drain { host: HostId },
}

/// The result of a what-if query.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WhatIfResult {
    Capacity(Capacity),
    /// The result of `LoseHosts` and `Drain`.
    Moves(Moves),
}

/// Evaluates a query on `fleet`. A capacity query simulates the loss of each host in turn, so it
/// may take seconds.
pub fn answer(fleet: &Arc<Fleet>, query: &WhatIfQuery) -> WhatIfResult {
    match query {
        WhatIfQuery::Capacity { endpoint, wish: spec, most } => {
            WhatIfResult::Capacity(capacity::answer(fleet, *endpoint, spec, *most))
        }
        WhatIfQuery::LoseHosts { hosts } => WhatIfResult::Moves(moves::lose(fleet, hosts)),
        WhatIfQuery::Drain { host } => WhatIfResult::Moves(moves::drain(fleet, *host)),
    }
}

/// For each cluster, the number of additional VMs of the queried size that fit if only that cluster
/// is used.
pub type ByCluster = Vec<(ClusterId, u64)>;
