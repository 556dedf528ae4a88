//! Freshness of refusals.
//!
//! A reservation goes through the log, which validates it. Refusals and dry runs come from this
//! replica's own fleet, which is stale if the replica lags or is partitioned. They therefore wait
//! until the caller has confirmed that the replica is current, and are then decided again. One
//! confirmation covers all earlier requests.

use super::job::PlacementAttempt;
use super::request::PlaceFailure;
use super::worker::PlacementWorker;

#[derive(Debug, Default)]
pub(super) struct Confirming {
    /// Sequence number of the latest placement request for which this replica's fleet is confirmed
    /// up to date. Covers all earlier requests too.
    confirmed: u64,
    /// Sequence number of the latest placement request that the running check of this replica's
    /// freshness covers, if a check is running.
    requested: Option<u64>,
    waiting: Vec<PlacementAttempt>,
}

impl<R> PlacementWorker<R> {
    /// Whether this replica's fleet is confirmed to include everything committed before the
    /// attempt's request arrived. If not, the attempt is requeued after the next confirmation.
    pub(super) fn is_confirmed(&mut self, attempt: PlacementAttempt) -> bool {
        let Some(job) = self.jobs.get_mut(attempt.key) else { return false };
        if !self.limits.confirms || job.arrival <= self.confirming.confirmed {
            return true;
        }
        job.failure = PlaceFailure::NoLeader;
        self.confirming.waiting.push(attempt);
        false
    }

    /// Whether the caller should confirm that this replica is up to date: get the cell's Raft read
    /// index, pass the worker a fleet that has reached it, and then call [`Self::confirm`]. Only
    /// one confirmation is in progress at a time.
    pub fn wants_confirmation(&mut self) -> bool {
        let wants = self.confirming.requested.is_none() && !self.confirming.waiting.is_empty();
        if wants {
            self.confirming.requested = Some(self.arrivals);
        }
        wants
    }

    /// Records the outcome of a check that this replica is up to date. `Ok` means that the fleet
    /// includes everything committed before the check was requested.
    pub fn confirm(&mut self, outcome: &Result<(), PlaceFailure>) {
        let Some(requested) = self.confirming.requested.take() else { return };
        if outcome.is_ok() {
            self.confirming.confirmed = requested;
        }
        for attempt in std::mem::take(&mut self.confirming.waiting) {
            let Some(job) = self.jobs.get_mut(attempt.key) else { continue };
            if job.arrival > requested {
                self.confirming.waiting.push(attempt);
                continue;
            }
            match outcome {
                Ok(()) => {
                    job.failure = PlaceFailure::Full;
                    self.queue(attempt);
                }
                Err(failure) => {
                    job.failure = failure.clone();
                    self.give_up(attempt.key);
                }
            }
        }
    }
}
