//! Decides when sessions are notified of changed assignments.
//!
//! An update costs the leader and the node about the same whether it has one change or ten. In a
//! burst, changes are therefore batched until the next tick, or until the log is quiet.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Number of assignment updates per dispatcher tick that are sent to nodes immediately. Further
/// updates are delayed and batched.
const IMMEDIATE_MAX: usize = 128;
/// Time without a new Raft log entry after which a burst of changes counts as ended, provided that
/// fewer than [`BACKLOG`] VMs wait for a placement.
pub const QUIET: Duration = Duration::from_millis(15);
pub const BACKLOG: usize = 32;

#[derive(Debug, Default)]
pub struct Batching {
    sent: usize,
    /// Whether a timer is set to check if the burst of log entries has ended.
    pub is_waiting: bool,
}

impl Batching {
    /// Counts `count` assignment updates against this tick's limit, and returns whether they may be
    /// sent to the nodes immediately.
    pub fn admits(&mut self, count: usize) -> bool {
        let admitted = self.sent < IMMEDIATE_MAX;
        self.sent = self.sent.saturating_add(count);
        admitted
    }

    /// Resets the count of assignment updates sent to nodes, so that the updates held back by
    /// `IMMEDIATE_MAX` can be sent.
    pub fn release(&mut self) {
        self.sent = 0;
    }
}

/// The updates that a session owes its node, and whether the node was heard. The dispatcher and the session share this.
#[derive(Debug, Default)]
pub struct DueUpdates {
    is_refresh_queued: AtomicBool,
    is_directory_deferred: AtomicBool,
    was_active: AtomicBool,
}

impl DueUpdates {
    /// Calls `post` unless the session's mailbox has a refresh already, and returns whether it has one
    /// now. A session handles its whole mailbox before its node's reports, so repeated refreshes would
    /// delay a busy leader's sessions more with every round.
    pub fn queue_refresh(&self, post: impl FnOnce() -> bool) -> bool {
        let is_queued = self.is_refresh_queued.swap(true, Ordering::AcqRel) || post();
        if !is_queued {
            self.is_refresh_queued.store(false, Ordering::Release);
        }
        is_queued
    }

    /// The session calls this before it reads the fleet for a refresh.
    pub fn begin_refresh(&self) {
        self.is_refresh_queued.swap(false, Ordering::AcqRel);
    }

    /// Makes the session send its network changes with the next heartbeat.
    pub fn defer_directory(&self) {
        self.is_directory_deferred.store(true, Ordering::Release);
    }

    /// Records a message from the node. Unlike a mailbox, this has no queue and is never full.
    pub fn record_activity(&self) {
        self.was_active.store(true, Ordering::Relaxed);
    }

    pub fn take_activity(&self) -> bool {
        self.was_active.swap(false, Ordering::Relaxed)
    }

    pub fn take_deferred_directory(&self) -> bool {
        self.is_directory_deferred.swap(false, Ordering::Acquire)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn session_has_at_most_one_queued_refresh_and_a_failed_post_is_repeated() {
        let due = DueUpdates::default();
        let queue = |is_accepted| {
            let mut was_posted = false;
            let is_queued = due.queue_refresh(|| {
                was_posted = true;
                is_accepted
            });
            (was_posted, is_queued)
        };
        assert_eq!([false, true, true].map(queue), [(true, false), (true, true), (false, true)]);
        due.begin_refresh();
        assert_eq!(queue(true), (true, true));
    }

    #[test]
    fn assignment_updates_are_delayed_only_in_burst_and_released_together() {
        let mut batching = Batching::default();
        assert!((0..IMMEDIATE_MAX).all(|_| batching.admits(1)));
        assert!(!batching.admits(1));
        batching.release();
        assert!(batching.admits(10_000));
        assert!(!batching.admits(1));
    }
}
