//! `berth bench balance`: automatic balancing across clusters and between datastores, in simulated
//! time, beside lower bounds for the moves and the bytes.
//!
//! The cell is 60 % full. A cluster with datastores of its own is added, then a datastore is found
//! 95 % full, and then the load stays steady for a day. The production planner and apply decide every
//! step, and the leader is replaced during the first two.
//!
//! Does not: run VMs or hosts. A migration takes one tick, and all disks of a datastore are equally full.

use crate::engine::{Commits, EngineError};
use crate::maintenance::{Options, start_vms};
use crate::report::BenchReport;
use crate::synthetic::{SyntheticCell, cluster_name};
use berth_model::availability::BalancingMode;
use berth_model::cell_balancing::CellBalancing;
use berth_model::migration::MigrationCost;
use berth_model::{
    Bytes, ClusterId, CommandBody, DatastoreId, Fact, HostFacts, HostId, Permille, Record,
    Resources, Setting, Strategy, Timestamp,
};
use berth_scheduler_core::fleet::Fleet;
use berth_scheduler_core::mobility::{Mover, Usage, plan_cell};
use std::collections::BTreeMap;

const CLUSTERS: u32 = 10;
const TICK_MS: u64 = 10_000;
const HOUR_TICKS: u64 = 360;
/// The goals: the final gap in load, and the moves and bytes as multiples of their lower bounds.
const GAP_MAX: f64 = 0.1;
const MOVES_FACTOR_MAX: f64 = 1.2;
const BYTES_FACTOR_MAX: f64 = 1.5;

pub fn run(options: Options) -> BenchReport {
    let Options { hosts, vms, .. } = options;
    let about = format!(
        "{hosts} hosts in {CLUSTERS} clusters, of which one is new, {vms} container VMs; simulated time"
    );
    let mut report = BenchReport::new("balance", about);
    let outcome = Simulation::start(options).and_then(|mut simulation| {
        simulation.fill_new_cluster(&mut report)?;
        simulation.relieve_datastore(&mut report)?;
        simulation.stay_steady(&mut report)
    });
    if let Err(error) = outcome {
        report.check("all", "commands_accepted", Err(format!("{error}: {error:?}")));
    }
    report
}

struct Simulation {
    commits: Commits,
    mover: Mover,
    usage: Usage,
    now: Timestamp,
    /// The bytes of memory and disk contents that moves between datastores have copied.
    copied: Bytes,
    /// The datastores whose used space the hosts report.
    thick: Vec<DatastoreId>,
}

impl Simulation {
    fn start(Options { hosts, vms, seed }: Options) -> Result<Simulation, EngineError> {
        let synthetic =
            SyntheticCell::new(hosts, vms, Permille(540), seed).with_clusters(CLUSTERS).equipped();
        let cell = synthetic.cell(Strategy::Spread);
        let is_new = |facts: &HostFacts| facts.cluster == cluster_name(CLUSTERS - 1);
        let mut commits = Commits::founded(cell)?;
        let added: Vec<HostId> =
            commits.fleet().hosts().filter(|it| is_new(&it.facts)).map(|it| it.id).collect();
        let set = |maintenance| CommandBody::ChangeHosts {
            hosts: added.iter().copied().collect(),
            maintenance: Some(maintenance),
            labels: BTreeMap::new(),
        };
        commits.apply_at(commits.fleet().time(), set(true))?;
        start_vms(&mut commits, &synthetic, vms)?;
        commits.apply_at(commits.fleet().time(), set(false))?;
        let (clusters, storage) = (BalancingMode::Automatic, BalancingMode::Automatic);
        for id in commits.snapshot().clusters().map(|it| it.id) {
            let set = Setting::CellBalancing(CellBalancing {
                clusters,
                storage,
                ..CellBalancing::DEFAULT
            })
            .into();
            commits.apply_at(
                commits.fleet().time(),
                CommandBody::ChangeSettings {
                    record: Record::Cluster(id),
                    set,
                    remove: Vec::new(),
                },
            )?;
        }
        let now = Timestamp(commits.fleet().time().0 + 60_000);
        let (mover, usage, thick) = Default::default();
        Ok(Simulation { commits, mover, usage, now, copied: Bytes::ZERO, thick })
    }

    fn fill_new_cluster(&mut self, report: &mut BenchReport) -> Result<(), EngineError> {
        const CASE: &str = "new cluster";
        let before = self.commits.snapshot();
        self.time_plan(report, CASE);
        self.run_for(12)?;
        self.mover = Mover::default();
        self.run_for(HOUR_TICKS)?;
        let fleet = self.commits.fleet();
        let loads: Vec<f64> = fleet.clusters().map(|it| load(fleet, it.id)).collect();
        let gap = loads.iter().fold(0.0_f64, |a, b| a.max(*b))
            - loads.iter().fold(1.0_f64, |a, b| a.min(*b));
        let (moves, fewest) = (fleet.ended_migration_count() as f64, fewest_moves(&before) as f64);
        report.figure(CASE, "moves", moves, "count");
        report.figure(CASE, "fewest_moves", fewest, "count");
        check(report, (CASE, "gap"), gap, GAP_MAX);
        check(report, (CASE, "moves_factor"), moves / fewest, MOVES_FACTOR_MAX);
        Ok(())
    }

    /// Gives the two datastores of the first cluster one class, and fills the one with more disks.
    fn relieve_datastore(&mut self, report: &mut BenchReport) -> Result<(), EngineError> {
        const CASE: &str = "full datastore";
        let fleet = self.commits.snapshot();
        let cluster = fleet.cluster_named(&cluster_name(0)).expect("the cell has it").id;
        let own = fleet.datastores().filter(|it| fleet.clusters_at(it.id).any(|id| id == cluster));
        let mut own: Vec<_> = own.collect();
        own.sort_by_key(|it| it.charged);
        let [other, full] = own[..] else { unreachable!("a synthetic cluster has two datastores") };
        // With this capacity, thick disks fill one datastore to 95 %. The other is four times as large.
        let capacity = Bytes(full.charged.0 / 95 * 100);
        self.thick = vec![full.id, other.id];
        let capacities = BTreeMap::from([(full.id, capacity), (other.id, Bytes(capacity.0 * 4))]);
        self.report_space(|id| capacities[&id])?;
        self.time_plan(report, CASE);
        self.copied = Bytes::ZERO;
        self.run_for(12)?;
        self.mover = Mover::default();
        self.run_for(HOUR_TICKS)?;
        let threshold = f64::from(CellBalancing::DEFAULT.space_threshold) / 100.0;
        let after = self.commits.fleet().datastore(full.id).expect("it stays").charged;
        let fewest = full.charged.0 as f64 - threshold * capacity.0 as f64;
        check(report, (CASE, "used"), after.0 as f64 / capacity.0 as f64, threshold);
        check(report, (CASE, "bytes_factor"), self.copied.0 as f64 / fewest, BYTES_FACTOR_MAX);
        Ok(())
    }

    fn stay_steady(&mut self, report: &mut BenchReport) -> Result<(), EngineError> {
        let before = self.commits.fleet().ended_migration_count();
        self.run_for(24 * HOUR_TICKS)?;
        let moves = self.commits.fleet().ended_migration_count() - before;
        check(report, ("steady day", "moves"), moves as f64, 0.0);
        Ok(())
    }

    fn time_plan(&self, report: &mut BenchReport, case: &str) {
        let started = crate::clock::now();
        let plan = plan_cell(self.commits.fleet(), &self.usage, self.now, &|| false);
        report.figure(case, "plan_seconds", started.elapsed().as_secs_f64(), "s");
        report.figure(case, "planned_moves", plan.len() as f64, "count");
    }

    fn run_for(&mut self, ticks: u64) -> Result<(), EngineError> {
        for _ in 0..ticks {
            self.now.0 += TICK_MS;
            let (fleet, now) = (self.commits.snapshot(), self.now);
            for open in fleet.migrations() {
                let (container, number, host) = (open.container, open.number, open.from);
                if let Some(vm) = fleet.container(container).filter(|_| open.copies.delta.is_some())
                {
                    let memory =
                        vm.state.charged().map_or(Bytes::ZERO, |(_, charge)| charge.memory);
                    self.copied = self.copied + memory + vm.spec.demand.disk;
                }
                let moved = Fact::VmMoved { container, number, cost: MigrationCost::default() };
                self.commits.apply_at(now, CommandBody::Observe { host, facts: vec![moved] })?;
                self.commits.apply_at(
                    now,
                    CommandBody::Observe { host, facts: vec![Fact::Discarded { container }] },
                )?;
            }
            if fleet.migrations().len() > 0 {
                self.report_space(|id| fleet.datastore(id).map_or(Bytes::ZERO, |it| it.capacity))?;
            }
            self.usage.note_datastores(self.commits.fleet(), now);
            for proposal in self.mover.plan(self.commits.fleet(), &self.usage, now) {
                self.commits.apply_at(now, proposal.command())?;
            }
            for command in self.mover.plan_storage(self.commits.fleet(), &self.usage, now) {
                self.commits.apply_at(now, command)?;
            }
        }
        Ok(())
    }

    /// Lets the hosts report the datastores in `thick`, whose disks use all their provisioned space.
    fn report_space(
        &mut self,
        capacity_of: impl Fn(DatastoreId) -> Bytes,
    ) -> Result<(), EngineError> {
        let fleet = self.commits.snapshot();
        for host in self.thick.first().into_iter().flat_map(|id| fleet.hosts_at(*id)) {
            let mut facts = Box::new((*host.facts).clone());
            for (id, own) in &mut facts.datastores {
                let charged = fleet.datastore(*id).map_or(Bytes::ZERO, |it| it.charged);
                own.class.clear();
                (own.capacity, own.free) =
                    (capacity_of(*id), capacity_of(*id).saturating_sub(charged));
            }
            self.commits.apply_at(self.now, CommandBody::HostSeen { host: host.id, facts })?;
        }
        Ok(())
    }
}

fn check(report: &mut BenchReport, (case, name): (&str, &'static str), value: f64, most: f64) {
    report.figure(case, name, value, "");
    let detail = format!("{value:.3}; the goal is at most {most}");
    report.check(case, name, if value <= most { Ok(detail) } else { Err(detail) });
}

fn shares(part: Resources, all: Resources) -> [f64; 2] {
    [part.cpu.0 as f64 / all.cpu.0 as f64, part.memory.0 as f64 / all.memory.0 as f64]
}

/// Returns a cluster's allocated share of CPU or memory, whichever is higher.
fn load(fleet: &Fleet, cluster: ClusterId) -> f64 {
    let load = fleet.load_of_cluster(cluster);
    shares(load.charged, load.limit).into_iter().fold(0.0, f64::max)
}

/// A lower bound for the moves that bring clusters of equal size within [`GAP_MAX`]. For each final
/// highest load, every cluster must shed its excess of both resources, and the empty cluster must get
/// within the gap in one. Each takes the fewest moves with the VMs that have most of the resource.
fn fewest_moves(fleet: &Fleet) -> usize {
    let largest_first = |mut sizes: Vec<f64>| {
        sizes.sort_by(|a, b| b.total_cmp(a));
        sizes
    };
    let sizes = |cluster, resource: usize| {
        let limit = fleet.load_of_cluster(cluster).limit;
        let vms = fleet.hosts_of(cluster).flat_map(|host| fleet.placed_on(host.id));
        largest_first(
            vms.filter_map(|vm| Some(shares(vm.state.charged()?.1, limit)[resource])).collect(),
        )
    };
    let own: Vec<[Vec<f64>; 2]> =
        fleet.clusters().map(|it| [0, 1].map(|at| sizes(it.id, at))).collect();
    let all = [0, 1].map(|at| largest_first(own.iter().flat_map(|it| it[at].clone()).collect()));
    let count = |sizes: &[f64], mut amount: f64| {
        let is_needed = |size: &&f64| {
            amount -= **size;
            amount + **size > 1e-9
        };
        sizes.iter().take_while(is_needed).count()
    };
    let moves = |step: u32| {
        // Each step stands for a range of loads, and takes the end of it that needs fewer moves.
        let (low, high) = (f64::from(step) / 1000.0, f64::from(step + 1) / 1000.0);
        let shed = |sizes: &Vec<f64>| count(sizes, sizes.iter().sum::<f64>() - high);
        let shed: usize = own.iter().map(|[cpu, memory]| shed(cpu).max(shed(memory))).sum();
        shed.max(count(&all[0], low - GAP_MAX).min(count(&all[1], low - GAP_MAX)))
    };
    (0..1000).map(moves).min().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clusters_and_datastores_are_balanced_near_their_lower_bounds() {
        let report = run(Options { hosts: 100, vms: 1000, seed: 1 });
        assert_eq!(report.failed(), 0, "{}", report.text());
    }
}
