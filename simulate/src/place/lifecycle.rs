//! The lifecycle of container VMs from create to running, under load and one at a time.

use super::cell::Cell;
use super::load::LoadResult;
use super::orders::{ReplicaCommand, ReplicaResponse};
use super::phases::quantiles;
use super::{Options, PlaceError};
use crate::report::BenchReport;
use std::collections::BTreeMap;

/// The outcome of the benchmark cases that create and start VMs: the number of container VMs left
/// in the cell, and the counts of failed commands.
pub struct LifecycleResults {
    pub vms: u32,
    pub failed: BTreeMap<String, u64>,
}

pub async fn run_cases(
    options: Options,
    cell: &mut Cell,
    leader: u64,
    report: &mut BenchReport,
) -> Result<LifecycleResults, PlaceError> {
    let vms = options.lifecycle_vms();
    cell.order(leader, &ReplicaCommand::RecordImages).await?;
    let concurrent = vms - options.sequential_vms();
    let create =
        step(cell.order(leader, &ReplicaCommand::Create { from: 0, to: concurrent }).await?)?;
    let start =
        step(cell.order(leader, &ReplicaCommand::Start { from: 0, to: concurrent }).await?)?;
    let ReplicaResponse::WentAlone(sequential) =
        cell.order(leader, &ReplicaCommand::OneAtATime { from: concurrent, to: vms }).await?
    else {
        return Err(PlaceError::OddAnswer);
    };
    commits(report, "create", &create);
    reached(report, "placed", &create);
    commits(report, "start", &start);
    reached(report, "running", &start);
    for (figures, samples) in [
        (["commit_p50_ms", "commit_p99_ms"], &sequential.commit_ms),
        (["placed_p50_ms", "placed_p99_ms"], &sequential.placed_ms),
        (["running_p50_ms", "running_p99_ms"], &sequential.running_ms),
    ] {
        quantiles(report, "alone", figures, samples);
    }
    let mut failed: BTreeMap<String, u64> = BTreeMap::new();
    for (reason, count) in [create.failed, start.failed, sequential.failed].into_iter().flatten() {
        *failed.entry(reason).or_default() += count;
    }
    Ok(LifecycleResults { vms, failed })
}

fn step(response: ReplicaResponse) -> Result<LoadResult, PlaceError> {
    let ReplicaResponse::Stepped(step) = response else { return Err(PlaceError::OddAnswer) };
    Ok(step)
}

fn commits(report: &mut BenchReport, case: &str, step: &LoadResult) {
    let per_second = step.commit_ms.len() as f64 / step.commit_seconds.max(1e-9);
    report.figure(case, "commands_per_second", per_second, "1/s");
    quantiles(report, case, ["p50_ms", "p99_ms"], &step.commit_ms);
}

fn reached(report: &mut BenchReport, case: &str, step: &LoadResult) {
    let per_second = step.reached_ms.len() as f64 / step.reached_seconds.max(1e-9);
    report.figure(case, "placements_per_second", per_second, "1/s");
    quantiles(report, case, ["p50_ms", "p99_ms"], &step.reached_ms);
}
