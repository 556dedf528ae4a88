//! The outage simulation, which runs for each seed: hosts, networks and datastores fail while
//! container VMs are fenced, restarted, migrated, drained and balanced.
//!
//! ```text
//!  operator ─► leader: log ─► fleet ─► planner, detector, mover       faults ─► all of them
//!                 ▲ facts, observations   │ assignments, watches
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

/// The dispatcher's tick interval.
const TICK_MS: Millis = 250;
/// Number of steps of the simulation's step budget that one tick uses up, since a tick covers many
/// events.
const STEPS_PER_TICK: u64 = 12;

/// A bug injected into the simulated components, to test that an invariant detects it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flaw {
    /// The keeper never pauses a VM.
    KeeperDoesNotHalt,
    /// The witness reports every lease as expired.
    WitnessLies,
    /// A migration target resumes the VM without first recording on the datastore that it owns the
    /// VM.
    TargetRunsUndecided,
    /// Neither the node nor the keeper stops a run with the `at-least-one` HA guarantee after the
    /// fleet has declared that run lost.
    StrayIsSpared,
    /// The placement rules are never created in the cell.
    RulesUntold,
    /// The migration planner (mover) plans nothing, so only operator-requested migrations happen.
    MoverSleeps,
    /// The leader immediately releases the HA circuit breaker, which should suspend failovers when
    /// many hosts fail at once.
    BrakeSlips,
    /// A node reports a run that it lost in a reboot as an ordinary exit.
    RebootUnreported,
}

/// The result of one simulation run.
pub struct Outcome {
    pub report: SimulationReport,
    /// Number of events of each kind, keyed by the first word of their trace lines.
    pub counts: BTreeMap<&'static str, u64>,
    /// The trace writer, returned so that the seed's next simulation can use it.
    pub trace: Trace,
}

pub fn run(options: Options, flaw: Option<Flaw>, trace: Trace) -> Outcome {
    let mut world = OutageWorld::new(options.seed, flaw, trace);
    let passed = catch_unwind(AssertUnwindSafe(|| world.run(options.steps / STEPS_PER_TICK)));
    let reason = match passed {
        Ok(passed) => passed.err(),
        Err(panic) => Some(format!("panicked: {}", panic_message(panic.as_ref()))),
    };
    let OutageWorld { mut context, committed, faults, .. } = world;
    if let Some(reason) = &reason {
        context.record("broken", || reason.clone());
    }
    let report = SimulationReport {
        seed: options.seed,
        verdict: if reason.is_none() { SimulationVerdict::Pass } else { SimulationVerdict::Fail },
        steps: context.now / TICK_MS * STEPS_PER_TICK,
        faults: faults.count,
        state_hash: format!("{:016x}", committed.fleet.state_hash()),
        reason,
    };
    Outcome { report, counts: context.counts, trace: context.trace }
}
