//! Shares the assessment of a cell's protection among threads.

use berth_scheduler_core::fleet::Fleet;
use berth_scheduler_core::whatif::protection::{Losses, Protection};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

const THREADS_MAX: usize = 4;
const VMS_PER_THREAD: usize = 1000;

/// Blocks. The result is incomplete once `is_cancelled` returns true.
pub fn assess(fleet: &Arc<Fleet>, is_cancelled: &(dyn Fn() -> bool + Sync)) -> Protection {
    let (losses, next) = (Losses::of(fleet, |_| true), AtomicUsize::new(0));
    let work = || {
        losses.judge(std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed)), is_cancelled)
    };
    let cores = thread::available_parallelism().map_or(1, usize::from);
    let threads = cores.min(THREADS_MAX).min(fleet.containers().len() / VMS_PER_THREAD);
    losses.protection(thread::scope(|scope| {
        let others: Vec<_> =
            (1..threads).flat_map(|_| thread::Builder::new().spawn_scoped(scope, work)).collect();
        let mut all = work();
        for other in others {
            all.extend(other.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)));
        }
        all
    }))
}
