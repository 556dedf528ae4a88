//! The phases of the benchmark, and the figures and checks that they produce.

use super::cell::Cell;
use super::lifecycle::{self, LifecycleResults};
use super::orders::{Checked, ReplicaCommand, ReplicaResponse};
use super::placing::{Wave, WaveResults};
use super::{ONE_BY_ONE, Options, PlaceError, SINGLES_MAX};
use crate::checks::none_of;
use crate::clock;
use crate::percentiles::quantile;
use crate::report::BenchReport;
use std::collections::BTreeMap;
use std::time::Duration;

pub const BENCH: &str = "place";
/// Duration for which the idle cell's CPU use is measured. It covers several heartbeats of every
/// node.
const IDLE: Duration = Duration::from_secs(3);

pub async fn run_bench(options: Options, mut cell: Cell) -> Result<BenchReport, PlaceError> {
    let outcome = steps(options, &mut cell).await;
    cell.stop().await;
    outcome
}

/// Waits until the cell is ready and all hosts are connected. Returns the leader and the term.
pub async fn wait_until_ready(options: Options, cell: &mut Cell) -> Result<(u64, u64), PlaceError> {
    let (mut leader, mut term) = (0, 0);
    for id in cell.ids() {
        if let ReplicaResponse::Ready { leader: named, term: of } =
            cell.order(id, &ReplicaCommand::Ready).await?
        {
            (leader, term) = (named, of);
        }
    }
    if !options.has_sessions() {
        cell.order(leader, &ReplicaCommand::RegisterHosts).await?;
    }
    cell.order(leader, &ReplicaCommand::AwaitHosts(u64::from(options.hosts))).await?;
    Ok((leader, term))
}

async fn steps(options: Options, cell: &mut Cell) -> Result<BenchReport, PlaceError> {
    let Options { hosts, vms, replicas, .. } = options;
    let (leader, term) = wait_until_ready(options, cell).await?;
    let sessions =
        if options.has_sessions() { "with one session each" } else { "without sessions" };
    let about = format!(
        "{hosts} simulated hosts {sessions}, {vms} placements, {replicas} replicas in separate \
         processes on this machine, fsync on; requested inside the leader process, so its CPU \
         includes the clients; no hypervisor, no HTTP"
    );
    let mut report = BenchReport::new(BENCH, about);
    // Measure a follower's memory, because the leader also runs the load generator.
    let measured_replica = cell.ids().into_iter().find(|id| *id != leader).unwrap_or(leader);
    let mut waves =
        Waves { report: &mut report, leader, failed: BTreeMap::new(), incomplete: Vec::new() };

    if options.has_sessions() {
        idle(cell, waves.report).await;
    }
    let before = cell.resident(measured_replica);
    let (from, to) = (0, vms);
    let all = Wave { from, to, batch: options.batch, in_flight: options.batches() };
    waves.run(cell, "batch", all).await?;
    let full = cell.check(leader, 0).await?;
    // Wait until the follower has applied all placements before measuring its memory.
    cell.check(measured_replica, full.index).await?;
    if let (Some(before), Some(after)) = (before, cell.resident(measured_replica)) {
        let grown = after.saturating_sub(before) as f64;
        waves.report.figure("batch", "bytes_per_vm", grown / f64::from(vms), "bytes");
    }
    waves.release(cell, all).await?;
    let to = vms.min(ONE_BY_ONE);
    let sequential = Wave { from, to, batch: 1, in_flight: 1 };
    waves.run(cell, "single-1", sequential).await?;
    waves.release(cell, sequential).await?;
    let to = vms.min(SINGLES_MAX);
    let case = format!("single-{}", options.in_flight);
    let singles = Wave { from, to, batch: 1, in_flight: options.in_flight };
    waves.run(cell, &case, singles).await?;
    waves.release(cell, singles).await?;
    let Waves { failed, incomplete, .. } = waves;

    let lifecycle_results = if options.lifecycle_vms() > 0 {
        Some(lifecycle::run_cases(options, cell, leader, &mut report).await?)
    } else {
        None
    };
    let results = PlaceResults { full, failed, incomplete, lifecycle_results, term };
    checks(&mut report, options, cell, leader, results).await?;
    Ok(report)
}

/// Measures the replicas' CPU use while the node sessions are idle. Every later CPU figure includes
/// this baseline.
async fn idle(cell: &Cell, report: &mut BenchReport) {
    let (started, cpu) = (clock::now(), cell.cpu());
    tokio::time::sleep(IDLE).await;
    let used = cell.cpu().saturating_sub(cpu).as_secs_f64() / started.elapsed().as_secs_f64();
    report.figure("idle", "server_cpu_percent", 100.0 * used, "%");
}

/// Runs the placement cases in sequence and collects their failures.
struct Waves<'a> {
    report: &'a mut BenchReport,
    leader: u64,
    failed: BTreeMap<String, u64>,
    /// The benchmark cases in which some requested placements were not reserved.
    incomplete: Vec<String>,
}

impl Waves<'_> {
    async fn run(&mut self, cell: &mut Cell, case: &str, wave: Wave) -> Result<(), PlaceError> {
        let cpu = cell.cpu();
        let response = cell.order(self.leader, &ReplicaCommand::Place(wave)).await?;
        let ReplicaResponse::Placed(results) = response else { return Err(PlaceError::OddAnswer) };
        let cpu = cell.cpu().saturating_sub(cpu);
        add_wave_figures(self.report, case, &results, cpu);
        let wanted = u64::from(wave.to - wave.from);
        if results.placed < wanted {
            self.incomplete.push(format!("{case}: {} of {wanted}", results.placed));
        }
        for (reason, count) in results.failed {
            *self.failed.entry(reason).or_default() += count;
        }
        Ok(())
    }

    async fn release(&self, cell: &mut Cell, wave: Wave) -> Result<(), PlaceError> {
        cell.order(self.leader, &ReplicaCommand::Release(wave)).await?;
        Ok(())
    }
}

/// Adds the figures of one range of placement requests to the report. `cpu` is the CPU time that
/// the servers used.
pub fn add_wave_figures(
    report: &mut BenchReport,
    case: &str,
    results: &WaveResults,
    cpu: Duration,
) {
    let placed = results.placed as f64;
    report.figure(case, "placements_per_second", placed / results.seconds.max(1e-9), "1/s");
    quantiles(report, case, ["p50_ms", "p99_ms"], &results.each_ms);
    let each = cpu.as_secs_f64() * 1e6 / placed.max(1.0);
    report.figure(case, "server_cpu_us_per_placement", each, "us");
    report.figure(case, "placed", placed, "count");
    report.figure(case, "refused", results.refused as f64, "count");
    report.figure(case, "seconds", results.seconds, "s");
}

/// Adds the p50 and p99 of `samples` to the report. Adds nothing if there are no samples; one of
/// the report's failed checks then explains why.
pub fn quantiles(report: &mut BenchReport, case: &str, names: [&'static str; 2], samples: &[f64]) {
    for (name, permille) in names.into_iter().zip([500, 990]) {
        if let Some(value) = quantile(samples, permille) {
            report.figure(case, name, value, "ms");
        }
    }
}

/// The benchmark results on which the validity checks run.
struct PlaceResults {
    /// The fleet's state after all placements were made.
    full: Checked,
    failed: BTreeMap<String, u64>,
    incomplete: Vec<String>,
    lifecycle_results: Option<LifecycleResults>,
    /// The Raft term when the load started.
    term: u64,
}

async fn checks(
    report: &mut BenchReport,
    options: Options,
    cell: &mut Cell,
    leader: u64,
    results: PlaceResults,
) -> Result<(), PlaceError> {
    let last = cell.check(leader, 0).await?;
    let mut states = BTreeMap::new();
    for id in cell.ids() {
        states.insert(id, cell.check(id, last.index).await?);
    }
    let PlaceResults { full, mut failed, incomplete, lifecycle_results, term } = results;
    for (reason, count) in lifecycle_results
        .as_ref()
        .map(|lifecycle_results| lifecycle_results.failed.clone())
        .unwrap_or_default()
    {
        *failed.entry(reason).or_default() += count;
    }
    let mut check = |name, ok: bool, detail: String| {
        report.check("cell", name, if ok { Ok(detail) } else { Err(detail) });
    };
    let detail = if failed.is_empty() { "none failed".to_owned() } else { format!("{failed:?}") };
    check("every_command_succeeded", failed.is_empty(), detail);
    let held = full.reservations == u64::from(options.vms) && last.reservations == 0;
    let detail =
        format!("{} reserved at the peak, {} at the end", full.reservations, last.reservations);
    check("placements_are_held_until_released", held, detail);
    if let Some(lifecycle_results) = lifecycle_results {
        let vms = u64::from(lifecycle_results.vms);
        check("all_running", last.running == vms, format!("{} of {vms} running", last.running));
        let on_nodes = cell.tally.running.get();
        check(
            "nodes_run_them",
            on_nodes == vms,
            format!("{on_nodes} of {vms} running on the nodes"),
        );
    }
    let hashes: Vec<u64> = states.values().map(|state| state.state_hash).collect();
    let one_index = states.values().all(|state| state.index == last.index);
    let agree = one_index && hashes.windows(2).all(|pair| pair[0] == pair[1]);
    check("replicas_agree", agree, format!("index {}, hashes {hashes:x?}", last.index));
    let steady = states.values().all(|state| state.term == term);
    check("one_leader", steady, format!("term {term} at the start, {} at the end", last.term));
    let lost = cell.tally.lost.get();
    let detail = format!("{} hosts unresponsive, {lost} sessions lost", last.silent_hosts);
    check("no_host_silent", last.silent_hosts == 0 && lost == 0, detail);
    report.check("cell", "all_placed", none_of(&incomplete, "every request of every case"));
    let broken: Vec<String> =
        states.values().chain([&full]).filter_map(|state| state.broken.clone()).collect();
    let detail = "sums, references and indexes of every replica";
    report.check("cell", "invariants", none_of(&broken, detail));
    let over: Vec<String> = full.over_capacity.into_iter().chain(last.over_capacity).collect();
    let detail = "all hosts and datastores recounted, when full and at the end";
    report.check("cell", "nothing_over_capacity", none_of(&over, detail));
    report.check("cell", "log_on_disk", cell.log_is_on_disk());
    Ok(())
}
