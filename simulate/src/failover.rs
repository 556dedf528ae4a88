//! `berth bench failover`: measures the exact admission control that reserves capacity for host
//! failures.
//!
//! The cases are `n+1` and `n+2` (the loss of any one or any two hosts), `n+1-apart` (anti-affinity
//! groups of ten VMs) and `n+1-brim` (a cell so full that new VMs are refused). Container VMs are
//! removed from and added to a full cell, and each new VM is first checked with
//! [`Failover::would_hold`]. The measured time includes the check, the placement and the removal.
//! Case `rack` measures the recovery from a failure; see `lost_rack`.
//!
//! Guarantees: sampled decisions are compared with plans computed from scratch. After an admission,
//! the restart plan for every host loss must place all VMs. After a refusal, the plan for the
//! reported loss must fail. If there are too many host pairs for `n+2`, a random sample is checked.

use crate::checks::none_of;
use crate::percentiles::quantile;
use crate::report::BenchReport;
use crate::synthetic::{self, SyntheticCell, VM_OVERHEAD};
use crate::{clock, lost_rack};
use berth_model::{Permille, Resources};
use berth_scheduler_solvers::failover::{
    ANY_HOST, Cluster, CpuMemory, Failover, Handle, Host, Shortfall, Slot, Tolerance, Vm,
};
use rand::rngs::StdRng;
use rand::{Rng, RngCore, SeedableRng};
use std::time::Duration;

const BENCH: &str = "failover";
pub(crate) const FILL: Permille = Permille(850);
/// Fill level of the nearly full cell in the `n+1-brim` case. It leaves only 0.1 % of the capacity
/// free.
const BRIM: Permille = Permille(999);
/// Maximum number of admission checks per benchmark case. A cell with few container VMs gets fewer
/// checks.
const CHECKS_MAX: u32 = 2_000;
/// One in this many admission decisions is verified by computing from scratch where VMs would
/// restart after a host failure.
const VERIFY_EVERY: u32 = 50;
/// Maximum number of two-host failures that are planned from scratch to verify one admission
/// decision.
const PAIRS_MAX: usize = 20_000;
const GROUP: u32 = 10;
const HOST_SCOPE: u32 = 0;

#[derive(Clone, Copy, Debug)]
pub struct Options {
    pub hosts: u32,
    pub vms: u32,
    pub seed: u64,
}

pub fn run(options: Options) -> BenchReport {
    let Options { hosts, vms, .. } = options;
    let about = format!(
        "{hosts} hosts, {vms} container VMs, 85 % or completely full, with churn; the production \
         admission control in memory"
    );
    let mut report = BenchReport::new(BENCH, about);
    for (case, tolerance, fill, apart) in [
        ("n+1", Tolerance::One, FILL, false),
        ("n+1-brim", Tolerance::One, BRIM, false),
        ("n+1-apart", Tolerance::One, FILL, true),
        ("n+2", Tolerance::Two, FILL, false),
    ] {
        // Skip the anti-affinity case if there are too few hosts to spread a group over.
        if apart && hosts < 2 * GROUP {
            continue;
        }
        let started = clock::process_cpu();
        let mut bench = FailoverBench::fill(options, tolerance, fill, apart);
        let holds = bench.failover.holds().is_ok();
        let filling = clock::process_cpu().saturating_sub(started);
        bench.churn();
        bench.report(&mut report, case, filling, holds);
    }
    if let Err(error) = lost_rack::run(&mut report, options) {
        report.check("rack", "all_run_again", Err(format!("{error:?}")));
    }
    report
}

/// The state of one benchmark case.
struct FailoverBench {
    failover: Failover,
    tolerance: Tolerance,
    apart: bool,
    hosts: u32,
    limit: CpuMemory,
    free: Vec<CpuMemory>,
    /// The host and the resource demand of each VM, indexed by the VM's `Handle`.
    placed: Vec<(Slot, CpuMemory)>,
    /// Sequence number of the next container VM.
    next: u32,
    /// The host at which the next search for free capacity starts.
    slot: Slot,
    rng: StdRng,
    results: FailoverResults,
}

/// The results of one benchmark case.
#[derive(Debug, Default)]
struct FailoverResults {
    cpu: Duration,
    latencies_us: Vec<f64>,
    admitted: u64,
    refused: u64,
    reruns: u64,
    plans_rerun: u64,
    mismatches: Vec<String>,
}

impl FailoverBench {
    fn fill(options: Options, tolerance: Tolerance, fill: Permille, apart: bool) -> FailoverBench {
        let Options { hosts, vms, seed } = options;
        let capacity = SyntheticCell::new(hosts, vms, fill, seed).capacity();
        let limit = cpu_memory(capacity);
        let host = Host { limit, receives: true, counted: true, standby: false };
        let host_count = usize::try_from(hosts).unwrap_or(usize::MAX);
        let mut failover = Failover::new(&vec![host; host_count], tolerance);
        failover.set_scope(HOST_SCOPE, Some);
        let mut bench = FailoverBench {
            failover,
            tolerance,
            apart,
            hosts,
            limit,
            free: vec![limit; host_count],
            placed: Vec::new(),
            next: 0,
            slot: 0,
            rng: StdRng::seed_from_u64(seed),
            results: FailoverResults::default(),
        };
        for handle in 0..vms {
            let vm = bench.next_vm();
            let Some(slot) = bench.slot_for(vm.demand) else { break };
            bench.record_placement(handle, slot, vm.demand);
            bench.failover.place(handle, vm, slot);
        }
        bench
    }

    /// Creates the next VM. In the anti-affinity case, ten consecutive VMs form a group.
    fn next_vm(&mut self) -> Vm {
        let number = self.next;
        self.next += 1;
        let group = number / GROUP;
        if self.apart && number.is_multiple_of(GROUP) {
            self.failover.set_group(group, HOST_SCOPE, 1);
        }
        Vm {
            demand: cpu_memory(synthetic::demand(number).charge(VM_OVERHEAD)),
            priority: 0,
            hash: self.rng.next_u64(),
            class: ANY_HOST,
            groups: if self.apart { Box::new([group]) } else { Box::default() },
        }
    }

    /// Picks the next host with enough free capacity, round-robin, so that consecutive VMs land on
    /// different hosts.
    fn slot_for(&mut self, demand: CpuMemory) -> Option<Slot> {
        let hosts = self.hosts;
        let turn = (0..hosts).map(|step| (self.slot + step) % hosts);
        let slot = turn.into_iter().find(|slot| self.free[*slot as usize].covers(demand))?;
        self.slot = (slot + 1) % hosts;
        Some(slot)
    }

    fn record_placement(&mut self, handle: Handle, slot: Slot, demand: CpuMemory) {
        let free = &mut self.free[slot as usize];
        *free = free.less(demand);
        let handle = handle as usize;
        if handle == self.placed.len() {
            self.placed.push((slot, demand));
        } else {
            self.placed[handle] = (slot, demand);
        }
    }

    /// Repeatedly removes a random VM and tries to admit a new VM under the same handle.
    fn churn(&mut self) {
        for round in 0..CHECKS_MAX.min(self.next) {
            if self.placed.is_empty() {
                return;
            }
            let handle = self.rng.random_range(0..self.placed.len());
            let (old_slot, old) = self.placed[handle];
            let vm = self.next_vm();
            let started = clock::process_cpu();
            let handle = u32::try_from(handle).unwrap_or(u32::MAX);
            let removed = self.failover.remove(handle);
            self.free[old_slot as usize] = self.free[old_slot as usize].plus(old);
            let slot = self.slot_for(vm.demand);
            let answer = slot.map(|slot| self.failover.would_hold(handle, &vm, slot));
            let mut taken = clock::process_cpu().saturating_sub(started);
            if let (Some(slot), Some(answer)) = (slot, &answer)
                && round.is_multiple_of(VERIFY_EVERY)
            {
                // Verifying the decision calls `Failover::cluster`, which rolls back the trial
                // placement made by `would_hold`. The `place` call below then has to compute its
                // placement again.
                self.rerun(handle, &vm, slot, answer);
            }
            let started = clock::process_cpu();
            match (slot, answer) {
                (Some(slot), Some(Ok(()))) => {
                    self.record_placement(handle, slot, vm.demand);
                    self.failover.place(handle, vm, slot);
                    self.results.admitted += 1;
                }
                // The new VM was refused, so put the VM that this round removed back on its host.
                _ => {
                    self.record_placement(handle, old_slot, old);
                    if let Some((vm, slot)) = removed {
                        self.failover.place(handle, vm, slot);
                    }
                    self.results.refused += 1;
                }
            }
            taken += clock::process_cpu().saturating_sub(started);
            self.results.cpu += taken;
            self.results.latencies_us.push(taken.as_secs_f64() * 1e6);
        }
    }

    /// Verifies an admission decision: on a copy of the cluster, plans from scratch where VMs would
    /// restart after each host failure.
    fn rerun(&mut self, handle: Handle, vm: &Vm, slot: Slot, answer: &Result<(), Shortfall>) {
        self.results.reruns += 1;
        let mut plain = self.failover.cluster().clone();
        plain.place(handle, vm.clone(), slot);
        match answer {
            Ok(()) => {
                let losses = self.losses();
                self.results.plans_rerun += losses.len() as u64;
                let failing = losses.into_iter().find(|lost| !covered(&plain, lost));
                self.results.mismatches.extend(failing.map(|lost| {
                    format!(
                        "VM {handle} was admitted on host {slot}, but the loss of {lost:?} is not \
                         covered"
                    )
                }));
            }
            Err(Shortfall::Loss { lost, .. }) => {
                self.results.plans_rerun += 1;
                if covered(&plain, lost) {
                    let mismatch = format!(
                        "VM {handle} was refused on host {slot}, but the loss of {lost:?} is \
                         covered"
                    );
                    self.results.mismatches.push(mismatch);
                }
            }
            Err(other) => self
                .results
                .mismatches
                .push(format!("unexpected refusal from another policy: {other}")),
        }
    }

    /// Returns the sets of hosts whose failure is to be verified: every single host and, in the
    /// `n+2` case, all pairs or a random sample of pairs.
    fn losses(&mut self) -> Vec<Vec<Slot>> {
        let hosts = self.hosts;
        let mut losses: Vec<Vec<Slot>> = (0..hosts).map(|slot| vec![slot]).collect();
        if self.tolerance == Tolerance::One {
            return losses;
        }
        let pairs = u64::from(hosts) * u64::from(hosts.saturating_sub(1)) / 2;
        if pairs <= PAIRS_MAX as u64 {
            losses.extend((0..hosts).flat_map(|a| (a + 1..hosts).map(move |b| vec![a, b])));
        } else {
            losses.extend((0..PAIRS_MAX).filter_map(|_| {
                let (a, b) = (self.rng.random_range(0..hosts), self.rng.random_range(0..hosts));
                (a != b).then(|| vec![a, b])
            }));
        }
        losses
    }

    fn report(self, report: &mut BenchReport, case: &str, filling: Duration, holds: bool) {
        let FailoverResults {
            cpu,
            latencies_us: each,
            admitted: held,
            refused,
            reruns,
            plans_rerun,
            mismatches: wrong,
        } = self.results;
        let checks = held + refused;
        let mean = cpu.as_secs_f64() * 1e6 / checks.max(1) as f64;
        report.figure(case, "us_per_check", mean, "us");
        for (name, permille) in [("p50_us", 500), ("p99_us", 990)] {
            if let Some(value) = quantile(&each, permille) {
                report.figure(case, name, value, "us");
            }
        }
        report.figure(case, "checks", checks as f64, "count");
        report.figure(case, "refused", refused as f64, "count");
        report.figure(case, "covered_when_full", f64::from(u8::from(holds)), "bool");
        report.figure(case, "cpu_seconds_to_fill", filling.as_secs_f64(), "s");
        let effort = self.failover.effort();
        report.figure(case, "pairs_kept", effort.pairs_kept as f64, "count");
        let free: u64 = self.free.iter().map(|cpu_memory| cpu_memory.memory).sum();
        let all = self.limit.memory.saturating_mul(self.free.len() as u64).max(1);
        report.figure(case, "memory_charged", 100.0 - free as f64 * 100.0 / all as f64, "percent");
        let detail =
            format!("{reruns} decisions compared with {plans_rerun} plans computed from scratch");
        report.check(case, "answers_are_exact", none_of(&wrong, detail));
    }
}

fn covered(cluster: &Cluster, lost: &[Slot]) -> bool {
    cluster.restart_plan(lost).iter().all(|(_, target)| target.is_some())
}

fn cpu_memory(resources: Resources) -> CpuMemory {
    CpuMemory::new(resources.cpu.0, resources.memory.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failover_admission_decisions_match_plans_computed_from_scratch() {
        for (hosts, vms) in [(24, 240), (6, 60)] {
            let report = run(Options { hosts, vms, seed: 1 });
            assert_eq!(report.failed(), 0, "{}", report.text());
            assert_eq!(report.value("rack", "vms_lost") > Some(0.0), hosts >= 20);
            assert!(report.value("n+2", "us_per_check").is_some());
            assert!(report.value("n+1-brim", "refused").unwrap() > 0.0, "{}", report.text());
        }
    }
}
