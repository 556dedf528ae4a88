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
    /// The fleet is as new as jobs up to this arrival may expect.
    confirmed: u64,
    /// The caller finds out for jobs up to this arrival.
    asked: Option<u64>,
    waiting: Vec<PlacementAttempt>,
}

impl<R> PlacementWorker<R> {
    /// Whether what the mirror says counts for this job. If not yet, the attempt comes again once it does.
    pub(super) fn is_confirmed(&mut self, attempt: PlacementAttempt) -> bool {
        let Some(job) = self.jobs.get_mut(attempt.key) else { return false };
        if !self.limits.confirms || job.arrival <= self.confirming.confirmed {
            return true;
        }
        job.trouble = PlaceFailure::NoLeader;
        self.confirming.waiting.push(attempt);
        false
    }

    /// Whether the caller is to find out how far the cell is, and to follow a fleet that is as far
    /// before it calls [`Self::confirm`]. It is asked one at a time.
    pub fn wants_confirmation(&mut self) -> bool {
        let wants = self.confirming.asked.is_none() && !self.confirming.waiting.is_empty();
        if wants {
            self.confirming.asked = Some(self.arrivals);
        }
        wants
    }

    /// The fleets from now on are as new as the cell was when it was asked for that, or why nobody knows.
    pub fn confirm(&mut self, outcome: &Result<(), PlaceFailure>) {
        let Some(asked) = self.confirming.asked.take() else { return };
        if outcome.is_ok() {
            self.confirming.confirmed = asked;
        }
        for attempt in std::mem::take(&mut self.confirming.waiting) {
            let Some(job) = self.jobs.get_mut(attempt.key) else { continue };
            if job.arrival > asked {
                self.confirming.waiting.push(attempt);
                continue;
            }
            match outcome {
                Ok(()) => {
                    job.trouble = PlaceFailure::Full;
                    self.queue(attempt);
                }
                Err(trouble) => {
                    job.trouble = trouble.clone();
                    self.give_up(attempt.key);
                }
            }
        }
    }
}
