//! The entry point for placement requests. It passes them to the placement workers.
//!
//! ```text
//!  Scheduler::place ─► slots ─► one of the workers' inboxes ─► worker (its own thread) ─► answer
//! ```
//!
//! Guarantees: the number of items in flight on this replica is bounded, and a request beyond the
//! bound is refused immediately. A request gets its response by its deadline, or slightly later if
//! the thread is busy.
//!
//! Does not: decide. [`berth_scheduler_core::planner::placing`] decides, and [`run`] carries out
//! the result.

mod run;

pub(super) use run::{Placer, PlacerContext};

use super::clock;
use super::handle::SubmitError;
use berth_model::command::Principal;
use berth_model::{GangId, PlacementSpec, RequestId};
use berth_scheduler_core::planner::placing::{
    PlaceAnswer, PlaceBatch, PlaceFailure, PlaceItemRequest, PlaceMode,
};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::{mpsc, oneshot};

/// A request for one or more placements, which this replica decides and reserves through the Raft
/// log.
#[derive(Clone, Debug)]
pub struct PlaceRequest {
    pub principal: Principal,
    pub request_id: RequestId,
    /// W3C trace context, if the client sent one.
    pub traceparent: Option<String>,
    /// Timeout, measured from submission. A reservation that is not applied by then is never
    /// applied.
    pub deadline: Duration,
    /// The distinct placement specs. Items refer to them by index, and many items may share a spec.
    pub wishes: Vec<Arc<PlacementSpec>>,
    pub items: Vec<PlaceItemRequest>,
    /// If set, either all items are placed or nothing is reserved.
    pub gang: Option<GangId>,
    pub mode: PlaceMode,
    /// How long an item that does not fit may wait for free capacity. `None` refuses it
    /// immediately. Applies only to `PlaceMode::Hold`. The wait ends at least half a second before
    /// the deadline, to leave time to explain the refusal.
    pub wait: Option<Duration>,
    /// Maximum number of hosts for which the explanation of a refused placement lists an individual
    /// reason.
    pub explain_hosts: usize,
}

/// How long before a request's deadline its wait for capacity ends, so that there is time to
/// compute why it was refused.
const EXPLANATION_TIME: Duration = Duration::from_millis(500);

/// The inboxes of all placement workers.
#[derive(Debug)]
pub(super) struct Placers {
    inboxes: Vec<mpsc::Sender<QueuedPlaceRequest>>,
    /// Round-robin counter that selects the next worker.
    next: AtomicUsize,
    slots: InFlightLimit,
}

/// A request that is queued for a placement worker.
#[derive(Debug)]
pub(super) struct QueuedPlaceRequest {
    batch: PlaceBatch,
    deadline: Duration,
    wait: Duration,
    reply: PlaceReply,
}

/// The response channel of a placement request. The request's items count against the replica's
/// in-flight limit until this value is dropped.
#[derive(Debug)]
pub(super) struct PlaceReply {
    answer: oneshot::Sender<Result<PlaceAnswer, PlaceFailure>>,
    received_at: Instant,
    request_id: RequestId,
    _slots: InFlightPermit,
}

/// Limits the number of placement items in flight on this replica.
#[derive(Clone, Debug)]
struct InFlightLimit {
    taken: Arc<AtomicUsize>,
    limit: usize,
}

/// A guard that counts the items of one request as in flight until the guard is dropped.
#[derive(Debug)]
struct InFlightPermit {
    slots: Arc<AtomicUsize>,
    count: usize,
}

impl InFlightLimit {
    fn take(&self, count: usize) -> Result<InFlightPermit, SubmitError> {
        if count > self.limit {
            return Err(SubmitError::TooLarge);
        }
        let before = self.taken.fetch_add(count, Ordering::Relaxed);
        let taken = InFlightPermit { slots: Arc::clone(&self.taken), count };
        if before + count > self.limit { Err(SubmitError::Full) } else { Ok(taken) }
    }
}

impl Drop for InFlightPermit {
    fn drop(&mut self) {
        self.slots.fetch_sub(self.count, Ordering::Relaxed);
    }
}

impl Placers {
    /// Creates the inboxes and returns one receiver per worker. `limit` is the maximum number of
    /// items in flight.
    pub fn new(workers: usize, limit: usize) -> (Self, Vec<mpsc::Receiver<QueuedPlaceRequest>>) {
        let (inboxes, receivers) = (0..workers).map(|_| mpsc::channel(limit)).unzip();
        let slots = InFlightLimit { taken: Arc::default(), limit };
        (Self { inboxes, next: AtomicUsize::new(0), slots }, receivers)
    }

    pub async fn place(&self, request: PlaceRequest) -> Result<PlaceAnswer, SubmitError> {
        let slots = self.slots.take(request.items.len().max(1))?;
        let (answer, answered) = oneshot::channel();
        let (received_at, request_id) = (clock::now(), request.request_id);
        let reply = PlaceReply { answer, received_at, request_id, _slots: slots };
        let wait = match request.mode {
            PlaceMode::Hold { .. } => request
                .wait
                .unwrap_or_default()
                .min(request.deadline.saturating_sub(EXPLANATION_TIME)),
            PlaceMode::Decide => Duration::ZERO,
        };
        let queued = QueuedPlaceRequest {
            batch: PlaceBatch {
                principal: request.principal,
                request_id: request.request_id,
                traceparent: request.traceparent,
                wishes: request.wishes,
                items: request.items,
                gang: request.gang,
                mode: request.mode,
                explain_hosts: request.explain_hosts,
            },
            deadline: request.deadline,
            wait,
            reply,
        };
        let worker = self.next.fetch_add(1, Ordering::Relaxed) % self.inboxes.len();
        self.inboxes[worker].try_send(queued).map_err(|error| match error {
            mpsc::error::TrySendError::Full(_) => SubmitError::Full,
            mpsc::error::TrySendError::Closed(_) => SubmitError::Stopped,
        })?;
        match answered.await {
            Ok(Ok(answer)) => Ok(answer),
            Ok(Err(failure)) => Err(failure.into()),
            // The placement worker dropped the request because the scheduler is shutting down. A
            // `Reserve` command may have been in flight, so the outcome of a reservation is
            // unknown.
            Err(_) => Err(match request.mode {
                PlaceMode::Hold { .. } => SubmitError::Unknown,
                PlaceMode::Decide => SubmitError::Stopped,
            }),
        }
    }
}

impl From<PlaceFailure> for SubmitError {
    fn from(failure: PlaceFailure) -> Self {
        match failure {
            PlaceFailure::Rejected(rejection) => SubmitError::Rejected(rejection),
            PlaceFailure::Full => SubmitError::Full,
            PlaceFailure::NoLeader => SubmitError::NoLeader,
            PlaceFailure::Unknown => SubmitError::Unknown,
            PlaceFailure::TooLarge => SubmitError::TooLarge,
            PlaceFailure::Stopped => SubmitError::Stopped,
            PlaceFailure::LowSpace => SubmitError::LowSpace,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn in_flight_limit_counts_placement_items_not_requests() {
        let slots = InFlightLimit { taken: Arc::default(), limit: 10 };
        assert!(matches!(slots.take(11), Err(SubmitError::TooLarge)));
        let first = slots.take(6).unwrap();
        assert!(matches!(slots.take(5), Err(SubmitError::Full)));
        let second = slots.take(4).unwrap();
        drop((first, second));
        assert!(slots.take(10).is_ok());
    }
}
