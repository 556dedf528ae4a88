//! What-if queries: the remaining capacity for a shape, the loss of hosts, a drain, and the dry run
//! of a container VM. They change nothing.
//!
//! Guarantees: every result comes from the production planner, mover and apply, run on a copy of
//! the fleet. The swarm simulation compares the predictions with the actual outcomes.
//!
//! Does not: propose commands, or predict concurrent changes.

mod capacity;
mod certainty;
mod dry_run;
mod growth;
mod moves;
mod preview;
pub mod protection;
mod simulation;
#[cfg(test)]
mod tests;

pub use capacity::{AfterLoss, Capacity, CapacityScope};
pub use dry_run::{Trial, trial};
pub use growth::check_growth;
pub use moves::{Move, MoveSubject, Moves};
pub use preview::{MovedDisk, PlannedOperation, Preview, Stage, after_step, preview};

use crate::fleet::Fleet;
use berth_model::{ClusterId, EndpointId, HostId, PlacementSpec};
use simulation::Simulation;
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
    /// Simulates a drain of these hosts together.
    DrainHosts { hosts: Vec<HostId> },
    /// Like `Capacity`, for a part of the cell.
    CapacityOf { endpoint: EndpointId, spec: Arc<PlacementSpec>, max: u64, scope: CapacityScope },
}

/// The result of a what-if query.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WhatIfResult {
    Capacity(Capacity),
    /// The result of a loss or a drain.
    Moves(Moves),
}

/// How a query is evaluated.
#[derive(Clone, Copy)]
pub struct Effort<'a> {
    /// Makes a capacity query simulate the loss of every host, however long that takes.
    pub is_exhaustive: bool,
    /// Polled during the evaluation, which stops soon after this returns true.
    pub is_cancelled: &'a dyn Fn() -> bool,
}

/// Evaluates a query on `fleet`.
pub fn answer(fleet: &Arc<Fleet>, query: &WhatIfQuery) -> WhatIfResult {
    evaluate(fleet, query, Effort { is_exhaustive: false, is_cancelled: &|| false })
}

/// Like [`answer`], but returns `None` if the query was cancelled.
pub fn answer_with(
    fleet: &Arc<Fleet>,
    query: &WhatIfQuery,
    effort: Effort<'_>,
) -> Option<WhatIfResult> {
    Some(evaluate(fleet, query, effort)).filter(|_| !(effort.is_cancelled)())
}

fn evaluate(fleet: &Arc<Fleet>, query: &WhatIfQuery, effort: Effort<'_>) -> WhatIfResult {
    let simulation = || Simulation::of(Arc::clone(fleet)).unless(effort.is_cancelled);
    match query {
        WhatIfQuery::Capacity { endpoint, wish: spec, most } => {
            let scope = CapacityScope::default();
            WhatIfResult::Capacity(capacity::answer(
                fleet,
                (*endpoint, spec),
                *most,
                &scope,
                effort,
            ))
        }
        WhatIfQuery::CapacityOf { endpoint, spec, max, scope } => {
            WhatIfResult::Capacity(capacity::answer(fleet, (*endpoint, spec), *max, scope, effort))
        }
        WhatIfQuery::DrainHosts { hosts } => WhatIfResult::Moves(moves::drain(simulation(), hosts)),
        WhatIfQuery::LoseHosts { hosts } => WhatIfResult::Moves(moves::lose(simulation(), hosts)),
        WhatIfQuery::Drain { host } => WhatIfResult::Moves(moves::drain(simulation(), &[*host])),
    }
}

/// For each cluster, the number of additional VMs of the queried size that fit if only that cluster
/// is used.
pub type ByCluster = Vec<(ClusterId, u64)>;
