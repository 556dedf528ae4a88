//! The invariants of the outage simulation, one per file. They determine which runs execute from
//! the simulated VMs, never from the fleet.
//!
//! | file | invariant |
//! |---|---|
//! | `single_instance` | one run of an exactly-one VM, one writer per volume, increasing epochs |
//! | `proof` | an exactly-one run is declared lost only after it ends; overlaps are recorded and ended |
//! | `rules` | no placement violates a required rule |
//! | `clusters` | placements respect cluster limits, pins and the failover policy |
//! | `brake` | no VM moves when many hosts become unresponsive at once |
//! | `healing` | after the faults, VMs run, drains finish or report why not, migrations end |

mod brake;
mod clusters;
mod healing;
mod proof;
mod rules;
mod single_instance;
#[cfg(test)]
mod tests;

pub use super::super::invariants::Step;
pub use healing::unhealed_reason;

use super::super::invariants::{capacity, quotas, volumes};
use super::host::Host;
use super::world::{CommittedState, OutageContext};

/// The fleet's own consistency check runs once per this many commands, because it recounts all
/// objects and is slow.
const RECOUNT_EVERY: u64 = 16;

/// State that the invariant checks carry over between commands and ticks.
#[derive(Default)]
pub struct Memory {
    single_instance: single_instance::Memory,
    proof: proof::Memory,
    brake: brake::Memory,
    healing: healing::Memory,
}

/// Checks the invariants after a command, and describes the first violation.
pub fn after_command(
    step: &Step<'_>,
    memory: &mut Memory,
    context: &mut OutageContext,
) -> Option<String> {
    healing::track_expected_runs(step, &mut memory.healing, context);
    if context.layout.is_multi_cluster() {
        clusters::count_situations(step, context);
    }
    let recount = || step.after.check_invariants().err();
    single_instance::check_epochs(step)
        .or_else(|| proof::check_records(step, &memory.proof, context))
        .or_else(|| rules::check(step))
        .or_else(|| clusters::check(step))
        .or_else(|| brake::check(step, &mut memory.brake, context))
        .or_else(|| capacity::check(step))
        .or_else(|| quotas::check(step))
        .or_else(|| volumes::check(step))
        .or_else(|| step.index.is_multiple_of(RECOUNT_EVERY).then(recount).flatten())
}

pub fn after_tick(
    hosts: &[Host],
    committed: &mut CommittedState,
    context: &mut OutageContext,
) -> Option<String> {
    let CommittedState { fleet, memory } = committed;
    single_instance::check(hosts, &mut memory.single_instance)
        .or_else(|| proof::check(hosts, fleet, &mut memory.proof, context))
}
