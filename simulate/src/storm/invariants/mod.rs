//! What must hold after every applied command, whatever happens to replicas, networks and hosts.
//! One file each; they live here and not in `tests`, for the program that runs by seed checks them.
//!
//! What concerns several replicas is held by `witness`, what concerns running container VMs by
//! `hosts`, disks of volumes by `datastore`, and what clients were told by `clients`.

pub(super) mod capacity;
mod epochs;
mod events;
mod group;
mod keys;
mod networks;
mod once;
mod quotas;
mod rules;
mod sums;
pub(super) mod volumes;
mod witnesses;

pub use group::Group;

use berth_model::change::Answer;
use berth_model::{Command, Event};
use berth_scheduler::Fleet;

/// One command and what it did.
pub struct Step<'a> {
    pub before: &'a Fleet,
    pub after: &'a Fleet,
    pub index: u64,
    pub command: &'a Command,
    pub answer: &'a Answer,
    /// What the fleet told of it.
    pub events: &'a [Event],
}

/// What invariants remember from step to step.
#[derive(Default)]
pub struct Memory {
    keys: keys::Memory,
    networks: networks::Memory,
    once: once::Memory,
}

/// Names the first that does not hold.
pub fn check(step: &Step<'_>, memory: &mut Memory) -> Option<String> {
    keys::check(step, &mut memory.keys)
        .or_else(|| once::check(step, &mut memory.once))
        .or_else(|| witnesses::check(step))
        .or_else(|| epochs::check(step))
        .or_else(|| capacity::check(step))
        .or_else(|| quotas::check(step))
        .or_else(|| rules::check(step))
        .or_else(|| volumes::check(step))
        .or_else(|| networks::check(step, &mut memory.networks))
        .or_else(|| events::check(step))
        .or_else(|| sums::check(step))
}
