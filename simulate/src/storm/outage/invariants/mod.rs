//! What must hold in a storm of outages, one file each. Machines are asked what executes, and never the fleet.
//!
//! | file | holds |
//! |---|---|
//! | `alone` | one instance of an exactly-one, one writer of a volume; epochs only rise |
//! | `proof` | an exactly-one is given up only once it has ended; overlaps of the others are recorded and ended |
//! | `rules` | no place is chosen against a required rule |
//! | `brake` | where many fall silent at once, nothing moves |
//! | `healing` | after the storm what should run runs, a drained host is empty or says why, and moves end |

mod alone;
mod brake;
mod healing;
mod proof;
mod rules;

pub use super::super::invariants::Step;
pub use healing::sickness;

use super::super::invariants::{capacity, volumes};
use super::host::Host;
use super::world::{Around, Truth};

/// The fleet's own check counts everything again, so it has only each so manieth command.
const RECOUNT_EVERY: u64 = 16;

/// What invariants remember from step to step.
#[derive(Default)]
pub struct Memory {
    alone: alone::Memory,
    proof: proof::Memory,
    brake: brake::Memory,
    healing: healing::Memory,
}

/// Names the first that does not hold.
pub fn after_command(step: &Step<'_>, memory: &mut Memory, around: &mut Around) -> Option<String> {
    healing::note(step, &mut memory.healing, around);
    let recount = || step.after.check_invariants().err();
    alone::check_epochs(step)
        .or_else(|| proof::check_records(step, &memory.proof, around))
        .or_else(|| rules::check(step))
        .or_else(|| brake::check(step, &mut memory.brake, around))
        .or_else(|| capacity::check(step))
        .or_else(|| volumes::check(step))
        .or_else(|| step.index.is_multiple_of(RECOUNT_EVERY).then(recount).flatten())
}

pub fn after_tick(hosts: &[Host], truth: &mut Truth, around: &mut Around) -> Option<String> {
    let Truth { fleet, memory } = truth;
    alone::check(hosts, &mut memory.alone)
        .or_else(|| proof::check(hosts, fleet, &mut memory.proof, around))
}
