//! The second simulation of each seed: outages of hosts, networks and datastores while container
//! VMs are fenced, restarted, migrated, drained and balanced.
//!
//! ```text
//!  operator ─► leader: log ─► fleet ─► planner, detector, mover       faults ─► all of them
//!                 ▲ facts, sightings      │ assignments, watches
//!                 └────── link ◄──────────┘
//!               host: node, witness, keeper ◄─► store: leases, fences, decisions, locks
//! ```
//!
//! The production code makes all decisions: the fleet, planner, liveness, detector and mover. On
//! hosts it runs both assignment diffs, the migration state machine, the keeper and the witness's
//! lease evaluation. Time (in ticks of 250 ms), VMs, datastores and the actors between these parts
//! are simulated. Half of the seeds have several clusters, local datastores and two tenants: see
//! `layout` and `tenants`.
//!
//! The assumptions are those of docs/availability.md: clock rates within 2 % of each other, and a
//! watchdog on each host. In addition, a keeper resumes from a host stall no later than the VMs do.
//!
//! Does not: copy disks, so a migration needs a datastore that both hosts mount. Nor does it
//! replicate. A failed leader loses its memory, its sessions and the tail of its log. The group
//! simulation verifies that model.

mod faults;
mod fixture;
mod host;
mod invariants;
mod layout;
mod leader;
mod link;
mod migration;
mod node;
mod operator;
mod run;
mod store;
mod tenants;
#[cfg(test)]
mod tests;
mod witness;
mod world;

use super::{Options, SimulationReport, SimulationVerdict, Trace, panic_message};
use berth_node_base::clock::Millis;
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use world::OutageWorld;

/// The dispatcher's.
const TICK_MS: Millis = 250;
/// Much happens in a tick: it counts as so many steps.
const STEPS_A_TICK: u64 = 12;

/// A mistake in what is simulated, to see whether an invariant finds it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flaw {
    /// A keeper freezes nothing.
    KeeperDoesNotHalt,
    /// A witness says of each lease that it has ended.
    WitnessLies,
    /// A target lets its machine go on without a word on the datastore.
    TargetRunsUndecided,
    /// Neither node nor keeper ends an at-least-one that was given up.
    StrayIsSpared,
    /// The cell is not told of its rules.
    RulesUntold,
    /// Nothing moves unless an operator names it.
    MoverSleeps,
    /// The leader releases each brake.
    BrakeSlips,
    /// A node reports a run that it lost in a reboot as an ordinary exit.
    RebootUnreported,
}

/// The result of one simulation run.
pub struct Outcome {
    pub report: SimulationReport,
    /// How often each kind of thing happened, by the word that its lines in the trace begin with.
    pub counts: BTreeMap<&'static str, u64>,
    /// For what follows.
    pub trace: Trace,
}

pub fn run(options: Options, flaw: Option<Flaw>, trace: Trace) -> Outcome {
    let mut world = OutageWorld::new(options.seed, flaw, trace);
    let passed = catch_unwind(AssertUnwindSafe(|| world.pass(options.steps / STEPS_A_TICK)));
    let reason = match passed {
        Ok(passed) => passed.err(),
        Err(panic) => Some(format!("panicked: {}", panic_message(panic.as_ref()))),
    };
    let OutageWorld { mut around, truth, faults, .. } = world;
    if let Some(reason) = &reason {
        around.note("broken", || reason.clone());
    }
    let report = SimulationReport {
        seed: options.seed,
        verdict: if reason.is_none() { SimulationVerdict::Pass } else { SimulationVerdict::Fail },
        steps: around.now / TICK_MS * STEPS_A_TICK,
        faults: faults.count,
        state_hash: format!("{:016x}", truth.fleet.state_hash()),
        reason,
    };
    Outcome { report, counts: around.counts, trace: around.trace }
}
