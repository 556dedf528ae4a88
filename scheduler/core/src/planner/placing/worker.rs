//! The placement worker: owns a queue of jobs and a placement index, and processes them in turns.

use super::commands::{BatchBuilder, ReserveBatch, ReserveProposal};
use super::confirming::Confirming;
use super::explaining::ExplainQueue;
use super::job::{AttemptClass, AttemptOrder, JobUnit, PlacementAttempt, PlacementJob};
use super::limits::WorkerLimits;
use super::request::{PlaceAnswer, PlaceBatch, PlaceFailure, PlaceMode, PlacedItem};
use super::slab::{Slab, SlabKey};
use crate::fleet::Fleet;
use crate::placement::PlacementIndex;
use crate::planner::fair::FairQueue;
use crate::planner::parked::Parked;
use crate::planner::requeue::RequeueTriggers;
use berth_model::{EndpointId, Explanation, Rejection, Timestamp};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The current time on the local and the leader's clock.
#[derive(Clone, Copy, Debug)]
pub struct Now {
    /// Milliseconds on a monotonic clock.
    pub ms: u64,
    /// Estimate of the leader's time, for the command deadlines that the state machine checks.
    pub leader: Timestamp,
}

/// Counters of a placement worker's activity since they were last read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WorkerCounts {
    /// Number of placement decisions made, including retries.
    pub decided: u64,
    /// Number of reservations that the state machine created.
    pub held: u64,
    /// Number of placements returned by dry runs.
    pub told: u64,
    /// Number of items that were refused without a further retry.
    pub refused: u64,
    /// Decisions that the state machine rejected because of a concurrent change.
    pub conflicts: u64,
}

/// The reply channel of a finished placement request, and the response to send on it.
pub type FinishedJob<R> = (R, Result<PlaceAnswer, PlaceFailure>);

/// Decides placement requests. See the module documentation.
#[derive(Debug)]
pub struct PlacementWorker<R> {
    pub(super) limits: WorkerLimits,
    pub(super) index: Option<PlacementIndex>,
    /// True if the placement index still counts the capacity of decisions that are no longer
    /// pending. The next sync of the index releases it.
    pub(super) stale: bool,
    pub(super) jobs: Slab<PlacementJob<R>>,
    pub(super) arrivals: u64,
    queue: FairQueue<AttemptOrder, PlacementAttempt>,
    /// Placement attempts that found no host while `Reserve` commands were in flight, each with a
    /// command number. An attempt is retried once all commands with lower numbers have an outcome.
    pub(super) tentative_refusals: Vec<(u64, PlacementAttempt)>,
    pub(super) parked: Parked<AttemptClass, AttemptOrder, PlacementAttempt>,
    pub(super) requeue_triggers: RequeueTriggers,
    /// Next timeout of each placement request, in milliseconds: the end of its wait for capacity,
    /// or its deadline.
    pub(super) deadlines: BTreeSet<(u64, SlabKey)>,
    pub(super) batches: BTreeMap<u64, ReserveBatch>,
    pub(super) next_batch: u64,
    pub(super) paused_until: u64,
    pub(super) explaining: ExplainQueue,
    pub(super) confirming: Confirming,
    pub(super) proposals: Vec<ReserveProposal>,
    done: Vec<FinishedJob<R>>,
    pub(super) counts: WorkerCounts,
}

impl<R> PlacementWorker<R> {
    pub fn new(limits: WorkerLimits) -> Self {
        Self {
            limits,
            index: None,
            stale: false,
            jobs: Slab::default(),
            arrivals: 0,
            queue: FairQueue::default(),
            tentative_refusals: Vec::new(),
            parked: Parked::default(),
            requeue_triggers: RequeueTriggers::default(),
            deadlines: BTreeSet::new(),
            batches: BTreeMap::new(),
            next_batch: 0,
            paused_until: 0,
            explaining: ExplainQueue::default(),
            confirming: Confirming::default(),
            proposals: Vec::new(),
            done: Vec::new(),
            counts: WorkerCounts::default(),
        }
    }

    /// Accepts a job, which gets a response by `deadline`. Items that do not fit wait for capacity
    /// until `wait_until`. Both times are on the clock of `Now::ms`.
    pub fn submit(&mut self, request: PlaceBatch, reply: R, deadline: u64, wait_until: u64) {
        if let Some(failure) = self.validation_error(&request) {
            self.done.push((reply, Err(failure)));
            return;
        }
        if request.items.is_empty() {
            let revision_index = self.index.as_ref().map_or(0, |index| index.fleet().index());
            let answer = PlaceAnswer { revision_index, items: Vec::new(), blocker: None };
            self.done.push((reply, Ok(answer)));
            return;
        }
        self.arrivals += 1;
        let job =
            PlacementJob::new(request, reply, deadline, wait_until.min(deadline), self.arrivals);
        let (is_whole, items) = (job.is_whole(), job.request.items.len());
        let first_end = if wait_until > 0 { job.wait_until } else { deadline };
        let key = self.jobs.insert(job);
        self.deadlines.insert((first_end, key));
        if is_whole {
            self.queue(PlacementAttempt::new(key, JobUnit::Whole));
            return;
        }
        for item in (0..).take(items) {
            self.queue(PlacementAttempt::new(key, JobUnit::Item(item)));
        }
    }

    fn validation_error(&self, request: &PlaceBatch) -> Option<PlaceFailure> {
        let invalid = |what: &str, value: String, rule: String| {
            let what = what.to_owned();
            Some(PlaceFailure::Rejected(Rejection::Invalid { what, value, rule }))
        };
        let shapes = request.wishes.len();
        if let Some(item) = request.items.iter().find(|item| item.wish as usize >= shapes) {
            let rule = format!("the request has {shapes} shapes, numbered from 0");
            return invalid("shape index", item.wish.to_string(), rule);
        }
        let PlaceMode::Hold { hold_ms } = request.mode else { return None };
        let max_hold_ms = self.limits.max_hold_ms?;
        if hold_ms.is_some_and(|hold_ms| hold_ms <= max_hold_ms) {
            return None;
        }
        let value = hold_ms.map_or("no limit".to_owned(), |hold_ms| format!("{hold_ms} ms"));
        invalid(
            "reservation hold time",
            value,
            format!("must be at most {max_hold_ms} ms in this cell"),
        )
    }

    /// Syncs with `fleet` and decides the queued items. Collect the results with
    /// [`Self::take_proposals`], [`Self::take_done`] and [`Self::next_explanation`].
    pub fn turn(&mut self, fleet: &Arc<Fleet>, now: Now) {
        self.follow(fleet);
        self.end_waits(now);
        self.requeue_tentative();
        self.requeue_parked();
        if now.ms >= self.paused_until {
            self.decide(now);
        }
    }

    /// Returns the commands that the caller must propose.
    pub fn take_proposals(&mut self) -> Vec<ReserveProposal> {
        std::mem::take(&mut self.proposals)
    }

    pub fn take_done(&mut self) -> Vec<FinishedJob<R>> {
        std::mem::take(&mut self.done)
    }

    pub fn take_counts(&mut self) -> WorkerCounts {
        std::mem::take(&mut self.counts)
    }

    /// Number of jobs that have no response yet.
    pub fn jobs(&self) -> usize {
        self.jobs.len()
    }

    /// Number of attempts that are queued for a decision.
    pub fn queued(&self) -> usize {
        self.queue.len()
    }

    pub fn commands_under_way(&self) -> usize {
        self.batches.len()
    }

    /// Whether any attempt is waiting for capacity, in which case the worker must run after a fleet
    /// change.
    pub fn has_parked_attempts(&self) -> bool {
        !self.parked.is_empty()
    }

    /// The time in milliseconds at which [`Self::turn`] must be called next, even if no request or
    /// result arrives.
    pub fn next_turn(&self, now: Now) -> Option<u64> {
        let end = self.deadlines.first().map(|(end, _)| *end);
        let decide = self.may_decide().then(|| self.paused_until.max(now.ms));
        end.into_iter().chain(decide).min()
    }

    /// Fails all jobs because the scheduler is shutting down.
    pub fn stop(&mut self) {
        for key in self.jobs.keys().collect::<Vec<_>>() {
            if let Some(job) = self.jobs.get_mut(key) {
                job.failure = PlaceFailure::Stopped;
            }
            self.give_up(key);
        }
    }

    /// Frees the placement index if the worker is idle, because the index takes as much memory as
    /// the fleet.
    pub fn rest(&mut self) {
        if self.jobs.len() == 0 && self.batches.is_empty() {
            self.index = None;
        }
    }

    /// Drops the jobs whose clients have stopped waiting.
    pub fn retain(&mut self, alive: impl Fn(&R) -> bool) {
        for key in self.jobs.keys().collect::<Vec<_>>() {
            if self.jobs.get(key).is_some_and(|job| !alive(&job.reply)) {
                self.unpark(key);
                self.remove(key);
            }
        }
    }

    /// Updates the placement index to `fleet`. Builds the index if there are jobs and it does not
    /// exist.
    pub fn follow(&mut self, fleet: &Arc<Fleet>) {
        if self.jobs.len() == 0 && self.index.is_none() {
            return;
        }
        if self.index.as_ref().is_some_and(|index| index.fleet().index() >= fleet.index()) {
            self.refresh();
            return;
        }
        self.settle_reflected_batches(fleet);
        match &mut self.index {
            Some(index) => {
                // Record the fleet's changes only if a refused placement is waiting for a change to
                // trigger its retry.
                if !self.parked.is_empty() || !self.tentative_refusals.is_empty() {
                    self.requeue_triggers.note(index.fleet(), fleet);
                }
                index.sync(fleet);
            }
            none @ None => *none = Some(PlacementIndex::new(Arc::clone(fleet))),
        }
        self.stale = false;
    }

    /// Resyncs the placement index if it still counts the capacity of decisions that are no longer
    /// pending.
    pub(super) fn refresh(&mut self) {
        if !std::mem::take(&mut self.stale) {
            return;
        }
        if let Some(index) = &mut self.index {
            let fleet = Arc::clone(index.fleet());
            index.sync(&fleet);
        }
    }

    /// Whether to place the queued items now or let the queue grow. A few large `Reserve` commands
    /// cost far less than many small ones, because each is replicated, synced and applied
    /// separately. So once `small_batches` commands are in flight, the next command waits until it
    /// would hold as many items as all in-flight commands together. The delay is bounded by the
    /// latency of those commands.
    fn may_decide(&self) -> bool {
        let in_flight = self.batches.len();
        let items = || self.batches.values().map(ReserveBatch::len).sum();
        !self.queue.is_empty()
            && in_flight < self.limits.batches
            && (in_flight < self.limits.small_batches || self.queue.len() >= items())
    }

    fn decide(&mut self, now: Now) {
        if !self.may_decide() {
            return;
        }
        let mut left = self.limits.turn_items;
        let mut builder = BatchBuilder::default();
        while left > 0 && self.batches.len() < self.limits.batches {
            let Some((_, attempt)) = self.queue.pop() else { break };
            match attempt.unit {
                JobUnit::Item(item) => {
                    left -= 1;
                    self.decide_item(attempt, item, &mut builder, now);
                    if builder.len() >= self.limits.batch_items
                        || builder.bytes() >= self.limits.batch_bytes
                    {
                        self.dispatch(std::mem::take(&mut builder), None, now);
                    }
                }
                JobUnit::Whole => {
                    let items = self.jobs.get(attempt.key).map_or(0, |job| job.request.items.len());
                    left = left.saturating_sub(items.max(1));
                    self.decide_whole(attempt, builder.len() > 0, now);
                }
            }
        }
        self.dispatch(builder, None, now);
    }

    /// Queues a placement attempt, ordered by its priority, its endpoint and the age of its
    /// request.
    pub(super) fn queue(&mut self, attempt: PlacementAttempt) {
        let Some(job) = self.jobs.get(attempt.key) else { return };
        let (priority, endpoint, position) = match attempt.unit {
            JobUnit::Item(item) => {
                let request = job.request.items[item as usize];
                (job.spec(request.wish).demand.priority, request.endpoint, item)
            }
            JobUnit::Whole => {
                let first = job.request.items.first();
                (job.priority(), first.map_or(EndpointId::SYSTEM, |item| item.endpoint), 0)
            }
        };
        self.queue.push(priority, endpoint, (job.arrival, position), attempt);
    }

    pub(super) fn answer_item(
        &mut self,
        key: SlabKey,
        item: u32,
        answer: Result<PlacedItem, Box<Explanation>>,
        revision: u64,
    ) {
        let Some(job) = self.jobs.get_mut(key) else { return };
        job.raise_revision(revision);
        if job.answer(item, answer) {
            self.finish(key);
        }
    }

    /// Completes a job whose items all have a result.
    pub(super) fn finish(&mut self, key: SlabKey) {
        if let Some(job) = self.remove(key) {
            self.done.push(job.finish());
        }
    }

    pub(super) fn fail(&mut self, key: SlabKey, failure: PlaceFailure) {
        self.unpark(key);
        if let Some(job) = self.remove(key) {
            self.done.push((job.reply, Err(failure)));
        }
    }

    pub(super) fn give_up(&mut self, key: SlabKey) {
        self.unpark(key);
        if let Some(job) = self.remove(key) {
            self.done.push(job.into_failure());
        }
    }

    fn remove(&mut self, key: SlabKey) -> Option<PlacementJob<R>> {
        let job = self.jobs.remove(key)?;
        self.deadlines.remove(&(job.deadline, key));
        self.deadlines.remove(&(job.wait_until, key));
        Some(job)
    }
}
