//! The churn benchmark: fills a fleet once, then in each round releases some placements and adds
//! the same number.
//!
//! Guarantees: the checks between rounds are excluded from the figures. Does not: choose the
//! workload.

use crate::cell::ENDPOINT;
use crate::checks::{fill_percent, none_of, over_capacity};
use crate::engine::{Commits, CpuSpent, Engine, EngineError, HeldPlacement};
use crate::mix::{Mix, Workload};
use crate::observer::PlacementObserver;
use crate::report::BenchReport;
use crate::{clock, memory};
use berth_model::{HostId, PlacementSpec, ReservationId, RuleSpec};
use berth_scheduler::Fleet;
use berth_scheduler_core::placement::{Guides, PlacementQuery, scan};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// The percentage of the cell's capacity that is allocated while measurements are taken.
const FILL_PERCENT: f64 = 85.0;
const ROUNDS_MIN: u64 = 4;
const ROUNDS_MAX: u64 = 400;
/// The benchmark periodically recounts every host's allocations to check for overload. These
/// constants limit the number of recounts, and the total number of placements that the recounts
/// visit.
const RECOUNTS: u64 = 16;
const RECOUNTED_PLACEMENTS_MAX: u64 = 2_000_000;
/// Maximum number of refused placements that are verified by scanning all hosts for a fit.
const REFUSALS_CHECKED: usize = 64;
/// Copy of the placement worker's retry limit. The worker retries a request that found no host
/// while uncommitted placements held capacity, and refuses the request after this many retries.
const REFUSALS_MAX: usize = 2;

/// The size, batch size and seed of the load.
#[derive(Clone, Copy, Debug)]
pub struct Load {
    /// Maximum number of placements.
    pub vms: u64,
    /// Number of placement requests that are decided together and then applied to the fleet as one
    /// command.
    pub batch: u64,
    pub seed: u64,
}

pub struct Churn<W> {
    observer: W,
    engine: Engine,
    mix: Mix,
    /// The sequence number of the next placement spec.
    next: u64,
    placed: Vec<ReservationId>,
    rng: StdRng,
    batch: u64,
    /// Number of reserved placements in the cell after the initial fill.
    population: u64,
}

/// The results of all rounds.
#[derive(Debug, Default)]
pub struct ChurnResults {
    pub spent: CpuSpent,
    pub wall: Duration,
    pub fill: f64,
    pub population: u64,
    pub bytes_per_host: f64,
    pub bytes_per_vm: f64,
    overloaded: Vec<String>,
    recounts: u64,
    wrong_refusals: Vec<String>,
    refusals_checked: usize,
    broken: Option<String>,
}

impl Churn<()> {
    /// Fills the cell with placements, then measures rounds that each release some placements and
    /// add as many.
    pub fn run(workload: Workload, load: Load) -> Result<ChurnResults, EngineError> {
        Ok(Churn::run_observed(workload, load, &[], |_| ())?.0)
    }
}

impl<W: PlacementObserver> Churn<W> {
    /// Like `run`, but with placement rules and an observer.
    pub fn run_observed(
        workload: Workload,
        load: Load,
        rules: &[(&str, RuleSpec)],
        observer: impl FnOnce(&Fleet) -> W,
    ) -> Result<(ChurnResults, W), EngineError> {
        let (hosts, at_start) = (workload.cell.hosts.len(), memory::own());
        let mut engine = Engine::new(workload.cell, load.seed)?;
        for (name, rule) in rules {
            engine.commits().add_rule(name, rule.clone())?;
        }
        let with_hosts = memory::own();
        let mut churn = Churn {
            observer: observer(engine.fleet()),
            engine,
            mix: workload.mix,
            next: 0,
            placed: Vec::new(),
            rng: StdRng::seed_from_u64(load.seed),
            batch: load.batch.max(1),
            population: 0,
        };
        churn.fill(load.vms)?;
        let mut measured = ChurnResults {
            fill: fill_percent(churn.engine.fleet()),
            population: churn.population,
            bytes_per_host: with_hosts.saturating_sub(at_start) as f64 / hosts.max(1) as f64,
            bytes_per_vm: memory::own().saturating_sub(with_hosts) as f64
                / churn.population.max(1) as f64,
            broken: churn.engine.fleet().check_invariants().err(),
            ..ChurnResults::default()
        };
        churn.rounds(&mut measured)?;
        measured.spent = churn.engine.spent;
        let broken = churn.engine.fleet().check_invariants().err();
        measured.broken = measured.broken.or(broken);
        Ok((measured, churn.observer))
    }

    fn fill(&mut self, vms: u64) -> Result<(), EngineError> {
        let mut left = vms;
        while left > 0 {
            let count = self.batch.min(left);
            left -= count;
            let specs = self.mix.batch(self.next, count);
            self.next += count;
            let held = self.engine.place(&specs)?;
            self.record_placements(&specs, &held);
            // Check the fill level only every 16 batches, because summing all hosts takes longer
            // than placing a batch.
            if self.next.is_multiple_of(self.batch * 16)
                && fill_percent(self.engine.fleet()) >= FILL_PERCENT
            {
                break;
            }
        }
        self.population = self.placed.len() as u64;
        self.engine.spent = CpuSpent::default();
        Ok(())
    }

    fn rounds(&mut self, measured: &mut ChurnResults) -> Result<(), EngineError> {
        let batch = self.batch.min(self.population.max(1));
        let rounds = self.population.div_ceil(batch).clamp(ROUNDS_MIN, ROUNDS_MAX);
        let recounts = (RECOUNTED_PLACEMENTS_MAX / self.population.max(1)).clamp(1, RECOUNTS);
        for round in 0..rounds {
            let leaving = self.leaving(batch);
            let missing = self.population.saturating_sub(self.placed.len() as u64).min(2 * batch);
            let specs = self.mix.batch(self.next, missing);
            let started = clock::now();
            self.engine.release(leaving)?;
            let free = self.engine.commits().snapshot();
            let before = self.engine.spent.refused;
            let held = self.engine.place(&specs)?;
            measured.wall += started.elapsed();
            self.next += missing;
            if self.engine.spent.refused > before {
                let trial = Commits::from_fleet(Arc::unwrap_or_clone(free));
                check_refusals(measured, trial, self.engine.fleet(), &specs, &held)?;
            }
            self.record_placements(&specs, &held);
            if round.is_multiple_of(rounds.div_ceil(recounts)) {
                measured.overloaded.extend(over_capacity(self.engine.fleet()));
                measured.recounts += 1;
            }
        }
        measured.overloaded.extend(over_capacity(self.engine.fleet()));
        measured.recounts += 1;
        Ok(())
    }

    fn record_placements(&mut self, specs: &[Arc<PlacementSpec>], held: &[Option<HeldPlacement>]) {
        let fleet = self.engine.fleet();
        let both = specs.iter().zip(held).filter_map(|(spec, held)| Some((spec, held.as_ref()?)));
        // Notify the observer in commit order, which may differ from request order: a request that
        // found no host at first may have been placed by a later command.
        let mut in_order: Vec<_> = both.collect();
        in_order.sort_by_key(|(_, held)| command_of(fleet, held));
        for (spec, held) in in_order {
            self.observer.held(spec, held);
        }
        self.placed.extend(held.iter().flatten().map(|held| held.id));
    }

    fn leaving(&mut self, count: u64) -> Vec<ReservationId> {
        let mut leaving = Vec::new();
        for _ in 0..count.min(self.placed.len() as u64) {
            let position = self.rng.random_range(0..self.placed.len());
            let id = self.placed.swap_remove(position);
            self.observer.ended(id);
            leaving.push(id);
        }
        leaving
    }
}

/// Returns the log index of the command that created the reservation.
fn command_of(fleet: &Fleet, held: &HeldPlacement) -> Option<u64> {
    fleet.reservation(held.id).map(|found| found.meta.created)
}

/// Verifies refused placements. A refusal is correct if a scan of all hosts also finds no fit, in a
/// fleet state in which the placement worker may have made its final refusal.
///
/// The worker retries a request that found no host while other placements were uncommitted, so
/// reservations were not always made in request order. They are therefore replayed here command by
/// command, in the commit order recorded in the fleet `after`.
fn check_refusals(
    measured: &mut ChurnResults,
    mut trial: Commits,
    after: &Fleet,
    specs: &[Arc<PlacementSpec>],
    held: &[Option<HeldPlacement>],
) -> Result<(), EngineError> {
    let command = |held: &HeldPlacement| command_of(after, held);
    let mut commands: Vec<u64> = held.iter().flatten().filter_map(command).collect();
    commands.sort_unstable();
    commands.dedup();
    let left = REFUSALS_CHECKED.saturating_sub(measured.refusals_checked);
    let refused = held.iter().enumerate().filter(|(_, held)| held.is_none());
    let mut unconfirmed: BTreeMap<usize, Option<HostId>> =
        refused.map(|(position, _)| (position, None)).take(left).collect();
    measured.refusals_checked += unconfirmed.len();
    let rounds = commands.iter().copied().map(Some).chain([None]);
    for (round, command_now) in rounds.enumerate() {
        let mut alone = true;
        for (position, (spec, held)) in specs.iter().zip(held).enumerate() {
            if let Some(held) = held.as_ref().filter(|held| command(held) == command_now) {
                trial.hold(spec, held)?;
                alone = false;
            } else if (alone || round >= REFUSALS_MAX) && unconfirmed.contains_key(&position) {
                // To verify a refusal, it only matters whether any host fits the request, not which
                // host is best.
                let query = PlacementQuery::hold(ENDPOINT, spec);
                match scan::decide(trial.fleet(), &Guides::default(), &query) {
                    Some(place) => drop(unconfirmed.insert(position, Some(place.host))),
                    None => drop(unconfirmed.remove(&position)),
                }
            }
        }
    }
    let feasible_hosts = unconfirmed.into_values().flatten();
    measured
        .wrong_refusals
        .extend(feasible_hosts.map(|host| format!("{host} could have taken a refused request")));
    Ok(())
}

impl ChurnResults {
    pub fn cpu_us_per_decision(&self) -> f64 {
        self.spent.cpu().as_secs_f64() * 1e6 / self.spent.decisions.max(1) as f64
    }

    pub fn add_figures(&self, report: &mut BenchReport, case: &str) {
        let ChurnResults { spent, .. } = self;
        let decisions = spent.decisions.max(1) as f64;
        let each = |time: Duration| time.as_secs_f64() * 1e6 / decisions;
        report.figure(case, "cpu_us_per_decision", self.cpu_us_per_decision(), "us");
        report.figure(case, "decide_us", each(spent.decide), "us");
        report.figure(case, "apply_us", each(spent.apply), "us");
        report.figure(case, "sync_us", each(spent.sync), "us");
        let explaining = spent.explain.as_secs_f64() * 1e6 / spent.refused.max(1) as f64;
        report.figure(case, "explain_us_per_refusal", explaining, "us");
        let per_second = spent.decisions as f64 / self.wall.as_secs_f64().max(1e-9);
        report.figure(case, "decisions_per_second", per_second, "1/s");
        report.figure(case, "decisions", spent.decisions as f64, "count");
        report.figure(case, "refused", spent.refused as f64, "count");
        report.figure(case, "conflicts", spent.conflicts as f64, "count");
        report.figure(case, "vms", self.population as f64, "count");
        report.figure(case, "fill", self.fill, "percent");
        report.figure(case, "bytes_per_host", self.bytes_per_host, "bytes");
        report.figure(case, "bytes_per_vm", self.bytes_per_vm, "bytes");
    }

    pub fn check(&self, report: &mut BenchReport, case: &str) {
        let detail = format!("all hosts and datastores recounted {} times", self.recounts);
        report.check(case, "nothing_over_capacity", none_of(&self.overloaded, detail));
        let detail = "sums, references and indexes, when full and at the end".to_owned();
        let invariants = self.broken.clone().map_or(Ok(detail), Err);
        report.check(case, "invariants", invariants);
        let detail = format!(
            "{} of {} refusals compared with a full scan, which also found no host",
            self.refusals_checked, self.spent.refused
        );
        report.check(case, "refusals_are_right", none_of(&self.wrong_refusals, detail));
    }
}
