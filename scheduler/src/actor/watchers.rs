//! Tracks the watchers of the fleet on this replica.
//!
//! Guarantees: while a [`WatchGuard`] exists, every applied fleet is published immediately.
//!
//! Does not: publish. The state machine does, and checks here whether there is a watcher.

use berth_scheduler_core::fleet::Fleet;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use tokio::sync::watch;

/// Counts the live [`WatchGuard`]s.
#[derive(Clone, Debug, Default)]
pub struct Watchers(Arc<AtomicUsize>);

impl Watchers {
    pub fn enter(&self) -> WatchGuard {
        self.0.fetch_add(1, Ordering::AcqRel);
        WatchGuard(self.clone())
    }

    pub fn any(&self) -> bool {
        self.0.load(Ordering::Acquire) > 0
    }
}

/// A guard that makes the state machine publish every fleet change immediately, until the guard is
/// dropped.
#[derive(Debug)]
pub struct WatchGuard(Watchers);

impl Clone for WatchGuard {
    fn clone(&self) -> Self {
        self.0.enter()
    }
}

impl Drop for WatchGuard {
    fn drop(&mut self) {
        self.0.0.fetch_sub(1, Ordering::AcqRel);
    }
}

/// A watch receiver for the latest fleet applied on this replica.
#[derive(Clone, Debug)]
pub struct Fleets {
    fleet: watch::Receiver<Arc<Fleet>>,
    _watching: WatchGuard,
}

impl Fleets {
    pub(super) fn new(fleet: watch::Receiver<Arc<Fleet>>, watching: WatchGuard) -> Self {
        Self { fleet, _watching: watching }
    }
}

impl Deref for Fleets {
    type Target = watch::Receiver<Arc<Fleet>>;
    fn deref(&self) -> &Self::Target {
        &self.fleet
    }
}

impl DerefMut for Fleets {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.fleet
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn watcher_exists_until_last_guard_is_dropped() {
        let watchers = Watchers::default();
        assert!(!watchers.any());
        let one = watchers.enter();
        let other = one.clone();
        drop(one);
        assert!(watchers.any());
        drop(other);
        assert!(!watchers.any());
    }
}
