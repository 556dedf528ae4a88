//! What-if queries: the remaining capacity for a shape, the loss of hosts, a drain, and the dry run
//! of a container VM. They change nothing.
//!
//! Guarantees: every result comes from the production code on a copy of the fleet. The planner and
//! the mover decide, and apply accepts. The swarm simulation compares the results with what happens.
//!
//! Does not: propose commands, or predict concurrent changes.

mod capacity;
mod moves;
mod rehearsal;
#[cfg(test)]
mod tests;
mod trial;

pub use capacity::{AfterLoss, Capacity};
pub use moves::{Move, MoveSubject, Moves};
pub use trial::{Trial, trial};

use crate::fleet::Fleet;
use berth_model::{ClusterId, EndpointId, HostId, PlacementSpec};
use std::sync::Arc;

/// A what-if query.
#[derive(Clone, Debug)]
pub enum WhatIfQuery {
    /// How many more of this shape fit, `most` at most, now and after the loss of any one host.
    Capacity { endpoint: EndpointId, wish: Arc<PlacementSpec>, most: u64 },
    /// These hosts are gone: what ran there is started elsewhere, if there is a place.
    LoseHosts { hosts: Vec<HostId> },
    /// This host is to be emptied: what runs there moves, if there is a place.
    Drain { host: HostId },
}

/// The result of a what-if query.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WhatIfResult {
    Capacity(Capacity),
    /// To `LoseHosts` and `Drain`.
    Moves(Moves),
}

/// Answers on this fleet. Capacity after a loss is asked host by host, so it may take seconds.
pub fn answer(fleet: &Arc<Fleet>, question: &WhatIfQuery) -> WhatIfResult {
    match question {
        WhatIfQuery::Capacity { endpoint, wish, most } => {
            WhatIfResult::Capacity(capacity::answer(fleet, *endpoint, wish, *most))
        }
        WhatIfQuery::LoseHosts { hosts } => WhatIfResult::Moves(moves::lose(fleet, hosts)),
        WhatIfQuery::Drain { host } => WhatIfResult::Moves(moves::drain(fleet, *host)),
    }
}

/// Room in one cluster alone.
pub type ByCluster = Vec<(ClusterId, u64)>;
