//! Runs many seeds on all cores and reports them in order.

use super::{Options, SimulationReport, Trace, run};
use berth_wire::planted;
use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::channel;
use std::time::Duration;

/// Runs every seed and tells of each; answers how long it took. Ends early once `tell` says false.
pub fn run_many(
    seeds: Range<u64>,
    steps: u64,
    tell: impl FnMut(SimulationReport) -> bool,
) -> Result<Duration, berth_metrics::Error> {
    run_many_of(run, seeds, steps, tell)
}

pub(super) fn run_many_of(
    run: fn(Options, Trace) -> Result<SimulationReport, berth_metrics::Error>,
    seeds: Range<u64>,
    steps: u64,
    mut tell: impl FnMut(SimulationReport) -> bool,
) -> Result<Duration, berth_metrics::Error> {
    let began = crate::clock::now();
    let (next, mut due) = (AtomicU64::new(seeds.start), seeds.start);
    let threads = std::thread::available_parallelism().map_or(1, NonZeroUsize::get);
    let told: Result<(), berth_metrics::Error> = std::thread::scope(|scope| {
        let (reports, told) = channel();
        for _ in 0..threads {
            let (reports, next) = (reports.clone(), &next);
            let plant = planted::carried();
            scope.spawn(move || {
                plant();
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= seeds.end {
                        return;
                    }
                    let report = run(Options { seed, steps }, Trace::default());
                    // Nobody listens once it has ended early.
                    if reports.send((seed, report)).is_err() {
                        return;
                    }
                }
            });
        }
        drop(reports);
        let mut early = BTreeMap::new();
        for (seed, report) in told {
            early.insert(seed, report?);
            while let Some(report) = early.remove(&due) {
                due += 1;
                if !tell(report) {
                    return Ok(());
                }
            }
        }
        Ok(())
    });
    told.map(|()| began.elapsed())
}
