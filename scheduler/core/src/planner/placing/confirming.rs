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
    /// The fleet is confirmed current for all jobs up to this arrival number.
    confirmed: u64,
    /// A confirmation is in progress for the jobs up to this arrival number.
    requested: Option<u64>,
    waiting: Vec<PlacementAttempt>,
}

impl<R> PlacementWorker<R> {
    /// Whether the index is current enough to respond to this job. If not, the attempt is requeued
    /// after the next confirmation.
    pub(super) fn is_confirmed(&mut self, attempt: PlacementAttempt) -> bool {
        let Some(job) = self.jobs.get_mut(attempt.key) else { return false };
        if !self.limits.confirms || job.arrival <= self.confirming.confirmed {
            return true;
        }
        job.failure = PlaceFailure::NoLeader;
        self.confirming.waiting.push(attempt);
        false
    }

    /// Whether the caller should confirm freshness: get the cell's read index, follow a fleet that
    /// has reached it, and then call [`Self::confirm`]. Only one confirmation is in progress at a
    /// time.
    pub fn wants_confirmation(&mut self) -> bool {
        let wants = self.confirming.requested.is_none() && !self.confirming.waiting.is_empty();
        if wants {
            self.confirming.requested = Some(self.arrivals);
        }
        wants
    }

    /// Completes a confirmation. `Ok` means that the fleet includes everything committed before the
    /// confirmation was requested.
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
