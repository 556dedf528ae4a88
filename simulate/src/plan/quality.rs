//! Measures how well each strategy meets its goal, compared with a greedy full scan of all hosts
//! and with a lower bound. The strategy and the scan get the same arrivals and departures.
//!
//! - `pack`: the number of hosts in use. The bound comes from the linear programme over packing
//!   patterns.
//! - `spread`: the difference in container VM count between the fullest and the emptiest host. The
//!   bound is 1 if the VMs do not divide evenly among the hosts, and otherwise 0.
//! - `balance`: the mean difference between a host's CPU and memory utilization. By the triangle
//!   inequality, the bound is the same difference for the whole cell.

use crate::cell::ENDPOINT;
use crate::engine::{Commits, Engine, EngineError, HeldPlacement};
use crate::mix::Workload;
use crate::report::BenchReport;
use crate::trace::Trace;
use berth_model::{Host, Permille, ReservationId, Resources, Strategy};
use berth_scheduler::Fleet;
use berth_scheduler_core::placement::{Guides, PlacementQuery, scan};
use berth_scheduler_solvers::packing;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

/// Maximum number of hosts in the placement quality benchmark. Its baseline, which scans all hosts
/// for every placement, is too slow on larger cells.
const HOSTS_MAX: u32 = 200;
const VMS_PER_HOST: u32 = 10;
/// Steady-state VM count, in percent of the count that the cell is sized for. The slack leaves the
/// strategies a choice of hosts.
const FILL_PERCENT: u64 = 70;
const BATCH: u64 = 50;

pub fn run(
    report: &mut BenchReport,
    trace: Option<&Trace>,
    hosts: u32,
    seed: u64,
) -> Result<(), EngineError> {
    let hosts = hosts.min(HOSTS_MAX);
    for (strategy, case) in [
        (Strategy::Pack, "quality-pack"),
        (Strategy::Spread, "quality-spread"),
        (Strategy::Balance, "quality-balance"),
    ] {
        let workload = Workload::new(trace, hosts, hosts * VMS_PER_HOST, Permille(850), strategy);
        let pair = Pair::run(workload, hosts, seed)?;
        let (ours, theirs) = (pair.engine.fleet(), pair.scan_commits.fleet());
        let (reached, unit, bound) = match strategy {
            Strategy::Pack => ("hosts_used", "hosts", lower_bound(ours)),
            Strategy::Spread => ("vms_apart", "count", spread_bound(ours)),
            Strategy::Balance => ("imbalance", "permille", imbalance_bound(ours)),
        };
        let measure = |fleet: &Fleet| match strategy {
            Strategy::Pack => Some(hosts_used(fleet)),
            Strategy::Spread => Some(vm_count_range(fleet)),
            Strategy::Balance => Some(imbalance(fleet)),
        };
        report.figure(case, reached, measure(ours).unwrap_or_default(), unit);
        let scanned = format!("{reached}_by_scan");
        report.figure(case, scanned, measure(theirs).unwrap_or_default(), unit);
        if let Some(bound) = bound {
            report.figure(case, format!("{reached}_bound"), bound, unit);
        }
        report.figure(case, "hosts", f64::from(hosts), "hosts");
        report.figure(case, "vms", ours.reservations().count() as f64, "count");
        let same = pair.same as f64 * 100.0 / pair.decided.max(1) as f64;
        report.figure(case, "same_place_as_scan", same, "percent");
    }
    Ok(())
}

/// Two placers that get the same VM arrivals and departures: the production engine, and a baseline
/// that scans all hosts.
struct Pair {
    engine: Engine,
    scan_commits: Commits,
    /// For each request, its reservation in the production engine's fleet and in the full-scan
    /// baseline's fleet. An element is `None` if that placer refused the request.
    placed: Vec<[Option<ReservationId>; 2]>,
    decided: u64,
    same: u64,
}

impl Pair {
    fn run(workload: Workload, hosts: u32, seed: u64) -> Result<Pair, EngineError> {
        let mut pair = Pair {
            scan_commits: Commits::new(workload.cell.clone())?,
            engine: Engine::new(workload.cell, seed)?,
            placed: Vec::new(),
            decided: 0,
            same: 0,
        };
        let mut rng = StdRng::seed_from_u64(seed);
        let wanted = u64::from(hosts) * u64::from(VMS_PER_HOST) * FILL_PERCENT / 100;
        let (mut next, mut guides) = (0, Guides::default());
        // Fill the cell once, then replace half of the VMs.
        while next < wanted + wanted / 2 {
            for _ in 0..(pair.placed.len() as u64 + BATCH).saturating_sub(wanted) {
                let position = rng.random_range(0..pair.placed.len());
                let [ours, theirs] = pair.placed.swap_remove(position);
                pair.engine.release(ours.into_iter().collect())?;
                if let Some(id) = theirs {
                    pair.scan_commits.release(vec![id])?;
                }
            }
            let specs = workload.mix.batch(next, BATCH);
            next += BATCH;
            let held = pair.engine.place(&specs)?;
            guides = guides.learn_again(pair.scan_commits.fleet());
            for (spec, ours) in specs.iter().zip(held) {
                let query = PlacementQuery::hold(ENDPOINT, spec);
                let place = scan::decide(pair.scan_commits.fleet(), &guides, &query);
                let mut id = None;
                if let Some(place) = place {
                    // The full-scan baseline has its own fleet, so its reservation IDs need not
                    // match the production engine's.
                    let number = u128::from(next) << 64 | u128::from(pair.decided);
                    let held = HeldPlacement {
                        id: ReservationId::from_bytes(number.to_be_bytes()),
                        place,
                    };
                    pair.scan_commits.hold(spec, &held)?;
                    let same = ours.as_ref().is_some_and(|ours| ours.place == held.place);
                    pair.same += u64::from(same);
                    id = Some(held.id);
                }
                pair.decided += 1;
                pair.placed.push([ours.map(|held| held.id), id]);
            }
        }
        Ok(pair)
    }
}

pub fn hosts_used(fleet: &Fleet) -> f64 {
    fleet.hosts().filter(|host| fleet.load_of_host(host).placed > 0).count() as f64
}

fn lower_bound(fleet: &Fleet) -> Option<f64> {
    let mut sizes = fleet.hosts().map(|host| fleet.limit_of_host(host));
    let size = sizes.next()?;
    // The lower bound on the host count applies only if all hosts have the same size.
    if sizes.any(|other| other != size) {
        return None;
    }
    let charges: Vec<Resources> = fleet.reservations().map(|held| held.charge).collect();
    Some(packing::lower_bound(size, &charges) as f64)
}

fn vm_count_range(fleet: &Fleet) -> f64 {
    let placed = || fleet.hosts().map(|host| fleet.load_of_host(host).placed);
    let (most, fewest) = (placed().max().unwrap_or(0), placed().min().unwrap_or(0));
    f64::from(most - fewest)
}

fn spread_bound(fleet: &Fleet) -> Option<f64> {
    let (vms, hosts) = (fleet.reservations().count(), fleet.hosts().len());
    Some(f64::from(u8::from(!vms.is_multiple_of(hosts.max(1)))))
}

fn utilization_difference(fleet: &Fleet, host: &Host) -> f64 {
    let (limit, charged) = (fleet.limit_of_host(host), fleet.load_of_host(host).charged);
    let cpu = charged.cpu.0 as f64 / limit.cpu.0.max(1) as f64;
    let memory = charged.memory.0 as f64 / limit.memory.0.max(1) as f64;
    (cpu - memory) * 1000.0
}

fn imbalance(fleet: &Fleet) -> f64 {
    let all: f64 = fleet.hosts().map(|host| utilization_difference(fleet, host).abs()).sum();
    all / fleet.hosts().len().max(1) as f64
}

fn imbalance_bound(fleet: &Fleet) -> Option<f64> {
    let all: f64 = fleet.hosts().map(|host| utilization_difference(fleet, host)).sum();
    Some(all.abs() / fleet.hosts().len().max(1) as f64)
}
