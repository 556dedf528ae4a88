//! Decides when sessions are notified of changed assignments.
//!
//! An update costs the leader and the node about the same whether it has one change or ten. In a
//! burst, changes are therefore batched until the next tick, or until the log is quiet.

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

#[cfg(test)]
mod tests {
    use super::*;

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
