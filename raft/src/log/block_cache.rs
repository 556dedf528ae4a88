//! Prevents logs from reading each other's entries through raft-engine's block cache.
//!
//! The cache is per thread. It is keyed by file number and offset, but not by engine. Each thread
//! therefore reads from only one open log, and reads from any other log run on a temporary thread.
//! Only simulators, tests and tools need this, because a scheduler opens its log once.

use std::cell::Cell;
use std::sync::atomic::{AtomicU64, Ordering};

thread_local! {
    /// The Raft log whose data may be in this thread's raft-engine block cache.
    static OWNER: Cell<Option<CacheUser>> = const { Cell::new(None) };
}

/// Identifies one open Raft log, to track whose data a thread's raft-engine block cache holds.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct CacheUser(u64);

impl CacheUser {
    pub fn new() -> CacheUser {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        CacheUser(NEXT.fetch_add(1, Ordering::Relaxed))
    }

    /// Runs a raft-engine call that reads entries. Uses a temporary thread if this thread's block
    /// cache may hold data of another log.
    pub fn read<T: Send>(self, call: impl FnOnce() -> T + Send) -> T {
        if OWNER.get().is_none_or(|owner| owner == self) {
            OWNER.set(Some(self));
            return call();
        }
        std::thread::scope(|scope| scope.spawn(call).join())
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }
}
