//! The loop of one placement worker, on its own thread. It passes new requests, command outcomes
//! and finished explanations to the worker, and carries out the worker's output.

use super::super::AbortOnPanic;
use super::super::clock::{self, Ticker, millis};
use super::super::handle::ReadError;
use super::super::machine::PublishedState;
use super::super::proposer::Proposer;
use super::super::reader::FleetReader;
use super::{PlaceReply, QueuedPlaceRequest};
use berth_metrics::scheduler::{PlacementOutcomes, PlacerMetrics, SchedulerMetrics};
use berth_raft::ProposeError;
use berth_scheduler_core::planner::placing::{
    ExplainTask, Explained, Now, PlaceAnswer, PlaceFailure, PlacementWorker, ReserveOutcome,
    ReserveProposal, WorkerCounts, WorkerLimits,
};
use futures_util::future::{BoxFuture, FutureExt};
use futures_util::stream::{FuturesUnordered, StreamExt};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

/// Maximum number of placement refusals that one worker explains concurrently. Computing an
/// explanation scans every host.
const EXPLANATIONS_MAX: usize = 1;
/// Interval for dropping the requests of disconnected clients and freeing an idle placement index.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum number of placement requests taken from the inbox before `PlacementWorker::turn` runs
/// again.
const ARRIVALS_MAX: usize = 4096;

pub(in crate::actor) struct Placer {
    worker: PlacementWorker<PlaceReply>,
    inbox: mpsc::Receiver<QueuedPlaceRequest>,
    published: PublishedState,
    reader: FleetReader,
    proposer: Proposer,
    /// Timeout of one commit attempt or one read index request.
    timeout: Duration,
    metrics: SchedulerMetrics,
    gauges: PlacerMetrics,
    ticker: Ticker,
    commands: FuturesUnordered<BoxFuture<'static, (u64, ReserveOutcome)>>,
    readings: FuturesUnordered<BoxFuture<'static, Result<(), PlaceFailure>>>,
    explanations: FuturesUnordered<JoinHandle<Explained>>,
    _guard: AbortOnPanic,
}

/// The dependencies of a placement worker's loop.
pub(in crate::actor) struct PlacerContext {
    pub inbox: mpsc::Receiver<QueuedPlaceRequest>,
    pub published: PublishedState,
    pub reader: FleetReader,
    pub proposer: Proposer,
    pub timeout: Duration,
    pub metrics: SchedulerMetrics,
}

/// An event that wakes the loop.
enum PlacerEvent {
    Arrived(QueuedPlaceRequest),
    Settled(u64, ReserveOutcome),
    /// The result of checking, with a Raft read index, that this replica's state is up to date.
    Confirmed(Result<(), PlaceFailure>),
    Explained(Explained),
    /// The fleet changed, or the worker's timer expired.
    Turn,
    Cleanup,
    Ended,
}

impl Placer {
    pub fn new(limits: WorkerLimits, context: PlacerContext) -> Self {
        let PlacerContext { inbox, published, reader, proposer, timeout, metrics } = context;
        Self {
            worker: PlacementWorker::new(limits),
            inbox,
            published,
            reader,
            proposer,
            timeout,
            gauges: metrics.placer(),
            metrics,
            ticker: Ticker::new(),
            commands: FuturesUnordered::new(),
            readings: FuturesUnordered::new(),
            explanations: FuturesUnordered::new(),
            _guard: AbortOnPanic,
        }
    }

    /// Runs the worker loop until the scheduler stops.
    pub async fn run(mut self) {
        let mut cleanup = tokio::time::interval(CLEANUP_INTERVAL);
        cleanup.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            let event = self.next(&mut cleanup).await;
            let ended = matches!(event, PlacerEvent::Ended);
            self.take(event);
            self.take_ready_events();
            if ended {
                self.worker.stop();
            } else {
                self.turn();
            }
            self.answer();
            if ended {
                return;
            }
        }
    }

    async fn next(&mut self, cleanup: &mut tokio::time::Interval) -> PlacerEvent {
        let now = self.now();
        let turn = self.worker.next_turn(now).map(|at| self.ticker.at(at));
        let at_turn = async {
            match turn {
                Some(at) => tokio::time::sleep_until(at.into()).await,
                None => std::future::pending().await,
            }
        };
        let watch_fleet = self.worker.has_parked_attempts();
        tokio::select! {
            Some((number, outcome)) = self.commands.next() => PlacerEvent::Settled(number, outcome),
            Some(outcome) = self.readings.next() => PlacerEvent::Confirmed(outcome),
            Some(explained) = self.explanations.next() => explanation_event(explained),
            arrived = self.inbox.recv() => arrived.map_or(PlacerEvent::Ended, PlacerEvent::Arrived),
            changed = self.published.fleet.changed(), if watch_fleet => {
                if changed.is_ok() { PlacerEvent::Turn } else { PlacerEvent::Ended }
            }
            () = at_turn => PlacerEvent::Turn,
            _ = cleanup.tick() => PlacerEvent::Cleanup,
        }
    }

    fn take(&mut self, event: PlacerEvent) {
        match event {
            PlacerEvent::Arrived(arrived) => self.submit(arrived),
            PlacerEvent::Settled(number, outcome) => {
                let (fleet, now) = (self.published.fleet.borrow().clone(), self.now());
                self.worker.settle(number, outcome, &fleet, now);
            }
            PlacerEvent::Confirmed(outcome) => self.worker.confirm(&outcome),
            PlacerEvent::Explained(explained) => {
                for (filter, hosts) in &explained.explanation.refused {
                    self.metrics.refused(filter.name(), u64::from(*hosts));
                }
                self.worker.explained(&explained);
            }
            PlacerEvent::Cleanup => {
                self.worker.retain(|reply| !reply.answer.is_closed());
                self.worker.rest();
            }
            PlacerEvent::Turn | PlacerEvent::Ended => {}
        }
    }

    /// Handles all other events that are already ready, so that a single call of
    /// `PlacementWorker::turn` covers them all.
    fn take_ready_events(&mut self) {
        while let Some(Some((number, outcome))) = self.commands.next().now_or_never() {
            self.take(PlacerEvent::Settled(number, outcome));
        }
        while let Some(Some(explained)) = self.explanations.next().now_or_never() {
            self.take(explanation_event(explained));
        }
        for _ in 0..ARRIVALS_MAX {
            let Ok(arrived) = self.inbox.try_recv() else { break };
            self.submit(arrived);
        }
    }

    fn submit(&mut self, arrived: QueuedPlaceRequest) {
        let QueuedPlaceRequest { batch, deadline, wait, reply } = arrived;
        let since = millis(reply.received_at.elapsed());
        let begin = self.ticker.ms().saturating_sub(since);
        let wait_until = if wait.is_zero() { 0 } else { begin.saturating_add(millis(wait)) };
        self.worker.submit(batch, reply, begin.saturating_add(millis(deadline)), wait_until);
    }

    fn turn(&mut self) {
        let fleet = self.published.fleet.borrow_and_update().clone();
        let started = clock::now();
        self.worker.follow(&fleet);
        let synced = clock::now();
        let now = self.now();
        self.worker.turn(&fleet, now);
        for proposal in self.worker.take_proposals() {
            self.propose(proposal);
        }
        if self.worker.wants_confirmation() {
            self.confirm_freshness();
        }
        while self.explanations.len() < EXPLANATIONS_MAX {
            let Some(task) = self.worker.next_explanation() else { break };
            self.explanations.push(tokio::task::spawn_blocking(move || ExplainTask::run(task)));
        }
        let sync = (synced - started).as_secs_f64();
        self.gauges.turned(sync, synced.elapsed().as_secs_f64());
    }

    fn propose(&self, proposal: ReserveProposal) {
        let ReserveProposal { number, bytes, left } = proposal;
        let left = Duration::from_millis(left.max(1));
        let timeout = self.timeout.min(left);
        let (proposer, reader) = (self.proposer.clone(), self.reader.clone());
        let watching = self.published.watchers.enter();
        let command = async move {
            let _watching = watching;
            let outcome = match proposer.propose_encoded(bytes, timeout).await {
                Ok((index, answer)) => match reader.wait_for_index(index, left).await {
                    Ok(()) => ReserveOutcome::Answered { index, answer },
                    // The command was applied, but the wait for the published fleet to include it
                    // failed. Do not report success, because the client's next read could miss the
                    // reservation.
                    Err(_) => ReserveOutcome::Unknown,
                },
                Err(ProposeError::Unknown) => ReserveOutcome::Unknown,
                Err(ProposeError::Full) => ReserveOutcome::Refused(PlaceFailure::Full),
                Err(ProposeError::NoLeader) => ReserveOutcome::Refused(PlaceFailure::NoLeader),
                Err(ProposeError::TooLarge) => ReserveOutcome::Refused(PlaceFailure::TooLarge),
                Err(ProposeError::Stopped) => ReserveOutcome::Refused(PlaceFailure::Stopped),
                Err(ProposeError::LowSpace) => ReserveOutcome::Refused(PlaceFailure::LowSpace),
            };
            (number, outcome)
        };
        self.commands.push(command.boxed());
    }

    /// Starts a check that this replica is up to date: requests the Raft read index, then waits
    /// until the replica has applied that index.
    fn confirm_freshness(&self) {
        let (reader, timeout) = (self.reader.clone(), self.timeout);
        let watching = self.published.watchers.enter();
        let reading = async move {
            let _watching = watching;
            match reader.newest(timeout).await {
                Ok(_) => Ok(()),
                Err(ReadError::Full) => Err(PlaceFailure::Full),
                Err(ReadError::NoLeader | ReadError::TimedOut) => Err(PlaceFailure::NoLeader),
                Err(ReadError::Stopped) => Err(PlaceFailure::Stopped),
            }
        };
        self.readings.push(reading.boxed());
    }

    fn answer(&mut self) {
        for (reply, answer) in self.worker.take_done() {
            let seconds = reply.received_at.elapsed().as_secs_f64();
            let outcome = match &answer {
                Ok(_) => "answered",
                Err(PlaceFailure::Rejected(_)) => "rejected",
                Err(PlaceFailure::Full) => "full",
                Err(PlaceFailure::NoLeader) => "no_leader",
                Err(PlaceFailure::Unknown) => "unknown",
                Err(PlaceFailure::TooLarge) => "too_large",
                Err(PlaceFailure::Stopped) => "stopped",
                Err(PlaceFailure::LowSpace) => "low_space",
            };
            self.gauges.answered(outcome, seconds);
            let request = reply.request_id;
            match &answer {
                Ok(PlaceAnswer { items, revision_index: revision, .. }) => {
                    let items = items.len();
                    tracing::debug!(%request, items, revision, seconds, "placement request answered");
                }
                Err(PlaceFailure::Unknown) => {
                    tracing::warn!(%request, seconds, "outcome of a placement request is unknown");
                }
                Err(failure) => {
                    tracing::debug!(%request, error = ?failure, seconds, "placement request failed");
                }
            }
            // Ignore a send error: the client may have stopped waiting for the placement's result.
            let _ = reply.answer.send(answer);
        }
        let WorkerCounts { decided, held, told: decided_only, refused, conflicts } =
            self.worker.take_counts();
        self.gauges.decided(decided, PlacementOutcomes { held, told: decided_only, refused });
        self.metrics.conflicts("placements", conflicts);
        self.gauges.set_queued(self.worker.queued());
        self.gauges.set_commands(self.worker.commands_under_way());
    }

    fn now(&self) -> Now {
        let leader = self.published.fleet.borrow().time().max(clock::wall());
        Now { ms: self.ticker.ms(), leader }
    }
}

fn explanation_event(explained: Result<Explained, tokio::task::JoinError>) -> PlacerEvent {
    match explained {
        Ok(explained) => PlacerEvent::Explained(explained),
        // The task that explains a placement refusal panicked, or the runtime is shutting down.
        Err(error) => {
            tracing::error!(%error, "cannot compute a placement explanation");
            PlacerEvent::Turn
        }
    }
}
