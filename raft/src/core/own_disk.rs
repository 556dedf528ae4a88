//! A leader whose disk hangs transfers leadership.
//!
//! The other replicas can commit without its disk, but the leader applies only entries that it has
//! persisted. While it leads, no client gets a response.

use raft::StateRole;

use super::Core;
use crate::machine::StateMachine;

/// Election timeouts for which the leader's disk may stall while the other replicas keep
/// committing.
const STALL_LIMIT: usize = 2;

/// Measures how long the newest entry on disk has stayed the same while newer entries were
/// committed.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct DiskStall {
    persisted: u64,
    ticks: usize,
}

impl DiskStall {
    /// Advances by one tick. Returns `true` once for every `limit` ticks of an uninterrupted stall.
    fn tick(&mut self, persisted: u64, committed: u64, most: usize) -> bool {
        if persisted != self.persisted || persisted >= committed {
            *self = DiskStall { persisted, ticks: 0 };
            return false;
        }
        self.ticks += 1;
        let is_long = self.ticks >= most;
        if is_long {
            self.ticks = 0;
        }
        is_long
    }
}

impl<M: StateMachine> Core<M> {
    /// Transfers leadership if the local disk has stalled. Call it on each tick.
    pub(super) fn check_own_disk(&mut self) {
        let log = &self.node.raft.raft_log;
        let (persisted, committed) = (log.persisted, log.committed);
        let most = STALL_LIMIT * self.options.election_ticks;
        let is_long = self.progress.standstill.tick(persisted, committed, most);
        if is_long && self.node.raft.state == StateRole::Leader {
            tracing::error!(
                id = self.options.id,
                persisted,
                committed,
                "this replica's disk writes have stalled, so it is transferring leadership; check \
                 the disk that holds its data directory"
            );
            let voters = self.members.now().voters.clone();
            self.hand_over(&voters);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_disk_that_stands_still_behind_the_others_is_given_up() {
        let mut standstill = DiskStall::default();
        // The disk is slow but makes progress.
        assert!((1..50).all(|entry| !standstill.tick(entry / 3, entry + 9, 4)));
        // The disk is idle: all committed entries are persisted.
        assert!((0..50).all(|_| !standstill.tick(16, 16, 4)));
        let said: Vec<bool> = (0..9).map(|_| standstill.tick(16, 17, 4)).collect();
        assert_eq!(said.iter().filter(|said| **said).count(), 2);
        assert!(said[3] && said[7]);
    }
}
