//! `berth bench restart`: measures the memory and snapshot size of a full cell, and its failover
//! and restart times.
//!
//! All container VMs run on simulated nodes. Each round kills the leader. The failover ends when
//! the other replicas accept the next write. The killed replica then restarts on its directory, and
//! the restart ends when it has applied everything that it had applied before the kill.

use super::cell::Cell;
use super::load::LoadResult;
use super::orders::{ReplicaCommand, ReplicaResponse};
use super::phases::get_ready;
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
    let (mut leader, _) = get_ready(options, cell).await?;
    let about = format!(
        "{hosts} simulated hosts with one session each, {vms} running container VMs, {replicas} \
         replicas in separate processes on this machine, fsync on; no hypervisor, no HTTP"
    );
    let mut sheet = BenchReport::new(BENCH, about);
    fill(options, cell, leader, &mut sheet).await?;
    weigh(cell, leader, &mut sheet).await?;
    let (mut failovers, mut restarts) = (Vec::new(), Vec::new());
    for round in 0..rounds {
        let killed = leader;
        let index = cell.check(killed, 0).await?.index;
        let other = cell.ids().into_iter().find(|id| *id != killed).ok_or(PlaceError::NoLeader)?;
        let began = clock::now();
        cell.kill(killed).await?;
        cell.order(other, &ReplicaCommand::Insist { number: vms + round }).await?;
        failovers.push(milliseconds(began.elapsed()));
        // Let all nodes reconnect before timing the restart. On its own machine, the replica would
        // not share its CPUs with them.
        leader = led_by(cell, other).await?;
        cell.order(leader, &ReplicaCommand::AwaitHosts(u64::from(hosts))).await?;
        let began = clock::now();
        cell.start_again(killed)?;
        cell.order(killed, &ReplicaCommand::Applied { index }).await?;
        led_by(cell, killed).await?;
        restarts.push(milliseconds(began.elapsed()));
    }
    for (case, samples) in [("failover", &failovers), ("restart", &restarts)] {
        for (figure, permille) in [("median", 500), ("worst", 1000)] {
            if let Some(value) = quantile(samples, permille) {
                sheet.figure(case, figure, value, "ms");
            }
        }
    }
    checks(options, rounds, cell, leader, &mut sheet).await?;
    Ok(sheet)
}

/// Returns the leader according to `replica`.
async fn led_by(cell: &mut Cell, replica: u64) -> Result<u64, PlaceError> {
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
    sheet: &mut BenchReport,
) -> Result<(), PlaceError> {
    let all = 0..options.vms;
    cell.order(leader, &ReplicaCommand::RecordImages).await?;
    let mut failed: BTreeMap<String, u64> = BTreeMap::new();
    for order in [
        ReplicaCommand::Create { from: all.start, to: all.end },
        ReplicaCommand::Start { from: all.start, to: all.end },
    ] {
        let ReplicaResponse::Stepped(LoadResult { failed: these, .. }) =
            cell.order(leader, &order).await?
        else {
            return Err(PlaceError::OddAnswer);
        };
        failed.extend(these);
    }
    let found = if failed.is_empty() { Ok("none failed".to_owned()) } else { Err(failed) };
    sheet.check("fleet", "every_command_succeeded", found.map_err(|failed| format!("{failed:?}")));
    Ok(())
}

async fn weigh(cell: &mut Cell, leader: u64, sheet: &mut BenchReport) -> Result<(), PlaceError> {
    let other = cell.ids().into_iter().find(|id| *id != leader).unwrap_or(leader);
    for (case, id) in [("leader", leader), ("follower", other)] {
        if let Some(resident) = cell.resident(id) {
            sheet.figure(case, "resident", resident as f64 / f64::from(1 << 20), "MiB");
        }
    }
    let ReplicaResponse::Snapshot { bytes, encode_ms, decode_ms } =
        cell.order(other, &ReplicaCommand::Snapshot).await?
    else {
        return Err(PlaceError::OddAnswer);
    };
    sheet.figure("snapshot", "size", bytes as f64 / f64::from(1 << 20), "MiB");
    sheet.figure("snapshot", "encode_ms", encode_ms, "ms");
    sheet.figure("snapshot", "decode_ms", decode_ms, "ms");
    Ok(())
}

async fn checks(
    options: Options,
    rounds: u32,
    cell: &mut Cell,
    leader: u64,
    sheet: &mut BenchReport,
) -> Result<(), PlaceError> {
    let last = cell.check(leader, 0).await?;
    let (runs, all) = (last.running, u64::from(options.vms));
    let detail = format!("{runs} of {all} running after {rounds} leader failures");
    sheet.check("fleet", "all_running", if runs == all { Ok(detail) } else { Err(detail) });
    let mut apart = Vec::new();
    for id in cell.ids() {
        let state = cell.check(id, last.index).await?;
        if state.state_hash != last.state_hash || state.broken.is_some() {
            apart.push(format!("replica {id}: {:?}", state.broken));
        }
    }
    let found =
        if apart.is_empty() { Ok(format!("index {}", last.index)) } else { Err(apart.join(", ")) };
    sheet.check("fleet", "replicas_agree", found);
    Ok(())
}
