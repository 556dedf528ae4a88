//! The churn benchmark for container VMs: the production planner, and every command of the
//! lifecycle (create, assign a datastore, start, assign a host, run, remove, discard).
//!
//! A decision is one container VM that received both a datastore and a host. The CPU time covers
//! the whole process, including applying all these commands. The cell is first filled to 85 % of
//! its memory, and each round then removes some VMs and adds the same number. A VM that finds no
//! host waits and is retried after any change that could help. Each failed attempt counts as a
//! refusal.

use super::{CONTAINERS as CASE, FILL};
use crate::checks::{fill_percent, has_place, none_of, over_capacity};
use crate::clock;
use crate::engine::{Commits, EngineError};
use crate::report::BenchReport;
use crate::synthetic::SyntheticCell;
use berth_model::command::{CommandBody, Decision, Planned};
use berth_model::report::Fact;
use berth_model::{Change, ContainerId, Epoch, HostId, Strategy, Timestamp, VmState};
use berth_scheduler_core::planner::{PlanOutcome, Planner};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use std::collections::BTreeMap;
use std::time::Duration;

/// The runs newly assigned to each host.
type Started = BTreeMap<HostId, Vec<(ContainerId, Epoch)>>;

/// Number of container VMs removed and added per round.
const ROUND: u32 = 64;
const ROUNDS_MIN: u32 = 4;
const ROUNDS_MAX: u32 = 160;
/// Number of times during the benchmark that every host's allocations are recounted, and that a
/// scan of all hosts confirms that waiting VMs fit nowhere.
const RECOUNTS: u32 = 8;
/// Number of waiting VMs that each periodic check verifies by scanning all hosts for a fit.
const WAITING_CHECKED: usize = 16;

pub fn run(report: &mut BenchReport, hosts: u32, vms: u32, seed: u64) -> Result<(), EngineError> {
    let mut bench = ContainerBench::new(SyntheticCell::new(hosts, vms, FILL, seed))?;
    while bench.next < vms {
        bench.arrive(ROUND.min(vms - bench.next))?;
    }
    let broken = bench.commits.fleet().check_invariants().err();
    let fill = fill_percent(bench.commits.fleet());
    (bench.planning, bench.decided, bench.refused) = (Duration::ZERO, 0, 0);

    let mut rng = StdRng::seed_from_u64(seed);
    let rounds = vms.div_ceil(ROUND).clamp(ROUNDS_MIN, ROUNDS_MAX);
    let (mut cpu, mut wall) = (Duration::ZERO, Duration::ZERO);
    let (mut over, mut wrong_refusals): (Vec<String>, Vec<String>) = Default::default();
    for round in 0..rounds {
        let (cpu_before, started) = (clock::process_cpu(), clock::now());
        bench.depart(ROUND.min(vms), &mut rng)?;
        bench.arrive(ROUND.min(vms))?;
        cpu += clock::process_cpu().saturating_sub(cpu_before);
        wall += started.elapsed();
        if round.is_multiple_of(rounds.div_ceil(RECOUNTS)) {
            over.extend(over_capacity(bench.commits.fleet()));
            wrong_refusals.extend(bench.wrongly_refused());
        }
    }

    let decisions = bench.decided.max(1) as f64;
    let each = |time: Duration| time.as_secs_f64() * 1e6 / decisions;
    report.figure(CASE, "cpu_us_per_decision", each(cpu), "us");
    report.figure(CASE, "planner_us_per_decision", each(bench.planning), "us");
    let per_second = bench.decided as f64 / wall.as_secs_f64().max(1e-9);
    report.figure(CASE, "decisions_per_second", per_second, "1/s");
    report.figure(CASE, "decisions", bench.decided as f64, "count");
    report.figure(CASE, "refused", bench.refused as f64, "count");
    report.figure(CASE, "fill", fill, "percent");
    let detail = format!("all recounted about {RECOUNTS} times");
    report.check(CASE, "nothing_over_capacity", none_of(&over, detail));
    let broken = broken.or(bench.commits.fleet().check_invariants().err());
    let detail = "sums, references and indexes, when full and at the end".to_owned();
    report.check(CASE, "invariants", broken.map_or(Ok(detail), Err));
    let detail = "a full scan also found no host for the waiting container VMs";
    report.check(CASE, "refusals_are_right", none_of(&wrong_refusals, detail));
    Ok(())
}

/// The state of the benchmark.
struct ContainerBench {
    synthetic: SyntheticCell,
    commits: Commits,
    planner: Planner,
    /// Number of the next container VM that is created.
    next: u32,
    running: Vec<ContainerId>,
    planning: Duration,
    /// Number of VMs that were assigned a host.
    decided: u64,
    refused: u64,
}

impl ContainerBench {
    fn new(synthetic: SyntheticCell) -> Result<Self, EngineError> {
        let mut commits = Commits::new(synthetic.cell(Strategy::Spread))?;
        for image in synthetic.images() {
            commits.apply(CommandBody::RecordImage(Box::new(image)))?;
        }
        Ok(ContainerBench {
            synthetic,
            commits,
            planner: Planner::default(),
            next: 0,
            running: Vec::new(),
            planning: Duration::ZERO,
            decided: 0,
            refused: 0,
        })
    }

    /// Creates, places and starts `count` new container VMs.
    fn arrive(&mut self, count: u32) -> Result<(), EngineError> {
        let mut created = Vec::new();
        for _ in 0..count {
            let new = self.synthetic.container(self.next);
            self.next += 1;
            created.push(new.id);
            self.commits.apply(CommandBody::CreateContainer(Box::new(new)))?;
        }
        self.decide()?;
        for id in created {
            // A VM without a datastore cannot start yet. The next planning pass tries again to
            // assign it a datastore.
            let vm = self.commits.fleet().container(id);
            if vm.is_some_and(|vm| vm.datastore.is_some()) {
                self.commits.apply(CommandBody::StartContainer { id })?;
            }
        }
        self.decide()
    }

    /// Plans until nothing is left to decide, and reports each placed VM as started.
    fn decide(&mut self) -> Result<(), EngineError> {
        loop {
            let (hosts, more) = self.plan()?;
            for (host, started) in hosts {
                self.decided += started.len() as u64;
                self.running.extend(started.iter().map(|(container, _)| *container));
                let started_at = Timestamp(self.commits.fleet().index());
                let fact = |(container, epoch)| Fact::VmStarted { container, epoch, started_at };
                let facts = started.into_iter().map(fact).collect();
                self.commits.apply(CommandBody::Observe { host, facts })?;
            }
            if !more {
                return Ok(());
            }
        }
    }

    /// Plans once and applies the plan. Returns the runs assigned to each host, and whether more
    /// planning is needed.
    fn plan(&mut self) -> Result<(Started, bool), EngineError> {
        let cpu = clock::process_cpu();
        let index = self.commits.fleet().index();
        let plan = self.planner.plan(&self.commits.snapshot(), index);
        self.planning += clock::process_cpu().saturating_sub(cpu);
        self.refused += plan.refusals.len() as u64;
        let items = plan.items;
        let mut hosts = Started::new();
        if items.is_empty() {
            return Ok((hosts, plan.more));
        }
        let place = CommandBody::Place {
            planned: Planned { at: plan.planned_at, by: 0 },
            items: items.clone(),
        };
        let change = self.commits.apply(place)?;
        let Change::Placed { items: answers } = change else {
            return Err(EngineError::OddAnswer(Box::new(change)));
        };
        let cpu = clock::process_cpu();
        let (outcome, fleet) = (PlanOutcome::Applied(&answers), self.commits.snapshot());
        self.planner.settle(plan.number, &outcome, &fleet, index);
        self.planning += clock::process_cpu().saturating_sub(cpu);
        for (item, answer) in items.into_iter().zip(answers) {
            answer?;
            match item.decision {
                Decision::Host { host, epoch } | Decision::Bound { host, epoch, .. } => {
                    hosts.entry(host).or_default().push((item.container, epoch));
                }
                Decision::Datastore(_) | Decision::Displace { .. } | Decision::Nowhere(_) => {}
            }
        }
        Ok((hosts, plan.more))
    }

    /// Force-removes `count` random running VMs, and reports their disks as discarded.
    fn depart(&mut self, count: u32, rng: &mut StdRng) -> Result<(), EngineError> {
        for _ in 0..count {
            if self.running.is_empty() {
                return Ok(());
            }
            let id = self.running.swap_remove(rng.random_range(0..self.running.len()));
            self.commits.apply(CommandBody::RemoveContainer { id, force: true })?;
            let vm = self.commits.fleet().container(id);
            let host = vm.and_then(|vm| match &vm.state {
                VmState::Removing { host, .. } => *host,
                VmState::Pending { .. }
                | VmState::Created
                | VmState::Waiting { .. }
                | VmState::Starting { .. }
                | VmState::Running { .. }
                | VmState::Exited { .. } => None,
            });
            if let Some(host) = host {
                let facts = vec![Fact::Discarded { container: id }];
                self.commits.apply(CommandBody::Observe { host, facts })?;
            }
        }
        Ok(())
    }

    /// Returns the names of VMs that the planner left waiting although a scan of all hosts finds a
    /// fit.
    fn wrongly_refused(&self) -> Vec<String> {
        let fleet = self.commits.fleet();
        let waiting = fleet.unplaced().take(WAITING_CHECKED).filter(|vm| has_place(fleet, vm));
        waiting.map(|vm| vm.name.clone()).collect()
    }
}
