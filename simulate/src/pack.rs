//! `berth bench pack`: measures how many hosts a real workload needs, with online placement and
//! after live migrations.
//!
//! The VMs that are alive after the first requests of a trace are placed in trace order on a
//! cluster with the pack strategy, using the production fleet, placement index and strategy. The
//! production packing planner then empties hosts within a budget of moves. The baselines are first
//! fit and best fit in the same order, and the lower bound from the linear programme over packing
//! patterns.
//!
//! Guarantees: independent code in this module replays the moves one by one and checks that each is
//! legal. Does not: migrate.

use crate::cell::{self, Cell};
use crate::checks::{none_of, over_capacity};
use crate::clock;
use crate::engine::{Engine, EngineError};
use crate::mix::{Mix, host_facts};
use crate::plan::hosts_used;
use crate::report::BenchReport;
use crate::trace::{Source, Trace, TraceError};
use berth_model::{Bytes, Demand, HostId, Permille, Resources, Strategy};
use berth_scheduler_solvers::packing::{
    Budget, Guide, HostRow, Plan, Settings, VmRow, lower_bound, plan_moves,
};
use std::cmp::Reverse;
use std::collections::BTreeMap;

const BENCH: &str = "pack";
/// Number of hosts in the cell, in thousandths of the number that best-fit packing needs. The
/// surplus keeps every strategy from running out of hosts.
const HOST_SURPLUS: Permille = Permille(1250);
/// Additional, smaller limits on the number of migrations for which results are reported, in
/// percent of the container VM count.
const BUDGETS: [u32; 3] = [1, 2, 5];

#[derive(Clone, Debug)]
pub struct Options {
    pub trace: Option<Source>,
    /// Number of trace requests to replay. The VMs alive at that point are packed.
    pub first: u32,
    pub host: Resources,
    pub batch: u32,
    /// Maximum number of live migrations that packing may use, in thousandths of the container VM
    /// count.
    pub moves: Permille,
    pub seed: u64,
}

#[derive(Debug, thiserror::Error)]
pub enum PackError {
    #[error(transparent)]
    Trace(#[from] TraceError),
    #[error(transparent)]
    Engine(#[from] EngineError),
    #[error(
        "a container VM with {0} and {1} does not fit on any host; specify larger hosts with --host"
    )]
    TooLarge(berth_model::MilliCpus, Bytes),
}

pub fn run(options: &Options) -> Result<BenchReport, PackError> {
    let (case, demands) = demands(options)?;
    let size = options.host;
    let charges: Vec<Resources> = demands.iter().map(|demand| demand.charge(Bytes::ZERO)).collect();
    if let Some(large) = charges.iter().find(|charge| !fits(**charge, size)) {
        return Err(PackError::TooLarge(large.cpu, large.memory));
    }
    let about = format!(
        "{} container VMs of the {case} mix on hosts with {} and {}, no overcommit; the \
         production pack strategy on the fleet and the placement index, {} decisions per command; \
         in memory",
        charges.len(),
        size.cpu,
        size.memory,
        options.batch
    );
    let mut report = BenchReport::new(BENCH, about);
    let bound = lower_bound(size, &charges);
    let best_fit = greedy(size, &charges, |after| {
        after.cpu.0 * size.memory.0 / 1000 + after.memory.0 / 1000 * size.cpu.0
    });
    let first_fit = greedy(size, &charges, |_| 0);
    let mut descending = charges.clone();
    descending.sort_by_key(|charge| Reverse((charge.cpu, charge.memory)));
    let decreasing = greedy(size, &descending, |_| 0);

    let host_count = (best_fit * u64::from(HOST_SURPLUS.0)).div_ceil(1000) + 1;
    let mut online = Online::place(&demands, size, host_count, options)?;
    let used = hosts_used(online.engine.fleet());
    for percent in BUDGETS.into_iter().filter(|percent| percent * 10 < options.moves.0) {
        let (plan, case) = (online.plan(Permille(percent * 10)), format!("budget-{percent}%"));
        report.figure(&case, "budget_moves", plan.moves.len() as f64, "count");
        report.figure(&case, "hosts_saved", plan.emptied.len() as f64, "hosts");
    }
    let started = clock::process_cpu();
    let moved = online.plan(options.moves);
    let cpu = clock::process_cpu().saturating_sub(started);
    let illegal_moves = online.replay(&moved);
    let after = online.used();

    let each = online.engine.spent.cpu().as_secs_f64() * 1e6 / charges.len().max(1) as f64;
    report.figure(case, "hosts_used", used, "hosts");
    report.figure(case, "hosts_after_moves", after as f64, "hosts");
    report.figure(case, "moves", moved.moves.len() as f64, "count");
    report.figure(case, "hosts_saved", used - after as f64, "hosts");
    report.figure(case, "lower_bound", bound as f64, "hosts");
    report.figure(case, "first_fit", first_fit as f64, "hosts");
    report.figure(case, "best_fit", best_fit as f64, "hosts");
    report.figure(case, "first_fit_decreasing", decreasing as f64, "hosts");
    let over = |hosts: f64| (hosts / bound.max(1) as f64 - 1.0) * 100.0;
    report.figure(case, "over_bound", over(used), "percent");
    report.figure(case, "over_bound_after_moves", over(after as f64), "percent");
    report.figure(case, "vms", charges.len() as f64, "count");
    report.figure(case, "cpu_us_per_decision", each, "us");
    report.figure(case, "moves_cpu_seconds", cpu.as_secs_f64(), "s");
    let all = online.engine.spent.decisions == charges.len() as u64;
    let detail =
        format!("{} of {} on {host_count} hosts", online.engine.spent.decisions, charges.len());
    report.check(case, "all_placed", if all { Ok(detail) } else { Err(detail) });
    let over = over_capacity(online.engine.fleet());
    report.check(case, "nothing_over_capacity", none_of(&over, "all hosts recounted"));
    let detail = format!("{} moves replayed in order", moved.moves.len());
    report.check(case, "moves_are_legal", none_of(&illegal_moves, detail));
    let invariants = online.engine.fleet().check_invariants();
    report.check(
        case,
        "invariants",
        invariants.map(|()| "checked after the last placement".to_owned()),
    );
    let sound = bound as f64 <= used && bound <= after as u64;
    let detail = format!("the lower bound is {bound}");
    report.check(case, "bound_is_not_beaten", if sound { Ok(detail) } else { Err(detail) });
    Ok(report)
}

/// Returns the name of the workload and its demands in arrival order.
fn demands(options: &Options) -> Result<(&'static str, Vec<Demand>), TraceError> {
    let count = usize::try_from(options.first).unwrap_or(usize::MAX);
    Ok(match options.trace.as_ref().map(Source::read).transpose()? {
        None => ("made-up", Mix::synthetic().demands(count)),
        Some(Trace::Azure(azure)) => {
            let alive = azure.alive_after(count);
            ("azure", alive.iter().map(crate::trace::azure::Request::demand).collect())
        }
        // The Huawei and Alibaba traces do not record when VMs are removed, so all of the first
        // `count` VMs are treated as alive.
        Some(trace @ (Trace::Huawei(_) | Trace::Alibaba(_))) => {
            let plain =
                |demand: Demand| Demand { numa: None, resources: BTreeMap::new(), ..demand };
            (trace.name(), trace.demands().into_iter().take(count).map(plain).collect())
        }
    })
}

fn fits(charge: Resources, free: Resources) -> bool {
    charge.cpu <= free.cpu && charge.memory <= free.memory
}

/// Returns the number of hosts that greedy packing needs. Each VM goes to the used host whose
/// remaining capacity would have the lowest `score`, with ties going to the earliest host. A new
/// host is added only if the VM fits on no used host.
fn greedy(size: Resources, charges: &[Resources], score: impl Fn(Resources) -> u64) -> u64 {
    let mut open: Vec<Resources> = Vec::new();
    for charge in charges {
        let candidates = open.iter().enumerate().filter(|(_, free)| fits(*charge, **free));
        let best = candidates.min_by_key(|(at, free)| (score(**free - *charge), *at));
        match best.map(|(at, _)| at) {
            Some(at) => open[at] = open[at] - *charge,
            None => open.push(size - *charge),
        }
    }
    open.len() as u64
}

struct Online {
    engine: Engine,
    hosts: Vec<HostRow>,
    vms: Vec<VmRow>,
}

impl Online {
    fn place(
        demands: &[Demand],
        size: Resources,
        hosts: u64,
        options: &Options,
    ) -> Result<Online, EngineError> {
        let facts =
            (0..usize::try_from(hosts).unwrap_or(usize::MAX)).map(|at| host_facts(at, size));
        let cell = Cell::of(facts, cell::policy(Strategy::Pack));
        let mut engine = Engine::new(cell, options.seed)?;
        let positions: BTreeMap<HostId, usize> =
            engine.fleet().hosts().enumerate().map(|(at, host)| (host.id, at)).collect();
        let row =
            HostRow { limit: size, held: Resources::default(), may_give: true, may_receive: true };
        let mut online = Vec::with_capacity(demands.len());
        let mix = Mix::of(demands.iter().cloned());
        let (mut next, total) = (0, demands.len() as u64);
        while next < total {
            let count = u64::from(options.batch.max(1)).min(total - next);
            let specs = mix.batch(next, count);
            next += count;
            for (spec, held) in specs.iter().zip(engine.place(&specs)?) {
                let host = held.and_then(|held| positions.get(&held.place.host).copied());
                let (charge, memory) =
                    (spec.demand.charge(Bytes::ZERO), spec.demand.memory_class());
                let vm = |host| VmRow { host, charge, memory, movable: true };
                online.extend(host.map(vm));
            }
        }
        Ok(Online { engine, hosts: vec![row; positions.len()], vms: online })
    }

    fn plan(&self, moves: Permille) -> Plan {
        let mut mix: BTreeMap<(u64, u64), (Resources, u64)> = BTreeMap::new();
        for vm in &self.vms {
            let key = (vm.charge.cpu.0, vm.charge.memory.0);
            mix.entry(key).or_insert((vm.charge, 0)).1 += 1;
        }
        let size = self.hosts.first().map(|row| row.limit).unwrap_or_default();
        let count = u32::try_from(self.hosts.len()).unwrap_or(u32::MAX);
        let guide = Guide::learn(&[(size, count)], &mix.into_values().collect::<Vec<_>>());
        let moves = self.vms.len() as u64 * u64::from(moves.0) / 1000;
        let moves = u32::try_from(moves).unwrap_or(u32::MAX);
        let budget = Budget { moves, memory: Bytes(u64::MAX) };
        plan_moves(&self.hosts, &self.vms, budget, &guide, &Settings::default(), |_, _, _| true)
    }

    /// Replays the plan's moves, and returns a description of each illegal move.
    fn replay(&mut self, plan: &Plan) -> Vec<String> {
        let mut free: Vec<Option<Resources>> =
            self.hosts.iter().map(|row| Some(row.limit)).collect();
        for vm in &self.vms {
            free[vm.host] = free[vm.host].and_then(|free| subtract(free, vm.charge));
        }
        let mut illegal_moves = Vec::new();
        for (turn, planned_move) in plan.moves.iter().enumerate() {
            let Some(vm) =
                self.vms.get_mut(planned_move.vm).filter(|vm| vm.host == planned_move.from)
            else {
                illegal_moves.push(format!("move {turn}: the VM is not on the source host"));
                continue;
            };
            vm.host = planned_move.to;
            let room = free.get(planned_move.to).copied().flatten();
            let after = room.and_then(|room| subtract(room, vm.charge));
            if after.is_none() {
                illegal_moves.push(format!("move {turn}: host {} is full", planned_move.to));
            }
            if let Some(target) = free.get_mut(planned_move.to) {
                *target = after;
            }
            free[planned_move.from] = free[planned_move.from].map(|free| free + vm.charge);
        }
        illegal_moves
    }

    fn used(&self) -> usize {
        let hosts: std::collections::BTreeSet<usize> = self.vms.iter().map(|vm| vm.host).collect();
        hosts.len()
    }
}

fn subtract(free: Resources, charge: Resources) -> Option<Resources> {
    fits(charge, free).then(|| free - charge)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mix::host_size;
    use crate::trace::generated;

    fn options(trace: Option<Source>, host: Resources) -> Options {
        Options { trace, first: 200, host, batch: 10, moves: Permille(200), seed: 1 }
    }

    #[test]
    fn trace_packing_is_between_lower_bound_and_first_fit() {
        let azure = generated::azure(1);
        let trace = Some(azure.source.clone());
        let report = run(&options(trace, host_size(16, 112))).unwrap();
        assert_eq!(report.failed(), 0, "{}", report.text());
        let value = |figure| report.value("azure", figure).unwrap();
        assert!(value("hosts_after_moves") <= value("hosts_used"));
        assert!(value("hosts_used") <= value("first_fit") + 1.0, "{}", report.text());
    }

    #[test]
    fn vm_larger_than_every_host_is_rejected() {
        let outcome = run(&options(None, host_size(1, 1)));
        assert!(matches!(outcome, Err(PackError::TooLarge(..))));
    }

    #[test]
    fn greedy_packing_adds_host_only_when_no_used_host_fits() {
        let size = host_size(10, 10);
        let charges = [host_size(6, 6), host_size(5, 5), host_size(4, 4), host_size(5, 5)];
        assert_eq!(greedy(size, &charges, |_| 0), 2);
        assert_eq!(greedy(size, &[], |_| 0), 0);
    }
}
