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

/// What time it is.
#[derive(Clone, Copy, Debug)]
pub struct Now {
    /// Milliseconds of a clock that never goes back.
    pub ms: u64,
    /// The leader's time as far as it is known, for deadlines that apply looks at.
    pub leader: Timestamp,
}

/// The worker's activity since the counts were last read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WorkerCounts {
    /// Decisions made, those made again too.
    pub decided: u64,
    /// Places held: applied.
    pub held: u64,
    /// Places told in a dry run.
    pub told: u64,
    /// Refused for good.
    pub refused: u64,
    /// Decisions that apply rejected because something else was quicker.
    pub conflicts: u64,
}

/// A response and its recipient.
pub type FinishedJob<R> = (R, Result<PlaceAnswer, PlaceFailure>);

/// Decides placement requests. See the module documentation.
#[derive(Debug)]
pub struct PlacementWorker<R> {
    pub(super) limits: WorkerLimits,
    pub(super) mirror: Option<PlacementIndex>,
    /// Tickets were given back that the mirror still counts.
    pub(super) stale: bool,
    pub(super) jobs: Slab<PlacementJob<R>>,
    pub(super) arrivals: u64,
    queue: FairQueue<AttemptOrder, PlacementAttempt>,
    /// Refused while commands before this number were under way.
    pub(super) doubtful: Vec<(u64, PlacementAttempt)>,
    pub(super) parked: Parked<AttemptClass, AttemptOrder, PlacementAttempt>,
    pub(super) hopes: RequeueTriggers,
    /// When a job's wait or time ends.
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
            mirror: None,
            stale: false,
            jobs: Slab::default(),
            arrivals: 0,
            queue: FairQueue::default(),
            doubtful: Vec::new(),
            parked: Parked::default(),
            hopes: RequeueTriggers::default(),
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

    /// Takes a job. It is answered by `deadline`; until `wait_until`, what is refused stays in the
    /// queue. Both in milliseconds of `Now::ms`.
    pub fn submit(&mut self, wanted: PlaceBatch, reply: R, deadline: u64, wait_until: u64) {
        if let Some(trouble) = self.validation_error(&wanted) {
            self.done.push((reply, Err(trouble)));
            return;
        }
        if wanted.items.is_empty() {
            let revision_index = self.mirror.as_ref().map_or(0, |mirror| mirror.fleet().index());
            let answer = PlaceAnswer { revision_index, items: Vec::new(), blocker: None };
            self.done.push((reply, Ok(answer)));
            return;
        }
        self.arrivals += 1;
        let job =
            PlacementJob::new(wanted, reply, deadline, wait_until.min(deadline), self.arrivals);
        let (whole, items) = (job.is_whole(), job.wanted.items.len());
        let first_end = if wait_until > 0 { job.wait_until } else { deadline };
        let key = self.jobs.insert(job);
        self.deadlines.insert((first_end, key));
        if whole {
            self.queue(PlacementAttempt::new(key, JobUnit::Whole));
            return;
        }
        for item in (0..).take(items) {
            self.queue(PlacementAttempt::new(key, JobUnit::Item(item)));
        }
    }

    fn validation_error(&self, wanted: &PlaceBatch) -> Option<PlaceFailure> {
        let invalid = |what: &str, value: String, rule: String| {
            let what = what.to_owned();
            Some(PlaceFailure::Rejected(Rejection::Invalid { what, value, rule }))
        };
        let shapes = wanted.wishes.len();
        if let Some(item) = wanted.items.iter().find(|item| item.wish as usize >= shapes) {
            let rule = format!("the request has {shapes} shapes, numbered from 0");
            return invalid("shape index", item.wish.to_string(), rule);
        }
        let PlaceMode::Hold { hold_ms } = wanted.mode else { return None };
        let most = self.limits.max_hold_ms?;
        if hold_ms.is_some_and(|hold_ms| hold_ms <= most) {
            return None;
        }
        let value = hold_ms.map_or("no limit".to_owned(), |hold_ms| format!("{hold_ms} ms"));
        invalid("reservation hold time", value, format!("must be at most {most} ms in this cell"))
    }

    /// Follows `fleet` and decides what can be decided: see [`Self::take_proposals`],
    /// [`Self::take_done`] and [`Self::next_explanation`] for what came of it.
    pub fn turn(&mut self, fleet: &Arc<Fleet>, now: Now) {
        self.follow(fleet);
        self.end_waits(now);
        self.requeue_tentative();
        self.requeue_parked();
        if now.ms >= self.paused_until {
            self.decide(now);
        }
    }

    /// Commands to propose.
    pub fn take_proposals(&mut self) -> Vec<ReserveProposal> {
        std::mem::take(&mut self.proposals)
    }

    pub fn take_done(&mut self) -> Vec<FinishedJob<R>> {
        std::mem::take(&mut self.done)
    }

    pub fn take_counts(&mut self) -> WorkerCounts {
        std::mem::take(&mut self.counts)
    }

    /// Jobs without an answer.
    pub fn jobs(&self) -> usize {
        self.jobs.len()
    }

    /// Items that wait for a decision now.
    pub fn queued(&self) -> usize {
        self.queue.len()
    }

    pub fn commands_under_way(&self) -> usize {
        self.batches.len()
    }

    /// Whether a change of the fleet is worth a turn.
    pub fn hopes_for_change(&self) -> bool {
        !self.parked.is_empty()
    }

    /// When there is something to do even if nothing happens, in milliseconds.
    pub fn next_turn(&self, now: Now) -> Option<u64> {
        let end = self.deadlines.first().map(|(end, _)| *end);
        let decide = self.may_decide().then(|| self.paused_until.max(now.ms));
        end.into_iter().chain(decide).min()
    }

    /// Answers everything, for this scheduler ends.
    pub fn stop(&mut self) {
        for key in self.jobs.keys().collect::<Vec<_>>() {
            if let Some(job) = self.jobs.get_mut(key) {
                job.trouble = PlaceFailure::Stopped;
            }
            self.give_up(key);
        }
    }

    /// Forgets the mirror, which is as large as the fleet, if nobody needs it at the moment.
    pub fn rest(&mut self) {
        if self.jobs.len() == 0 && self.batches.is_empty() {
            self.mirror = None;
        }
    }

    /// Forgets the jobs of those who do not wait any more.
    pub fn retain(&mut self, alive: impl Fn(&R) -> bool) {
        for key in self.jobs.keys().collect::<Vec<_>>() {
            if self.jobs.get(key).is_some_and(|job| !alive(&job.reply)) {
                self.unpark(key);
                self.remove(key);
            }
        }
    }

    /// Brings the mirror up to `fleet`; one who has jobs makes one.
    pub fn follow(&mut self, fleet: &Arc<Fleet>) {
        if self.jobs.len() == 0 && self.mirror.is_none() {
            return;
        }
        if self.mirror.as_ref().is_some_and(|mirror| mirror.fleet().index() >= fleet.index()) {
            self.refresh();
            return;
        }
        self.let_shown_go(fleet);
        match &mut self.mirror {
            Some(mirror) => {
                // Nobody who is parked, nothing to hope for.
                if !self.parked.is_empty() || !self.doubtful.is_empty() {
                    self.hopes.note(mirror.fleet(), fleet);
                }
                mirror.sync(fleet);
            }
            none @ None => *none = Some(PlacementIndex::new(Arc::clone(fleet))),
        }
        self.stale = false;
    }

    /// Forgets what was given back.
    pub(super) fn refresh(&mut self) {
        if !std::mem::take(&mut self.stale) {
            return;
        }
        if let Some(mirror) = &mut self.mirror {
            let fleet = Arc::clone(mirror.fleet());
            mirror.sync(&fleet);
        }
    }

    /// Few commands that hold much cost far less than many that hold little: each is replicated,
    /// synced and applied by itself. So beyond the first few under way, the next one waits until it
    /// holds as much as they do together. Nobody waits longer than for what is under way.
    fn may_decide(&self) -> bool {
        let under_way = self.batches.len();
        let items = || self.batches.values().map(ReserveBatch::len).sum();
        !self.queue.is_empty()
            && under_way < self.limits.batches
            && (under_way < self.limits.small_batches || self.queue.len() >= items())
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
                    let items = self.jobs.get(attempt.key).map_or(0, |job| job.wanted.items.len());
                    left = left.saturating_sub(items.max(1));
                    self.decide_whole(attempt, builder.len() > 0, now);
                }
            }
        }
        self.dispatch(builder, None, now);
    }

    /// Puts an attempt into the queue, where its job's age and its priority say.
    pub(super) fn queue(&mut self, attempt: PlacementAttempt) {
        let Some(job) = self.jobs.get(attempt.key) else { return };
        let (priority, endpoint, position) = match attempt.unit {
            JobUnit::Item(item) => {
                let wanted = job.wanted.items[item as usize];
                (job.wish(wanted.wish).demand.priority, wanted.endpoint, item)
            }
            JobUnit::Whole => {
                let first = job.wanted.items.first();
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
        job.true_at(revision);
        if job.answer(item, answer) {
            self.finish(key);
        }
    }

    /// The job has all its answers.
    pub(super) fn finish(&mut self, key: SlabKey) {
        if let Some(job) = self.remove(key) {
            self.done.push(job.finish());
        }
    }

    pub(super) fn fail(&mut self, key: SlabKey, trouble: PlaceFailure) {
        self.unpark(key);
        if let Some(job) = self.remove(key) {
            self.done.push((job.reply, Err(trouble)));
        }
    }

    pub(super) fn give_up(&mut self, key: SlabKey) {
        self.unpark(key);
        if let Some(job) = self.remove(key) {
            self.done.push(job.given_up());
        }
    }

    fn remove(&mut self, key: SlabKey) -> Option<PlacementJob<R>> {
        let job = self.jobs.remove(key)?;
        self.deadlines.remove(&(job.deadline, key));
        self.deadlines.remove(&(job.wait_until, key));
        Some(job)
    }
}
