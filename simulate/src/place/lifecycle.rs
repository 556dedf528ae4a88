//! The lifecycle of container VMs from create to running, under load and one at a time.

use super::cell::Cell;
use super::load::LoadResult;
use super::orders::{ReplicaCommand, ReplicaResponse};
use super::phases::quantiles;
use super::{Options, PlaceError};
use crate::report::BenchReport;
use std::collections::BTreeMap;

/// The container VMs that the lifecycle cases leave behind, and the failed commands.
pub struct LifecycleResults {
    pub vms: u32,
    pub failed: BTreeMap<String, u64>,
}

pub async fn live(
    options: Options,
    cell: &mut Cell,
    leader: u64,
    sheet: &mut BenchReport,
) -> Result<LifecycleResults, PlaceError> {
    let vms = options.lives();
    cell.order(leader, &ReplicaCommand::RecordImages).await?;
    let flooded = vms - options.alone();
    let create = step(cell.order(leader, &ReplicaCommand::Create { from: 0, to: flooded }).await?)?;
    let start = step(cell.order(leader, &ReplicaCommand::Start { from: 0, to: flooded }).await?)?;
    let ReplicaResponse::WentAlone(alone) =
        cell.order(leader, &ReplicaCommand::OneAtATime { from: flooded, to: vms }).await?
    else {
        return Err(PlaceError::OddAnswer);
    };
    commits(sheet, "create", &create);
    reached(sheet, "placed", &create);
    commits(sheet, "start", &start);
    reached(sheet, "running", &start);
    for (what, samples) in [
        (["commit_p50_ms", "commit_p99_ms"], &alone.commit_ms),
        (["placed_p50_ms", "placed_p99_ms"], &alone.placed_ms),
        (["running_p50_ms", "running_p99_ms"], &alone.running_ms),
    ] {
        quantiles(sheet, "alone", what, samples);
    }
    let mut failed: BTreeMap<String, u64> = BTreeMap::new();
    for (reason, count) in [create.failed, start.failed, alone.failed].into_iter().flatten() {
        *failed.entry(reason).or_default() += count;
    }
    Ok(LifecycleResults { vms, failed })
}

fn step(told: ReplicaResponse) -> Result<LoadResult, PlaceError> {
    let ReplicaResponse::Stepped(step) = told else { return Err(PlaceError::OddAnswer) };
    Ok(step)
}

fn commits(sheet: &mut BenchReport, case: &str, step: &LoadResult) {
    let per_second = step.commit_ms.len() as f64 / step.commit_seconds.max(1e-9);
    sheet.figure(case, "commands_per_second", per_second, "1/s");
    quantiles(sheet, case, ["p50_ms", "p99_ms"], &step.commit_ms);
}

fn reached(sheet: &mut BenchReport, case: &str, step: &LoadResult) {
    let per_second = step.reached_ms.len() as f64 / step.reached_seconds.max(1e-9);
    sheet.figure(case, "placements_per_second", per_second, "1/s");
    quantiles(sheet, case, ["p50_ms", "p99_ms"], &step.reached_ms);
}
