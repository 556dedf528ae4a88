//! Placement attempts that wait outside the queue, either for capacity (parked) or for pending
//! decisions to finish, and the events that requeue or end them.

use super::job::{AttemptClass, PlacementAttempt};
use super::slab::SlabKey;
use super::worker::{Now, PlacementWorker};

impl<R> PlacementWorker<R> {
    /// Refuses the unplaced items of requests whose time to wait for capacity has ended, and fails
    /// the requests whose deadline has passed.
    pub(super) fn end_waits(&mut self, now: Now) {
        while let Some((end, key)) = self.deadlines.first().copied().filter(|(at, _)| *at <= now.ms)
        {
            self.deadlines.remove(&(end, key));
            let Some(job) = self.jobs.get(key) else { continue };
            if job.deadline <= now.ms {
                self.give_up(key);
                continue;
            }
            self.deadlines.insert((job.deadline, key));
            for attempt in self.unpark(key) {
                self.refuse(attempt);
            }
        }
    }

    /// Requeues placement attempts that found no host while `Reserve` commands were in flight, once
    /// the outcomes of those commands are known.
    pub(super) fn requeue_tentative(&mut self) {
        let oldest = self.batches.keys().next().copied().unwrap_or(u64::MAX);
        let ready: Vec<PlacementAttempt> = self
            .tentative_refusals
            .extract_if(.., |(before, _)| *before <= oldest)
            .map(|(_, attempt)| attempt)
            .collect();
        for attempt in ready {
            self.queue(PlacementAttempt { refusals: attempt.refusals + 1, ..attempt });
        }
    }

    pub(super) fn requeue_parked(&mut self) {
        if self.parked.is_empty() {
            return;
        }
        for (_, attempt) in self.parked.take_retries(&self.requeue_triggers) {
            self.queue(PlacementAttempt { first_of_class: true, refusals: 0, ..attempt });
        }
    }

    /// Removes and returns all attempts of the placement request `key` that are waiting for free
    /// capacity.
    pub(super) fn unpark(&mut self, key: SlabKey) -> Vec<PlacementAttempt> {
        let Some(job) = self.jobs.get(key) else { return Vec::new() };
        let arrival = job.arrival;
        if job.is_whole() {
            return self
                .parked
                .remove(&AttemptClass::Whole(key), &(arrival, 0))
                .into_iter()
                .collect();
        }
        let mut found = Vec::new();
        for (position, item) in (0..).zip(&job.request.items) {
            if job.is_open(position) {
                let class = super::decide::class_of(job, item);
                found.extend(self.parked.remove(&class, &(arrival, position)));
            }
        }
        found
    }
}
