//! Keeps logs from reading each other's entries through raft-engine's block cache.
//!
//! That cache is per thread, and its key is a file number and an offset, without the engine. So a thread reads for
//! one opened log only; reads for any other get a thread of their own. A scheduler opens its log once and never needs
//! that. Simulators, tests and tools that open several do.

use std::cell::Cell;
use std::sync::atomic::{AtomicU64, Ordering};

thread_local! {
    /// The log whose block this thread may have cached.
    static OWNER: Cell<Option<CacheUser>> = const { Cell::new(None) };
}

/// One opened log.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct CacheUser(u64);

impl CacheUser {
    pub fn new() -> CacheUser {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        CacheUser(NEXT.fetch_add(1, Ordering::Relaxed))
    }

    /// Runs a call of the engine that reads entries.
    pub fn read<T: Send>(self, call: impl FnOnce() -> T + Send) -> T {
        if OWNER.get().is_none_or(|owner| owner == self) {
            OWNER.set(Some(self));
            return call();
        }
        std::thread::scope(|scope| scope.spawn(call).join())
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }
}
