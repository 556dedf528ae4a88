//! Classifies a replica that connects to this one, to decide whether it is admitted.

use berth_wire::planted::{self, Bug};

use super::Members;
use crate::options::ReplicaId;

/// The membership status of a connecting replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CallerStatus {
    Member,
    /// The local replica is waiting to join a Raft group, and the connecting replica, which belongs
    /// to a group, may be adding it.
    Inviter,
    /// The connecting replica was removed from the group and may not know it, so it must be
    /// notified. `at` is the log index of the local replica's current membership.
    Removed {
        at: u64,
    },
    NonMember,
}

impl Members {
    pub(crate) fn caller_status(&self, caller: ReplicaId) -> CallerStatus {
        if self.is_empty() {
            CallerStatus::Inviter
        } else if self.contains(caller) {
            CallerStatus::Member
        } else if self.removed.contains_key(&caller) && !planted::is(Bug::RemovalUntold) {
            CallerStatus::Removed { at: self.at }
        } else {
            CallerStatus::NonMember
        }
    }
}
