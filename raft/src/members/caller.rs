//! Classifies a replica that connects to this one, to decide whether it is admitted.

use berth_wire::planted::{self, Bug};

use super::Members;
use crate::options::ReplicaId;

/// The membership status of a connecting replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CallerStatus {
    Member,
    /// The local replica is waiting to join a group, and the caller is a member of a group.
    Inviter,
    /// The caller was removed and may not know it, so it must be notified. `at` is the index of the
    /// local membership.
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
