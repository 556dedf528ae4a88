//! Runs several cells concurrently on one machine, each with its own replicas and logs. Hosts and
//! placements are divided evenly, as in a federation of cells that is too large for a single cell.

use super::cell::Cell;
use super::orders::{Checked, ReplicaCommand, ReplicaResponse};
use super::phases::{BENCH, quantiles, wait_until_ready};
use super::placing::{Wave, WaveResults};
use super::{Options, PlaceError};
use crate::checks::none_of;
use crate::clock;
use crate::report::BenchReport;
use futures_util::future::try_join_all;
use std::path::Path;
use std::time::Duration;

const CASE: &str = "cells";

/// A started cell that is ready for placements.
struct Member {
    options: Options,
    cell: Cell,
    leader: u64,
    /// The replica whose memory is measured: a follower if there is one, because the leader also
    /// runs the load generator. `resident_before` is its resident memory before the load.
    measured_replica: u64,
    resident_before: u64,
}

/// The results of filling one cell.
struct FillResults {
    results: WaveResults,
    checked: Vec<Checked>,
    wanted: u32,
    grown: u64,
    cpu: Duration,
}

pub async fn run_bench(
    options: Options,
    program: &Path,
    directory: &Path,
) -> Result<BenchReport, PlaceError> {
    let mut members = Vec::new();
    // Start the cells one after another, so that their leader elections do not compete for this
    // machine.
    for number in 0..options.cells {
        let cell_dir = directory.join(format!("cell-{number}"));
        members.push(Member::start(share(options, number), program, &cell_dir).await?);
    }
    let started = clock::now();
    let filled = try_join_all(members.iter_mut().map(Member::fill)).await;
    let seconds = started.elapsed().as_secs_f64();
    let filled: Result<Vec<FillResults>, PlaceError> = match filled {
        Err(error) => Err(error),
        Ok(results) => {
            let mut all = Vec::new();
            for (member, (results, cpu)) in members.iter_mut().zip(results) {
                all.push(member.check(results, cpu).await?);
            }
            Ok(all)
        }
    };
    let on_disk = members.first().map(|member| member.cell.log_is_on_disk());
    for member in members {
        member.cell.stop().await;
    }
    let mut report = figures(options, seconds, &filled?);
    if let Some(on_disk) = on_disk {
        report.check(CASE, "log_on_disk", on_disk);
    }
    Ok(report)
}

/// Returns the options for cell `number`, with its share of the hosts and placements. If these do
/// not divide evenly, the first cells get one more each.
fn share(options: Options, number: u32) -> Options {
    let part = |all: u32| all / options.cells + u32::from(number < all % options.cells);
    let (hosts, vms) = (part(options.hosts).max(1), part(options.vms).max(2));
    Options { hosts, vms, seed: options.seed ^ (u64::from(number) << 16), ..options }
}

impl Member {
    async fn start(options: Options, program: &Path, directory: &Path) -> Result<Self, PlaceError> {
        let mut cell = Cell::start(options, program, directory).await?;
        let (leader, _) = wait_until_ready(options, &mut cell).await?;
        let measured_replica = cell.ids().into_iter().find(|id| *id != leader).unwrap_or(leader);
        let resident_before = cell.resident(measured_replica).unwrap_or(0);
        Ok(Member { options, cell, leader, measured_replica, resident_before })
    }

    async fn fill(&mut self) -> Result<(WaveResults, Duration), PlaceError> {
        let Options { vms, batch, .. } = self.options;
        let wave = Wave { from: 0, to: vms, batch, in_flight: self.options.batches() };
        let cpu = self.cell.cpu();
        let response = self.cell.order(self.leader, &ReplicaCommand::Place(wave)).await?;
        let ReplicaResponse::Placed(results) = response else { return Err(PlaceError::OddAnswer) };
        Ok((results, self.cell.cpu().saturating_sub(cpu)))
    }

    async fn check(
        &mut self,
        results: WaveResults,
        cpu: Duration,
    ) -> Result<FillResults, PlaceError> {
        let last = self.cell.check(self.leader, 0).await?;
        let mut checked = Vec::new();
        for id in self.cell.ids() {
            checked.push(self.cell.check(id, last.index).await?);
        }
        let after = self.cell.resident(self.measured_replica).unwrap_or(0);
        let grown = after.saturating_sub(self.resident_before);
        Ok(FillResults { results, checked, wanted: self.options.vms, grown, cpu })
    }
}

fn figures(options: Options, seconds: f64, filled: &[FillResults]) -> BenchReport {
    let Options { hosts, vms, replicas, cells, batch, .. } = options;
    let about = format!(
        "{cells} cells of {replicas} replicas each on this machine, {hosts} hosts in total \
         without sessions, {vms} placements in total, {batch} per request; fsync on; requested \
         concurrently inside the leader processes; no hypervisor, no HTTP"
    );
    let mut report = BenchReport::new(BENCH, about);
    let placed: u64 = filled.iter().map(|filled| filled.results.placed).sum();
    let wanted: u64 = filled.iter().map(|filled| u64::from(filled.wanted)).sum();
    let refused: u64 = filled.iter().map(|filled| filled.results.refused).sum();
    let each: Vec<f64> = filled.iter().flat_map(|filled| filled.results.each_ms.clone()).collect();
    let cpu: Duration = filled.iter().map(|filled| filled.cpu).sum();
    let grown: u64 = filled.iter().map(|filled| filled.grown).sum();
    let many = placed.max(1) as f64;
    report.figure(CASE, "placements_per_second", placed as f64 / seconds.max(1e-9), "1/s");
    report.figure(CASE, "seconds", seconds, "s");
    quantiles(&mut report, CASE, ["p50_ms", "p99_ms"], &each);
    report.figure(CASE, "server_cpu_us_per_placement", cpu.as_secs_f64() * 1e6 / many, "us");
    report.figure(CASE, "bytes_per_vm", grown as f64 / many, "bytes");
    report.figure(CASE, "placed", placed as f64, "count");
    report.figure(CASE, "refused", refused as f64, "count");
    let detail = format!("{placed} of {wanted}");
    let failed = filled.iter().flat_map(|filled| &filled.results.failed);
    let mut short: Vec<String> = failed.map(|(why, count)| format!("{count}: {why}")).collect();
    if placed != wanted {
        short.push(detail.clone());
    }
    report.check(CASE, "all_placed", none_of(&short, detail));
    let states = || filled.iter().flat_map(|filled| &filled.checked);
    let over: Vec<String> = states().flat_map(|state| state.over_capacity.clone()).collect();
    report.check(CASE, "nothing_over_capacity", none_of(&over, "all recounted on every replica"));
    let broken: Vec<String> = states().filter_map(|state| state.broken.clone()).collect();
    let detail = "sums, references and indexes of every replica";
    report.check(CASE, "invariants", none_of(&broken, detail));
    let agree = |filled: &&FillResults| {
        filled
            .checked
            .windows(2)
            .all(|pair| pair[0].state_hash == pair[1].state_hash && pair[0].index == pair[1].index)
    };
    let diverged = filled.iter().filter(|filled| !agree(filled)).count();
    let detail = format!("{diverged} cells with diverged replicas");
    report.check(CASE, "replicas_agree", if diverged == 0 { Ok(detail) } else { Err(detail) });
    report
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_and_placements_are_divided_among_cells() {
        let options = Options {
            hosts: 103,
            vms: 1007,
            replicas: 3,
            batch: 10,
            in_flight: 10,
            planners: 1,
            http: false,
            cells: 10,
            seed: 1,
        };
        let shares: Vec<Options> = (0..10).map(|number| share(options, number)).collect();
        assert_eq!(shares.iter().map(|share| share.hosts).sum::<u32>(), 103);
        assert_eq!(shares.iter().map(|share| share.vms).sum::<u32>(), 1007);
        assert_ne!(shares[0].seed, shares[1].seed);
    }
}
