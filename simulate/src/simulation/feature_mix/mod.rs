//! The feature-mix simulation: each seed enables a random subset of the features that affect placement,
//! so that every pair of features occurs together in some failover, drain and migration (Groce et
//! al., "Swarm Testing", ISSTA 2012).
//!
//! ```text
//!  operator, clients, faults ─► cell: fleet, planner, placement worker, mover ◄─► simulated nodes
//!                                 │ each command, and each time the cell has settled
//!                                 ▼
//!                             properties ◄── oracle
//! ```
//!
//! A run has several rounds. Each has random requests and faults, and then a calm phase in which
//! the cell must settle. Hosts may stay dead or drained during the calm phase. The cell's
//! predictions are then tested on forks of the cell. In most runs, a last round adds services.
//! In half of the runs, each round begins with an [`unhealthy_start`].
//!
//! Does not: simulate leases, networks or replication. A fence command confirms each dead host. The
//! outage and group simulations test those parts.

mod cell;
mod clients;
mod coverage;
mod dump;
mod features;
mod host_groups;
mod nodes;
mod operator;
mod oracle;
mod properties;
mod services;
#[cfg(test)]
mod tests;
mod topology;
mod unhealthy_start;
mod workload;

pub use coverage::Coverage;

use super::{Options, SimulationReport, SimulationVerdict, Trace, panic_message};
use cell::Cell;
use features::Feature;
use operator::Operator;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};

/// The rounds that share the budget of steps. One more adds the operations on groups of hosts.
const ROUNDS: u64 = 3;
/// One tick of the feature-mix simulation uses up this many steps of the [`Options::steps`] budget.
const STEPS_PER_TICK: u64 = 200;

/// The description of a violated property.
type Violation = String;

/// The result of one run.
pub struct Outcome {
    pub report: SimulationReport,
    pub coverage: Coverage,
    /// The trace writer, returned so that the seed's next simulation can use it.
    pub trace: Trace,
}

pub fn run(options: Options, trace: Trace) -> Outcome {
    let mut cell = Cell::new(options.seed, trace);
    let mut operator = Operator::default();
    let ticks = options.steps.div_ceil(STEPS_PER_TICK * ROUNDS);
    let result = catch_unwind(AssertUnwindSafe(|| run_rounds(&mut cell, &mut operator, ticks)));
    let reason = match result {
        Ok(result) => result.err(),
        Err(panic) => Some(format!("panicked: {}", panic_message(panic.as_ref()))),
    };
    if let Some(reason) = &reason {
        dump::lines(&cell).into_iter().for_each(|line| cell.note(|| format!("state: {line}")));
        cell.note(|| format!("broken: {reason}"));
    }
    let report = SimulationReport {
        seed: options.seed,
        verdict: if reason.is_none() { SimulationVerdict::Pass } else { SimulationVerdict::Fail },
        steps: cell.fleet.index(),
        faults: operator.faults,
        state_hash: format!("{:016x}", cell.fleet.state_hash()),
        reason,
    };
    let (trace, coverage) = cell.take_log();
    Outcome { report, coverage, trace }
}

/// Runs the seeds on all cores. Returns the failures in order, and the coverage of all runs.
pub fn run_many(seeds: Range<u64>, steps: u64) -> (Vec<(u64, Violation)>, Coverage) {
    let (mut failures, mut coverage) = (Vec::new(), Coverage::default());
    let run = |seed| {
        let outcome = run(Options { seed, steps }, Trace::default());
        (outcome.report, outcome.coverage)
    };
    super::parallel::in_parallel(seeds, run, |(report, own)| {
        coverage.add(&own);
        failures.extend(report.reason.map(|reason| (report.seed, reason)));
        true
    });
    (failures, coverage)
}

fn run_rounds(cell: &mut Cell, operator: &mut Operator, ticks: u64) -> Result<(), Violation> {
    operator.set_up(cell)?;
    for round in 0..=ROUNDS {
        if cell.starts_unhealthy {
            unhealthy_start::begin(cell)?;
        }
        cell.has_faults = true;
        for _ in 0..ticks {
            operator.act(cell)?;
            if round == ROUNDS {
                host_groups::act(cell)?;
            }
            cell.tick()?;
        }
        calm_down(cell, operator)?;
        properties::try_on_forks(cell)?;
    }
    run_relabelling(&mut cell.fork_with(cell.fleet.state_hash()), ticks)?;
    let has_services = cell.rng.permille(600);
    cell.features.set(Feature::Service, has_services);
    if cell.features.has(Feature::Service) {
        run_services(cell, operator, 2 * ticks)?;
    }
    cell.fleet.check_invariants()?;
    let backups = std::mem::take(&mut cell.backups);
    cell.pick(backups).map_or(Ok(()), |backup| properties::restore_older_backup(cell, &backup))
}

/// In some runs, changes the labels of container VMs, and so their rules, among other requests and faults.
fn run_relabelling(cell: &mut Cell, ticks: u64) -> Result<(), Violation> {
    if !cell.rng.permille(300) {
        return Ok(());
    }
    let operator = &mut Operator::default();
    cell.has_faults = true;
    for _ in 0..ticks {
        workload::relabel(cell)?;
        operator.act(cell)?;
        cell.tick()?;
    }
    calm_down(cell, operator)
}

/// Runs a round with services. It has no forks, because predictions do not include the controller.
fn run_services(cell: &mut Cell, operator: &mut Operator, ticks: u64) -> Result<(), Violation> {
    cell.outages.lasting.clear();
    operator.restore_hosts(cell)?;
    (0..services::SERVICES).try_for_each(|_| services::act(cell))?;
    cell.settle()?;
    if cell.starts_unhealthy {
        unhealthy_start::begin(cell)?;
    }
    cell.has_faults = true;
    for _ in 0..ticks {
        operator.act(cell)?;
        services::act(cell)?;
        if cell.rng.permille(300) {
            host_groups::act(cell)?;
        }
        cell.tick()?;
    }
    calm_down(cell, operator)
}

/// Ends the faults, and checks the state in which the cell settles.
fn calm_down(cell: &mut Cell, operator: &mut Operator) -> Result<(), Violation> {
    cell.has_faults = false;
    cell.note(|| "calm: the faults end".to_owned());
    operator.end_faults(cell)?;
    cell.settle()?;
    properties::check_settled(cell)?;
    host_groups::check_settled(cell)
}
