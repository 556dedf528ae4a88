//! Replays a whole trace, with all arrivals and departures in order, on slightly more hosts than
//! the lower bound for its peak load.
//!
//! The lower bound is the larger of two values. The volume bound treats CPU and memory as freely
//! divisible, and is computed at every instant. The pattern bound (`packing::lower_bound`) solves a
//! linear programme, which is slow, so it is computed only at the fullest instants.

use super::{BatchSize, PlanError};
use crate::cell::{self, Cell};
use crate::checks::{none_of, over_capacity};
use crate::clock;
use crate::engine::{Engine, EngineError};
use crate::mix::{Mix, host_facts};
use crate::report::BenchReport;
use crate::trace::azure::{Azure, Event};
use berth_model::{ReservationId, Resources, Strategy};
use berth_scheduler_solvers::packing;
use std::time::Duration;

const CASE: &str = "replay";
/// Spare hosts in the replayed cell, beyond the lower bound on the hosts that the trace needs, in
/// thousandths of that bound.
const EXTRA_HOSTS_PERMILLE: u64 = 50;
/// Number of points in the trace at which the bin-packing linear programme is solved to get a lower
/// bound on the host count.
const PROGRAMMES: usize = 8;
/// Minimum number of VM arrivals and departures between two points in the trace at which the
/// bin-packing linear programme is solved.
const MIN_EVENT_DISTANCE: usize = 2_000;
const RECOUNTS: usize = 16;

/// The lower bound on the hosts needed at a trace's peak load. It is the larger of two bounds: from
/// the total CPU and memory (`by_volume`), and from a bin-packing linear programme (`by_patterns`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Peak {
    pub bound: u64,
    pub by_volume: u64,
    pub by_patterns: u64,
    /// Maximum number of container VMs alive at once.
    pub vms: u64,
}

pub fn run(
    report: &mut BenchReport,
    azure: &Azure,
    size: Resources,
    batch: BatchSize,
    seed: u64,
) -> Result<(), PlanError> {
    let events = azure.events();
    let peak = peak(azure, &events, size);
    let hosts = (peak.bound * (1000 + EXTRA_HOSTS_PERMILLE)).div_ceil(1000);
    report.figure(CASE, "bound_by_volume", peak.by_volume as f64, "hosts");
    report.figure(CASE, "bound_by_patterns", peak.by_patterns as f64, "hosts");
    report.figure(CASE, "bound", peak.bound as f64, "hosts");
    report.figure(CASE, "hosts", hosts as f64, "hosts");
    report.figure(CASE, "vms_at_peak", peak.vms as f64, "count");
    let replayed = replay(azure, &events, size, hosts, batch.0, seed)?;
    replayed.report(report, hosts);
    Ok(())
}

#[derive(Debug, Default)]
struct ReplayResults {
    wall: Duration,
    cpu: Duration,
    decisions: u64,
    rejected: u64,
    first_rejection: Option<String>,
    over: Vec<String>,
    broken: Option<String>,
}

impl ReplayResults {
    fn report(&self, report: &mut BenchReport, hosts: u64) {
        let each = self.cpu.as_secs_f64() * 1e6 / self.decisions.max(1) as f64;
        report.figure(CASE, "cpu_us_per_decision", each, "us");
        let per_second = self.decisions as f64 / self.wall.as_secs_f64().max(1e-9);
        report.figure(CASE, "decisions_per_second", per_second, "1/s");
        report.figure(CASE, "decisions", self.decisions as f64, "count");
        report.figure(CASE, "rejected", self.rejected as f64, "count");
        let none = format!("{} arrivals on {hosts} hosts", self.decisions);
        let first =
            self.first_rejection.iter().map(|at| format!("{} rejected, first {at}", self.rejected));
        let rejected: Vec<String> = first.collect();
        report.check(CASE, "nothing_rejected", none_of(&rejected, none));
        let detail = format!("all hosts recounted {RECOUNTS} times during the replay");
        report.check(CASE, "nothing_over_capacity", none_of(&self.over, detail));
        let invariants = self.broken.clone().map_or(Ok("at the end".to_owned()), Err);
        report.check(CASE, "invariants", invariants);
    }
}

fn replay(
    azure: &Azure,
    events: &[Event],
    size: Resources,
    hosts: u64,
    batch: u64,
    seed: u64,
) -> Result<ReplayResults, EngineError> {
    let hosts = usize::try_from(hosts).unwrap_or(usize::MAX);
    let facts = (0..hosts).map(|number| host_facts(number, size));
    let mut engine = Engine::new(Cell::of(facts, cell::policy(Strategy::Pack)), seed)?;
    let mut run = Run {
        mix: Mix::of(azure.requests.iter().map(|request| request.demand())),
        held: vec![None; azure.requests.len()],
        arriving: Vec::new(),
        leaving: Vec::new(),
        replayed: ReplayResults::default(),
    };
    let batch = usize::try_from(batch.max(1)).unwrap_or(usize::MAX);
    let recount = events.len().div_ceil(RECOUNTS).max(1);
    for (position, event) in events.iter().enumerate() {
        match event {
            Event::Arrives(request) => {
                run.leave(&mut engine)?;
                run.arriving.push(*request);
                if run.arriving.len() >= batch {
                    run.arrive(&mut engine)?;
                }
            }
            Event::Leaves(request) => {
                run.arrive(&mut engine)?;
                run.leaving.extend(run.held.get_mut(*request).and_then(Option::take));
            }
        }
        if position % recount == recount - 1 {
            run.replayed.over.extend(over_capacity(engine.fleet()));
        }
    }
    run.arrive(&mut engine)?;
    let mut replayed = run.replayed;
    replayed.cpu = engine.spent.cpu();
    replayed.decisions = engine.spent.decisions;
    replayed.over.extend(over_capacity(engine.fleet()));
    replayed.broken = engine.fleet().check_invariants().err();
    Ok(replayed)
}

struct Run {
    mix: Mix,
    /// The reservation of each request, indexed by its position in the trace.
    held: Vec<Option<ReservationId>>,
    arriving: Vec<usize>,
    leaving: Vec<ReservationId>,
    replayed: ReplayResults,
}

impl Run {
    fn arrive(&mut self, engine: &mut Engine) -> Result<(), EngineError> {
        if self.arriving.is_empty() {
            return Ok(());
        }
        let specs: Vec<_> =
            self.arriving.iter().map(|request| self.mix.spec(*request as u64)).collect();
        let started = clock::now();
        let held = engine.place(&specs)?;
        self.replayed.wall += started.elapsed();
        for (request, held) in self.arriving.drain(..).zip(held) {
            if held.is_none() {
                self.replayed.rejected += 1;
                let first = &mut self.replayed.first_rejection;
                first.get_or_insert_with(|| format!("request {request}"));
            }
            self.held[request] = held.map(|held| held.id);
        }
        Ok(())
    }

    fn leave(&mut self, engine: &mut Engine) -> Result<(), EngineError> {
        if self.leaving.is_empty() {
            return Ok(());
        }
        let started = clock::now();
        engine.release(std::mem::take(&mut self.leaving))?;
        self.replayed.wall += started.elapsed();
        Ok(())
    }
}

/// Computes a lower bound on the number of hosts of `size` that the trace needs at its peak.
pub fn peak(azure: &Azure, events: &[Event], size: Resources) -> Peak {
    let mut now = Resources::default();
    let (mut alive, mut vms) = (0_u64, 0);
    let mut instants = Vec::with_capacity(azure.requests.len());
    for (position, event) in events.iter().enumerate() {
        match event {
            Event::Leaves(request) => {
                now = now - azure.requests[*request].size;
                alive -= 1;
            }
            Event::Arrives(request) => {
                now = now + azure.requests[*request].size;
                alive += 1;
                instants.push((by_volume(now, size), position));
            }
        }
        vms = vms.max(alive);
    }
    let by_volume = instants.iter().map(|(bound, _)| *bound).max().unwrap_or(0);
    // Sort the points in the trace by the number of hosts that their load needs, highest first.
    // Ties go to the earlier point.
    instants.sort_by_key(|(bound, position)| (std::cmp::Reverse(*bound), *position));
    let mut chosen: Vec<usize> = Vec::new();
    for (_, position) in instants {
        if chosen.len() == PROGRAMMES {
            break;
        }
        if chosen.iter().all(|other| position.abs_diff(*other) >= MIN_EVENT_DISTANCE) {
            chosen.push(position);
        }
    }
    let bounds =
        chosen.into_iter().map(|at| packing::lower_bound(size, &alive_at(azure, &events[..=at])));
    let by_patterns = bounds.max().unwrap_or(0);
    Peak { bound: by_volume.max(by_patterns), by_volume, by_patterns, vms }
}

fn by_volume(taken: Resources, size: Resources) -> u64 {
    let cpu = taken.cpu.0.div_ceil(size.cpu.0.max(1));
    cpu.max(taken.memory.0.div_ceil(size.memory.0.max(1)))
}

fn alive_at(azure: &Azure, events: &[Event]) -> Vec<Resources> {
    let mut alive = vec![false; azure.requests.len()];
    for event in events {
        match event {
            Event::Arrives(request) => alive[*request] = true,
            Event::Leaves(request) => alive[*request] = false,
        }
    }
    let alive = azure.requests.iter().zip(alive).filter(|(_, alive)| *alive);
    alive.map(|(request, _)| request.size).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mix::host_size;
    use crate::trace::azure::Request;

    fn azure(rows: &[(u64, u64, Option<u64>)]) -> Azure {
        let requests = rows.iter().map(|&(arrives, cpus, lives)| Request {
            arrives,
            batch: 0,
            size: host_size(cpus as u32, 1),
            lives,
        });
        Azure { requests: requests.collect() }
    }

    #[test]
    fn peak_load_counts_only_vms_that_exist_at_same_time() {
        let azure = azure(&[(0, 6, Some(5)), (0, 6, Some(10)), (5, 6, None), (20, 6, None)]);
        let peak = peak(&azure, &azure.events(), host_size(10, 10));
        // Two VMs are alive at a time, and no two fit on one host.
        assert_eq!(peak, Peak { bound: 2, by_volume: 2, by_patterns: 2, vms: 2 });
    }

    #[test]
    fn replay_rejects_requests_only_when_hosts_are_too_few() {
        let rows: Vec<_> = (0..300).map(|at| (at, 1 + at % 4, Some(20 + at % 7))).collect();
        let azure = azure(&rows);
        let replayed = replay(&azure, &azure.events(), host_size(8, 64), 20, 8, 1).unwrap();
        assert_eq!((replayed.rejected, replayed.decisions), (0, 300));
        assert!(replayed.over.is_empty() && replayed.broken.is_none());
        let replayed = replay(&azure, &azure.events(), host_size(8, 64), 2, 8, 1).unwrap();
        assert!(replayed.rejected > 0 && replayed.first_rejection.is_some());
    }
}
