//! Runs many seeds on all cores and reports them in order.

use super::{Options, SimulationReport, Trace, run};
use berth_wire::planted;
use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::channel;
use std::time::Duration;

/// Runs every seed and passes each report to `on_report`, stopping early if it returns false.
/// Returns the elapsed time.
pub fn run_many(
    seeds: Range<u64>,
    steps: u64,
    on_report: impl FnMut(SimulationReport) -> bool,
) -> Result<Duration, berth_metrics::Error> {
    run_many_of(run, seeds, steps, on_report)
}

pub(super) fn run_many_of(
    run: fn(Options, Trace) -> Result<SimulationReport, berth_metrics::Error>,
    seeds: Range<u64>,
    steps: u64,
    mut on_report: impl FnMut(SimulationReport) -> bool,
) -> Result<Duration, berth_metrics::Error> {
    let (started, mut failure) = (crate::clock::now(), None);
    let run = |seed| run(Options { seed, steps }, Trace::default());
    in_parallel(seeds, run, |report| match report {
        Ok(report) => on_report(report),
        Err(error) => {
            failure = Some(error);
            false
        }
    });
    failure.map_or_else(|| Ok(started.elapsed()), Err)
}

/// Passes the results to `take` in the order of their seeds, until it returns false.
pub(super) fn in_parallel<T: Send>(
    seeds: Range<u64>,
    run: impl Fn(u64) -> T + Sync,
    mut take: impl FnMut(T) -> bool,
) {
    let (next, mut due) = (AtomicU64::new(seeds.start), seeds.start);
    let threads = std::thread::available_parallelism().map_or(1, NonZeroUsize::get);
    std::thread::scope(|scope| {
        let (sender, results) = channel();
        for _ in 0..threads {
            let (sender, next, run) = (sender.clone(), &next, &run);
            let plant = planted::carried();
            scope.spawn(move || {
                plant();
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    // Stop when no seeds are left, or when the send fails because the caller
                    // stopped early and dropped the receiver.
                    if seed >= seeds.end || sender.send((seed, run(seed))).is_err() {
                        return;
                    }
                }
            });
        }
        drop(sender);
        let mut out_of_order = BTreeMap::new();
        for (seed, result) in results {
            out_of_order.insert(seed, result);
            while let Some(result) = out_of_order.remove(&due) {
                due += 1;
                if !take(result) {
                    return;
                }
            }
        }
    });
}
