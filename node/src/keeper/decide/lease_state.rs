//! The state of the keeper's lease on one datastore.
//!
//! Guarantees:
//! - A renewal is valid from its start time, but only after the write has succeeded and the fences
//!   have been read.
//! - A write that may have happened counts against the keeper at once, because a witness may read a
//!   shorter lease whose write never returns.

use super::{KeeperPolicy, LeaseState, Renewal};
use berth_model::availability::FenceNumber;
use berth_model::availability::witness::Fence;
use berth_node_base::clock::Millis;

/// Interval between renewals of a datastore lease, capped at a fifth of the lease duration.
const PERIOD: Millis = 1_000;
/// Delay before retrying a failed renewal.
const RETRY: Millis = 250;
/// An exactly-one run is frozen this long before the lease on one of its datastores expires. Capped
/// at two fifths of the lease duration.
const MARGIN: Millis = 2_000;

/// The keeper's view of its own lease on one datastore.
#[derive(Clone, Debug, Default)]
pub(super) struct OwnLeaseState {
    /// Whether an exactly-one run has a disk on this datastore.
    pub is_needed: bool,
    last: Option<RenewalAttempt>,
    /// Start time of the last successful renewal.
    renewed: Option<Millis>,
    /// Time from which the keeper treats the lease as invalid: a safety margin before the lease
    /// expires.
    lapses: Millis,
    /// Earliest time at which a witness could see the lease expire.
    ends: Millis,
    /// The fences found by the last successful renewal.
    fences: Vec<FenceNumber>,
}

/// The latest attempt to renew the lease, in progress or finished.
#[derive(Clone, Debug)]
struct RenewalAttempt {
    renewal: Renewal,
    started_at: Millis,
    outcome: LeaseWriteOutcome,
}

/// The result of a renewal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LeaseWriteOutcome {
    Open,
    Counted,
    Failed,
}

impl OwnLeaseState {
    /// Starts `renewal` if a renewal is due, and returns whether it was started.
    pub fn begin(&mut self, renewal: &Renewal, now: Millis) -> bool {
        let is_due = self.last.as_ref().is_none_or(|last| {
            let waited = now.saturating_sub(last.started_at);
            match (last.outcome, last.renewal.lease_ms) {
                (LeaseWriteOutcome::Open, _) | (LeaseWriteOutcome::Counted, None) => false,
                (LeaseWriteOutcome::Failed, _) => waited >= RETRY,
                (LeaseWriteOutcome::Counted, Some(lease_ms)) => {
                    last.renewal != *renewal || waited >= PERIOD.min(lease_ms / 5)
                }
            }
        });
        if is_due {
            let (lapses, ends) = deadlines(renewal, now);
            (self.lapses, self.ends) = (self.lapses.min(lapses), self.ends.min(ends));
            let renewal = renewal.clone();
            self.last =
                Some(RenewalAttempt { renewal, started_at: now, outcome: LeaseWriteOutcome::Open });
        }
        is_due
    }

    pub fn end(&mut self, fences: Option<&[Fence]>) {
        let Some(last) = self.last.as_mut().filter(|last| last.outcome == LeaseWriteOutcome::Open)
        else {
            return;
        };
        let Some(fences) = fences else {
            last.outcome = LeaseWriteOutcome::Failed;
            return;
        };
        last.outcome = LeaseWriteOutcome::Counted;
        (self.lapses, self.ends) = deadlines(&last.renewal, last.started_at);
        self.renewed = Some(last.started_at);
        self.fences = fences.iter().map(|fence| fence.number).collect();
    }

    pub fn is_valid(&self, now: Millis) -> bool {
        now < self.lapses
    }

    pub fn ends(&self) -> Millis {
        self.ends
    }

    pub fn was_renewed(&self) -> bool {
        self.renewed.is_some()
    }

    pub fn has(&self, fence: FenceNumber) -> bool {
        self.fences.contains(&fence)
    }

    /// Returns the lease's health. `keeper_started_at` is the keeper's start time.
    pub fn state(
        &self,
        policy: &KeeperPolicy,
        keeper_started_at: Millis,
        now: Millis,
    ) -> LeaseState {
        let age = now.saturating_sub(self.renewed.unwrap_or(keeper_started_at));
        let is_gone = if self.was_renewed() { !self.is_valid(now) } else { age >= policy.lease_ms };
        if is_gone {
            LeaseState::Gone
        } else if !self.was_renewed() {
            LeaseState::Starting
        } else if age >= policy.slow_after_ms {
            LeaseState::Slow
        } else {
            LeaseState::Kept
        }
    }
}

/// Returns the time from which the keeper treats the lease as invalid, and the time at which the
/// lease expires. Both are `Millis::MAX` for a withdrawn lease.
fn deadlines(renewal: &Renewal, started_at: Millis) -> (Millis, Millis) {
    renewal.lease_ms.map_or((Millis::MAX, Millis::MAX), |lease_ms| {
        let ends = started_at.saturating_add(lease_ms);
        (ends - MARGIN.min(lease_ms / 5 * 2), ends)
    })
}
