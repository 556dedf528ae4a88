//! Classifies a replica that connects to this one, to decide whether it is admitted.

use berth_wire::planted::{self, Bug};

use super::Members;
use crate::options::ReplicaId;

/// The membership status of a connecting replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CallerStatus {
    Member,
    /// We wait to join a group, and it is in one.
    Host,
    /// It is to be told, for it may not have heard; `at` is the entry that we know of.
    Removed {
        at: u64,
    },
    Stranger,
}

impl Members {
    pub(crate) fn caller_status(&self, caller: ReplicaId) -> CallerStatus {
        if self.is_empty() {
            CallerStatus::Host
        } else if self.contains(caller) {
            CallerStatus::Member
        } else if self.removed.contains_key(&caller) && !planted::is(Bug::RemovalUntold) {
            CallerStatus::Removed { at: self.at }
        } else {
            CallerStatus::Stranger
        }
    }
}
