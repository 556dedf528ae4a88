//! `berth bench restart`: measures the memory and snapshot size of a full cell, and its failover
//! and restart times.
//!
//! All container VMs run on simulated nodes. Each round kills the leader. The failover ends when
//! the other replicas accept the next write. The killed replica then restarts on its directory, and
//! the restart ends when it has applied everything that it had applied before the kill.

use super::cell::Cell;
use super::http::servers::wait_until;
use super::load::LoadResult;
use super::orders::{ReplicaCommand, ReplicaResponse};
use super::phases::wait_until_ready;
use super::{Options, PlaceError};
use crate::clock::{self, milliseconds};
use crate::percentiles::quantile;
use crate::report::BenchReport;
use std::collections::BTreeMap;

const BENCH: &str = "restart";

pub async fn run_bench(
    options: Options,
    rounds: u32,
    mut cell: Cell,
) -> Result<BenchReport, PlaceError> {
    let outcome = steps(options, rounds, &mut cell).await;
    cell.stop().await;
    outcome
}

async fn steps(options: Options, rounds: u32, cell: &mut Cell) -> Result<BenchReport, PlaceError> {
    let Options { hosts, vms, replicas, .. } = options;
    let (mut leader, _) = wait_until_ready(options, cell).await?;
    let about = format!(
        "{hosts} simulated hosts with one session each, {vms} running container VMs, {replicas} \
         replicas in separate processes on this machine, fsync on; no hypervisor, no HTTP"
    );
    let mut report = BenchReport::new(BENCH, about);
    fill(options, cell, leader, &mut report).await?;
    measure_size(cell, leader, &mut report).await?;
    let (mut failovers, mut restarts) = (Vec::new(), Vec::new());
    for round in 0..rounds {
        let killed = leader;
        let index = cell.check(killed, 0).await?.index;
        let other = cell.ids().into_iter().find(|id| *id != killed).ok_or(PlaceError::NoLeader)?;
        let (lost, all) = (cell.tally.lost.get(), cell.tally.sessions.get());
        let started = clock::now();
        cell.kill(killed).await?;
        cell.order(other, &ReplicaCommand::Insist { number: vms + round }).await?;
        failovers.push(milliseconds(started.elapsed()));
        // Let all simulated nodes reconnect before timing the replica's restart. Reconnecting nodes
        // would compete with the replica for CPU, which they could not do if it had its own
        // machine.
        leader = leader_known_to(cell, other).await?;
        let tally = &cell.tally;
        let are_back = async || tally.lost.get() >= lost + all && tally.sessions.get() == all;
        wait_until(are_back, "not all hosts have reconnected").await?;
        let started = clock::now();
        cell.restart(killed)?;
        cell.order(killed, &ReplicaCommand::Applied { index }).await?;
        leader_known_to(cell, killed).await?;
        restarts.push(milliseconds(started.elapsed()));
    }
    for (case, samples) in [("failover", &failovers), ("restart", &restarts)] {
        for (figure, permille) in [("median", 500), ("worst", 1000)] {
            if let Some(value) = quantile(samples, permille) {
                report.figure(case, figure, value, "ms");
            }
        }
    }
    checks(options, rounds, cell, leader, &mut report).await?;
    Ok(report)
}

/// Returns the leader according to `replica`.
async fn leader_known_to(cell: &mut Cell, replica: u64) -> Result<u64, PlaceError> {
    let ReplicaResponse::Ready { leader, .. } = cell.order(replica, &ReplicaCommand::Ready).await?
    else {
        return Err(PlaceError::OddAnswer);
    };
    Ok(leader)
}

async fn fill(
    options: Options,
    cell: &mut Cell,
    leader: u64,
    report: &mut BenchReport,
) -> Result<(), PlaceError> {
    let all = 0..options.vms;
    cell.order(leader, &ReplicaCommand::RecordImages).await?;
    let mut failed: BTreeMap<String, u64> = BTreeMap::new();
    for order in [
        ReplicaCommand::Create { from: all.start, to: all.end },
        ReplicaCommand::Start { from: all.start, to: all.end },
    ] {
        let ReplicaResponse::Stepped(LoadResult { failed: step_failures, .. }) =
            cell.order(leader, &order).await?
        else {
            return Err(PlaceError::OddAnswer);
        };
        failed.extend(step_failures);
    }
    let result = if failed.is_empty() { Ok("none failed".to_owned()) } else { Err(failed) };
    report.check(
        "fleet",
        "every_command_succeeded",
        result.map_err(|failed| format!("{failed:?}")),
    );
    Ok(())
}

async fn measure_size(
    cell: &mut Cell,
    leader: u64,
    report: &mut BenchReport,
) -> Result<(), PlaceError> {
    let other = cell.ids().into_iter().find(|id| *id != leader).unwrap_or(leader);
    for (case, id) in [("leader", leader), ("follower", other)] {
        if let Some(resident) = cell.resident(id) {
            report.figure(case, "resident", resident as f64 / f64::from(1 << 20), "MiB");
        }
    }
    let ReplicaResponse::Snapshot { bytes, encode_ms, decode_ms } =
        cell.order(other, &ReplicaCommand::Snapshot).await?
    else {
        return Err(PlaceError::OddAnswer);
    };
    report.figure("snapshot", "size", bytes as f64 / f64::from(1 << 20), "MiB");
    report.figure("snapshot", "encode_ms", encode_ms, "ms");
    report.figure("snapshot", "decode_ms", decode_ms, "ms");
    Ok(())
}

async fn checks(
    options: Options,
    rounds: u32,
    cell: &mut Cell,
    leader: u64,
    report: &mut BenchReport,
) -> Result<(), PlaceError> {
    let last = cell.check(leader, 0).await?;
    let (runs, all) = (last.running, u64::from(options.vms));
    let detail = format!("{runs} of {all} running after {rounds} leader failures");
    report.check("fleet", "all_running", if runs == all { Ok(detail) } else { Err(detail) });
    let result = agreement(cell, leader).await?;
    report.check("fleet", "replicas_agree", result);
    Ok(())
}

/// Compares the replicas at one log index. The log still grows for a while after a restart.
async fn agreement(cell: &mut Cell, leader: u64) -> Result<Result<String, String>, PlaceError> {
    const ATTEMPTS: u32 = 10;
    for _ in 0..ATTEMPTS {
        let first = cell.check(leader, 0).await?;
        let mut states = Vec::new();
        for id in cell.ids() {
            states.push((id, cell.check(id, first.index).await?));
        }
        if states.iter().any(|(_, state)| state.index != first.index) {
            continue;
        }
        states.retain(|(_, it)| it.state_hash != first.state_hash || it.broken.is_some());
        let diverged = states.iter().map(|(id, it)| format!("replica {id}: {:?}", it.broken));
        return Ok(match states.is_empty() {
            true => Ok(format!("index {}", first.index)),
            false => Err(diverged.collect::<Vec<_>>().join(", ")),
        });
    }
    Ok(Err("the log does not stop growing".to_owned()))
}
