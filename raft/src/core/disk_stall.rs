//! A leader whose disk hangs transfers leadership.
//!
//! The other replicas can commit without its disk, but the leader applies only entries that it has
//! persisted. While it leads, no client gets a response.

use raft::StateRole;

use super::Core;
use crate::machine::StateMachine;

/// Number of election timeouts for which the leader's disk may stall, while the other replicas keep
/// committing, before the leader transfers leadership.
const STALL_LIMIT: usize = 2;

/// Detects a stalled local disk: counts the ticks during which the last persisted log index has not
/// advanced although later entries are committed.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct DiskStall {
    persisted: u64,
    ticks: usize,
}

impl DiskStall {
    /// Records one Raft tick. Returns `true` once for every `limit` consecutive ticks in which the
    /// disk has stalled.
    fn tick(&mut self, persisted: u64, committed: u64, limit: usize) -> bool {
        if persisted != self.persisted || persisted >= committed {
            *self = DiskStall { persisted, ticks: 0 };
            return false;
        }
        self.ticks += 1;
        let is_stalled = self.ticks >= limit;
        if is_stalled {
            self.ticks = 0;
        }
        is_stalled
    }
}

impl<M: StateMachine> Core<M> {
    /// Transfers leadership if the local disk has stalled. Call it on each tick.
    pub(super) fn check_own_disk(&mut self) {
        let log = &self.node.raft.raft_log;
        let (persisted, committed) = (log.persisted, log.committed);
        let limit = STALL_LIMIT * self.options.election_ticks;
        let is_stalled = self.progress.disk_stall.tick(persisted, committed, limit);
        if is_stalled && self.node.raft.state == StateRole::Leader {
            tracing::error!(
                id = self.options.id,
                persisted,
                committed,
                "this replica's disk writes have stalled, so it is transferring leadership; check \
                 the disk that holds its data directory"
            );
            let voters = self.members.current().voters.clone();
            self.hand_over(&voters);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stall_is_reported_only_if_disk_lags_commit_index_and_makes_no_progress() {
        let mut stall = DiskStall::default();
        // The disk is slow but makes progress.
        assert!((1..50).all(|entry| !stall.tick(entry / 3, entry + 9, 4)));
        // The disk is idle: all committed entries are persisted.
        assert!((0..50).all(|_| !stall.tick(16, 16, 4)));
        let reported: Vec<bool> = (0..9).map(|_| stall.tick(16, 17, 4)).collect();
        assert_eq!(reported.iter().filter(|reported| **reported).count(), 2);
        assert!(reported[3] && reported[7]);
    }
}
