//! `berth bench drs`: one balancing plan for a skewed cluster.
//!
//! Container VMs are concentrated on the first hosts, and each uses a random share of its
//! allocation. They form anti-affinity groups of ten, which are satisfied initially and must stay
//! satisfied.
//!
//! Guarantees: independent code replays the plan move by move. It verifies that each move is legal
//! and that the resulting imbalance matches the plan's prediction.
//!
//! Does not: migrate VMs.

use crate::checks::none_of;
use crate::clock;
use crate::report::BenchReport;
use crate::synthetic::{self, SyntheticCell, VM_OVERHEAD};
use berth_model::{Bytes, MilliCpus, Permille, Resources};
use berth_scheduler_solvers::balancing::{self, HostRow, Plan, Settings, VmRow};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

const BENCH: &str = "drs";
const CASE: &str = "skewed";
const FILL: Permille = Permille(600);
const GROUP_SIZE: u32 = 10;
/// Minimum share of its allocation that a container VM uses, in thousandths.
const USE_MIN: u64 = 200;
/// Tolerance between the recomputed cluster imbalance and the plan's prediction, in millionths. It
/// allows for the rounding of square roots in the standard deviations.
const TOLERANCE: f64 = 2.0;

#[derive(Clone, Copy, Debug)]
pub struct Options {
    pub hosts: u32,
    pub vms: u32,
    pub seed: u64,
}

pub fn run(options: Options) -> BenchReport {
    let Options { hosts, vms, .. } = options;
    let fixture = DrsFixture::new(options);
    let cpu_before = clock::process_cpu();
    let settings = Settings::default();
    let plan = fixture.plan(&settings);
    let cpu = clock::process_cpu().saturating_sub(cpu_before);

    let about = format!(
        "{hosts} hosts, {vms} container VMs concentrated on the first hosts, anti-affinity groups \
         of {GROUP_SIZE}; the production balancer in memory, no real migrations"
    );
    let mut report = BenchReport::new(BENCH, about);
    report.figure(CASE, "cpu_seconds", cpu.as_secs_f64(), "s");
    report.figure(CASE, "moves", plan.moves.len() as f64, "count");
    report.figure(CASE, "imbalance_before", plan.before.sum() as f64, "millionths");
    report.figure(CASE, "imbalance_after", plan.after.sum() as f64, "millionths");
    report.figure(CASE, "cpu_imbalance_after", plan.after.cpu as f64, "millionths");
    report.figure(CASE, "memory_imbalance_after", plan.after.memory as f64, "millionths");
    let per_move = cpu.as_secs_f64() / plan.moves.len().max(1) as f64;
    report.figure(CASE, "cpu_seconds_per_move", per_move, "s");
    let copied: Bytes =
        plan.moves.iter().map(|planned_move| fixture.vms[planned_move.vm].memory).sum();
    report.figure(CASE, "memory_copied", copied.0 as f64, "bytes");

    let mut after = fixture.clone();
    let violations = after.replay(&plan);
    let detail = format!("{} moves replayed in order", plan.moves.len());
    report.check(CASE, "moves_are_legal", none_of(&violations, detail));
    let recounted = [fixture.imbalance(), after.imbalance()];
    let predicted = [plan.before.sum() as f64, plan.after.sum() as f64];
    let near = recounted.iter().zip(predicted).all(|(a, b)| (a - b).abs() <= TOLERANCE);
    let detail = format!("{:.0} before and {:.0} after, recomputed", recounted[0], recounted[1]);
    report.check(CASE, "imbalance_is_true", if near { Ok(detail) } else { Err(detail) });
    let better = recounted[1] <= recounted[0];
    let detail = "not worse than before".to_owned();
    report.check(CASE, "balance_improves", if better { Ok(detail) } else { Err(detail) });
    let second_plan_moves = after.plan(&settings).moves.len();
    let detail = format!("a second plan has {second_plan_moves} moves");
    report.check(
        CASE,
        "balancing_ends",
        if second_plan_moves == 0 { Ok(detail) } else { Err(detail) },
    );
    report
}

/// The hosts and container VMs of the benchmark.
#[derive(Clone, Debug)]
struct DrsFixture {
    hosts: Vec<HostRow>,
    vms: Vec<VmRow>,
}

impl DrsFixture {
    fn new(options: Options) -> DrsFixture {
        let Options { hosts, vms, seed } = options;
        let mut rng = StdRng::seed_from_u64(seed);
        let size = SyntheticCell::new(hosts, vms, FILL, seed).capacity();
        let row = HostRow {
            size,
            limit: size,
            held_load: Resources::default(),
            held_charge: Resources::default(),
            may_give: true,
            may_receive: true,
        };
        let host_count = usize::try_from(hosts).unwrap_or(usize::MAX);
        let mut fixture = DrsFixture { hosts: vec![row; host_count], vms: Vec::new() };
        let mut charged = vec![Resources::default(); host_count];
        for number in 0..vms {
            let charge = synthetic::demand(number).charge(VM_OVERHEAD);
            let used = rng.random_range(USE_MIN..=1000);
            let load = Resources {
                cpu: MilliCpus(charge.cpu.0 * used / 1000),
                memory: Bytes(charge.memory.0 * used / 1000),
            };
            // Squaring a uniform sample skews the choice towards the first hosts.
            let sample: f64 = rng.random();
            let first = ((sample * sample * f64::from(hosts)) as usize).min(host_count - 1);
            let vm = fixture.vms.len();
            let free = |host: &usize| {
                let after = charged[*host] + charge;
                after.cpu <= size.cpu && after.memory <= size.memory
            };
            let mut candidates = (0..host_count).map(|step| (first + step) % host_count);
            let Some(host) =
                candidates.find(|host| free(host) && fixture.satisfies_anti_affinity(vm, *host))
            else {
                continue;
            };
            charged[host] = charged[host] + charge;
            let memory = synthetic::demand(number).memory_class();
            fixture.vms.push(VmRow { host, load, charge, memory, movable: true });
        }
        fixture
    }

    fn plan(&self, settings: &Settings) -> Plan {
        balancing::plan(&self.hosts, &self.vms, settings, |vm, host, at| {
            group_members(vm).all(|mate| mate == vm || at.get(mate) != Some(&host))
        })
    }

    /// Returns whether `host` has no other member of the anti-affinity group of `vm`.
    fn satisfies_anti_affinity(&self, vm: usize, host: usize) -> bool {
        group_members(vm)
            .all(|mate| mate == vm || self.vms.get(mate).is_none_or(|row| row.host != host))
    }

    /// Replays the balancing plan's migrations, and returns a description of each violation found.
    fn replay(&mut self, plan: &Plan) -> Vec<String> {
        let mut violations = Vec::new();
        for (position, planned_move) in plan.moves.iter().enumerate() {
            let Some(row) = self.vms.get(planned_move.vm).copied() else {
                violations.push(format!("move {position}: no such container VM"));
                continue;
            };
            if row.host != planned_move.from
                || planned_move.from == planned_move.to
                || planned_move.to >= self.hosts.len()
            {
                violations.push(format!(
                    "move {position}: the VM is not on the source host, or the target is invalid"
                ));
                continue;
            }
            if !self.satisfies_anti_affinity(planned_move.vm, planned_move.to) {
                violations.push(format!(
                    "move {position}: the target has a member of the same anti-affinity group"
                ));
            }
            self.vms[planned_move.vm].host = planned_move.to;
            let on_target = self.vms.iter().filter(|vm| vm.host == planned_move.to);
            let charged = on_target.fold(Resources::default(), |sum, vm| sum + vm.charge);
            let limit = self.hosts[planned_move.to].limit;
            if charged.cpu > limit.cpu || charged.memory > limit.memory {
                violations.push(format!("move {position}: host {} is full", planned_move.to));
            }
        }
        violations
    }

    /// Returns the sum of the standard deviations of the hosts' CPU and memory utilization, in
    /// millionths.
    fn imbalance(&self) -> f64 {
        let mut loads = vec![Resources::default(); self.hosts.len()];
        for vm in &self.vms {
            loads[vm.host] = loads[vm.host] + vm.load;
        }
        let shares = |share: fn(&Resources, &Resources) -> f64| {
            let shares: Vec<f64> =
                loads.iter().zip(&self.hosts).map(|(load, row)| share(load, &row.size)).collect();
            let mean = shares.iter().sum::<f64>() / shares.len().max(1) as f64;
            let squares: f64 = shares.iter().map(|share| (share - mean).powi(2)).sum();
            (squares / shares.len().max(1) as f64).sqrt() * 1e6
        };
        shares(|load, size| load.cpu.0 as f64 / size.cpu.0.max(1) as f64)
            + shares(|load, size| load.memory.0 as f64 / size.memory.0.max(1) as f64)
    }
}

/// Returns the members of the anti-affinity group of `vm`, including `vm`.
fn group_members(vm: usize) -> impl Iterator<Item = usize> {
    let first = vm - vm % GROUP_SIZE as usize;
    first..first + GROUP_SIZE as usize
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn skewed_cluster_is_balanced_by_legal_moves() {
        let report = run(Options { hosts: 20, vms: 300, seed: 1 });
        assert_eq!(report.failed(), 0, "{}", report.text());
        let value = |figure| report.value(CASE, figure).unwrap();
        assert!(value("moves") > 0.0);
        assert!(value("imbalance_after") < value("imbalance_before") / 2.0, "{}", report.text());
    }
}
