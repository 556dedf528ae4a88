//! Turns waiting requests into placement decisions.
//!
//! There are two kinds of request. Container VMs are recorded in the log, and the leader places
//! them ([`Planner`]). Placement requests arrive at any replica and are decided there
//! ([`placing`]). Each planner has its own placement index, which counts its decisions before the
//! fleet shows them. Several plans can therefore be in flight, and several planners can share the
//! queue. If two planners allocate the same capacity, apply rejects the later item, and it is
//! planned again.
//!
//! Guarantees: a plan is exact for the fleet on which it was made plus its planner's pending
//! decisions.
//!
//! Does not: propose or read a clock; actors do. Apply validates every decision again.

mod affinity_groups;
mod containers;
mod decide;
mod draft;
mod fair;
mod parked;
pub mod placing;
mod preemption;
mod relocating;
mod requeue;
#[cfg(test)]
mod tests;

pub use containers::{ITEMS_MAX, PlanOutcome, Planner};

use berth_model::command::PlaceItem;
use berth_model::{ContainerId, Explanation, Rejection};

/// Placement decisions that were made from one state of the fleet.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// Sequence number of the plan. The caller passes it to [`Planner::settle`] with the plan's
    /// outcome.
    pub number: u64,
    pub planned_at: u64,
    pub items: Vec<PlaceItem>,
    /// For each item, the time at which the planner first saw the item's container VM waiting for
    /// this decision.
    pub since: Vec<u64>,
    /// Explanations for all container VMs that this plan could not place, including refusals that
    /// the fleet had already recorded.
    pub refusals: Vec<Explanation>,
    /// True if more container VMs are waiting for a decision than fit in this plan.
    pub more: bool,
    /// Decisions that [`Fleet::apply`](crate::fleet::Fleet::apply) would have rejected on the same
    /// fleet, and that were therefore not proposed. Each is a bug in the planner or in the state
    /// machine.
    pub disagreements: Vec<(ContainerId, Rejection)>,
}

/// The shard of the waiting container VMs that one planner handles.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Share {
    number: u64,
    of: u64,
}

impl Share {
    pub const WHOLE: Share = Share { number: 0, of: 1 };

    /// Shard `number` (counted from 0) of `of` shards.
    pub fn new(number: usize, of: usize) -> Share {
        let of = (of as u64).max(1);
        Share { number: number as u64 % of, of }
    }

    /// Whether the container VM belongs to this shard. Ids are random, so shards are evenly sized.
    fn holds(self, id: ContainerId) -> bool {
        let [a, b, c, d, ..] = *id.as_bytes();
        u64::from(u32::from_be_bytes([a, b, c, d])) % self.of == self.number
    }
}

impl Default for Share {
    fn default() -> Self {
        Self::WHOLE
    }
}
