//! The invariants that must hold after every applied command, under any fault of replicas, networks
//! and hosts.
//!
//! Each invariant has its own file. They are not in `tests`, because the simulator binary checks
//! them too.
//!
//! Other modules check further properties: `oracle` checks agreement between replicas, `hosts`
//! checks running container VMs, `datastore` checks volume disks, and `clients` checks the
//! responses to clients.

pub(super) mod capacity;
mod epochs;
mod events;
mod group;
mod keys;
mod networks;
mod once;
pub(super) mod quotas;
mod reports;
mod rules;
mod sums;
pub(super) mod volumes;

pub use group::Group;

use berth_model::change::Answer;
use berth_model::{Command, Event};
use berth_scheduler::Fleet;

/// One applied command, with its response and the fleet before and after.
pub struct Step<'a> {
    pub before: &'a Fleet,
    pub after: &'a Fleet,
    pub index: u64,
    pub command: &'a Command,
    pub answer: &'a Answer,
    /// The events that the command produced.
    pub events: &'a [Event],
}

/// State that the invariant checks carry over from one applied command to the next.
#[derive(Default)]
pub struct Memory {
    keys: keys::Memory,
    networks: networks::Memory,
    once: once::Memory,
}

/// Returns a description of the first violated invariant, if any.
pub fn check(step: &Step<'_>, memory: &mut Memory) -> Option<String> {
    keys::check(step, &mut memory.keys)
        .or_else(|| once::check(step, &mut memory.once))
        .or_else(|| reports::check(step))
        .or_else(|| epochs::check(step))
        .or_else(|| capacity::check(step))
        .or_else(|| quotas::check(step))
        .or_else(|| rules::check(step))
        .or_else(|| volumes::check(step))
        .or_else(|| networks::check(step, &mut memory.networks))
        .or_else(|| events::check(step))
        .or_else(|| sums::check(step))
}
