//! The handle through which the rest of the process submits commands, and reads and watches the
//! fleet.
//!
//! Guarantees: an accepted command is in the log of a majority and applied on this replica, so
//! [`Scheduler::watch`] shows it afterwards. Every command carries an idempotency key, so a retried
//! request has one effect.
//!
//! Does not: authorize callers; the listeners do.

use super::clock;
use super::machine::PublishedState;
use super::placer::{PlaceRequest, Placers};
use super::proposer::decode_answer;
use super::reader::FleetReader;
use super::start::SchedulerTasks;
use super::watchers::Fleets;
use berth_metrics::scheduler::SchedulerMetrics;
use berth_model::change::Change;
use berth_model::command::{Command, CommandBody, Condition, Principal};
use berth_model::{
    CellId, ClusterId, EndpointId, Explanation, HostId, IdempotencyKey, Placement, Rejection,
    RequestId, Revision, Timestamp,
};
use berth_raft::{ProposeError, ReplicaHandle, Urgency};
use berth_scheduler_core::fleet::{self, Fleet, format};
use berth_scheduler_core::mobility::{self, Advice, DrainStatus, Usage};
use berth_scheduler_core::placement::{self, Guides, PlacementQuery};
use berth_scheduler_core::planner::placing::PlaceAnswer;
use berth_scheduler_core::whatif::{self, WhatIfQuery};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock, Mutex};
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// One request of one client.
#[derive(Clone, Debug)]
pub struct Request {
    pub principal: Principal,
    /// `EndpointId::SYSTEM` may touch what any endpoint owns.
    pub endpoint: EndpointId,
    /// Drawn here if the client sent none.
    pub key: Option<IdempotencyKey>,
    pub request_id: RequestId,
    /// W3C trace context, if the client sent one.
    pub traceparent: Option<String>,
    /// From now. What the log does not hold by then is not done later.
    pub deadline: Duration,
    /// Applied only if the object was last changed at this index.
    pub condition: Option<Condition>,
    pub body: CommandBody,
}

/// A command that was committed and applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Accepted {
    pub revision: Revision,
    pub change: Change,
}

#[derive(Debug, thiserror::Error)]
pub enum SubmitError {
    /// The fleet says no; nothing changed.
    #[error(transparent)]
    Rejected(#[from] Rejection),
    #[error("too many commands are in flight; try again in a second")]
    Full,
    #[error("the cell has no leader at the moment; try again")]
    NoLeader,
    #[error(
        "the command was sent, but its outcome is unknown; retry with the same idempotency key"
    )]
    Unknown,
    #[error("the command exceeds the size limit of the log; make it smaller")]
    TooLarge,
    #[error("this scheduler is shutting down; try another scheduler")]
    Stopped,
    #[error(
        "the schedulers' disk is nearly full, so only requests that free space are accepted; free \
         up space in the schedulers' data directories"
    )]
    LowSpace,
}

/// How new a reading must be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Consistency {
    /// Everything that was acknowledged before the call, anywhere in the cell, is in it.
    Linearizable,
    /// Whatever this replica has.
    Stale,
}

/// A fleet, and how old it may be.
#[derive(Clone, Debug)]
pub struct Reading {
    pub fleet: Arc<Fleet>,
    pub index: u64,
    /// For how long this state may have been overtaken, at most.
    pub age: Duration,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    #[error("too many reads are pending; try again in a second")]
    Full,
    #[error("the cell has no leader at the moment; try again, or read with consistency=stale")]
    NoLeader,
    #[error("the read was not confirmed in time; try again, or read with consistency=stale")]
    TimedOut,
    #[error("this scheduler is shutting down; try another scheduler")]
    Stopped,
}

/// Cheap to clone; every clone is the same scheduler.
#[derive(Clone)]
pub struct Scheduler {
    shared: Arc<SchedulerShared>,
}

/// The state that all clones of the handle share.
struct SchedulerShared {
    cell: CellId,
    replica: ReplicaHandle,
    published: PublishedState,
    reader: FleetReader,
    placers: Placers,
    usage: watch::Receiver<Usage>,
    metrics: SchedulerMetrics,
    nodes_address: SocketAddr,
    /// Taken at shutdown.
    running: Mutex<Option<SchedulerTasks>>,
}

/// The components that `start` created.
pub(super) struct SchedulerParts {
    pub cell: CellId,
    pub replica: ReplicaHandle,
    pub published: PublishedState,
    pub reader: FleetReader,
    pub placers: Placers,
    pub usage: watch::Receiver<Usage>,
    pub metrics: SchedulerMetrics,
    pub nodes_address: SocketAddr,
    pub running: SchedulerTasks,
}

/// One try to commit; a commit that an election swallowed is tried again within the deadline.
const TRY: Duration = Duration::from_secs(2);
/// Pause between tries, so that a cell without leader is not asked in a busy loop.
const PAUSE: Duration = Duration::from_millis(50);
/// How long a linearizable read may take.
const READ_TIMEOUT: Duration = Duration::from_secs(5);

impl Scheduler {
    pub(super) fn new(parts: SchedulerParts) -> Self {
        let shared = SchedulerShared {
            cell: parts.cell,
            replica: parts.replica,
            published: parts.published,
            reader: parts.reader,
            placers: parts.placers,
            usage: parts.usage,
            metrics: parts.metrics,
            nodes_address: parts.nodes_address,
            running: Mutex::new(Some(parts.running)),
        };
        Self { shared: Arc::new(shared) }
    }

    /// Commits a command and waits until this replica has applied it. A commit of unknown fate is
    /// asked for again, under the same key, until the deadline.
    pub async fn submit(&self, request: Request) -> Result<Accepted, SubmitError> {
        let _watching = self.shared.published.watchers.enter();
        let began = clock::now();
        let outcome = self.submit_until(request, began).await;
        let word = match &outcome {
            Ok(_) => "accepted",
            Err(SubmitError::Rejected(_)) => "rejected",
            Err(SubmitError::Full) => "full",
            Err(SubmitError::NoLeader) => "no_leader",
            Err(SubmitError::Unknown) => "unknown",
            Err(SubmitError::Stopped) => "stopped",
            Err(SubmitError::TooLarge) => "too_large",
            Err(SubmitError::LowSpace) => "low_space",
        };
        self.shared.metrics.submitted(word);
        if outcome.is_ok() {
            self.shared.metrics.committed("client", began.elapsed().as_secs_f64());
        }
        outcome
    }

    async fn submit_until(
        &self,
        request: Request,
        began: Instant,
    ) -> Result<Accepted, SubmitError> {
        let (key, deadline) = match request.key {
            Some(key) => (key, request.deadline),
            // The fleet forgets such a key soon after.
            None => (transient_key(), request.deadline.min(fleet::TRANSIENT)),
        };
        let readable = self.shared.published.fleet.borrow().check_level(request.body.level());
        readable.map_err(SubmitError::Rejected)?;
        let urgency = if request.body.can_wait() { Urgency::Wish } else { Urgency::Need };
        let mut command = Command {
            principal: request.principal,
            endpoint: request.endpoint,
            request: request.request_id,
            traceparent: request.traceparent,
            key: Some(key),
            deadline: None,
            condition: request.condition,
            body: request.body,
        };
        // Until when, in leader time, a try may be applied that has had no answer.
        let mut doubt: Option<Timestamp> = None;
        loop {
            let left = deadline.saturating_sub(began.elapsed());
            let until = self.in_leader_time(left.min(TRY));
            command.deadline = Some(until);
            let in_doubt = doubt.is_some();
            let bytes = format::encode_command(&command);
            let refusal = match self.shared.replica.propose_as(urgency, bytes, left.min(TRY)).await
            {
                Ok(applied) => match decode_answer(&applied.answer) {
                    Ok(change) => {
                        let left = deadline.saturating_sub(began.elapsed());
                        // Wait for the fleet to show the command, or a reader would think it was
                        // not applied.
                        let shown = self.shared.reader.reach(applied.index, left).await;
                        shown.map_err(|_| SubmitError::Unknown)?;
                        return Ok(Accepted { revision: self.revision(applied.index), change });
                    }
                    // By the leader's clock; if ours says otherwise, the clocks differ, and the
                    // fleet has the leader's time now.
                    Err(Rejection::DeadlinePassed) if !left.is_zero() => {
                        SubmitError::Rejected(Rejection::DeadlinePassed)
                    }
                    Err(rejection) => {
                        if self.is_past(doubt, applied.index, left).await {
                            return Err(SubmitError::Rejected(rejection));
                        }
                        // What was refused now may yet be done by an earlier try.
                        SubmitError::Unknown
                    }
                },
                Err(ProposeError::Full) if in_doubt => SubmitError::Unknown,
                Err(ProposeError::Full) => return Err(SubmitError::Full),
                // Another replica that leads by then may have room.
                Err(ProposeError::LowSpace) if in_doubt => SubmitError::Unknown,
                Err(ProposeError::LowSpace) => return Err(SubmitError::LowSpace),
                Err(ProposeError::TooLarge) => return Err(SubmitError::TooLarge),
                Err(ProposeError::Stopped) if in_doubt => return Err(SubmitError::Unknown),
                Err(ProposeError::Stopped) => return Err(SubmitError::Stopped),
                Err(ProposeError::NoLeader) if in_doubt => SubmitError::Unknown,
                Err(ProposeError::NoLeader) => SubmitError::NoLeader,
                Err(ProposeError::Unknown) => {
                    doubt = doubt.max(Some(until));
                    SubmitError::Unknown
                }
            };
            if began.elapsed() + PAUSE >= deadline {
                return Err(refusal);
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Whether nothing with the deadline `doubt` can be applied behind `index`.
    async fn is_past(&self, doubt: Option<Timestamp>, index: u64, left: Duration) -> bool {
        let Some(doubt) = doubt else { return true };
        let shown = self.shared.reader.reach(index, left).await;
        shown.is_ok() && self.shared.published.fleet.borrow().time() > doubt
    }

    /// A point `left` from now, on the later of this machine's clock and the leader's last stamp.
    fn in_leader_time(&self, left: Duration) -> Timestamp {
        let now = self.shared.published.fleet.borrow().time().max(clock::wall());
        Timestamp(now.0.saturating_add(u64::try_from(left.as_millis()).unwrap_or(u64::MAX)))
    }

    fn revision(&self, index: u64) -> Revision {
        let fleet = self.shared.published.fleet.borrow();
        Revision { cell: self.shared.cell, incarnation: fleet.incarnation(), index }
    }

    /// A fleet to read from.
    pub async fn read(&self, consistency: Consistency) -> Result<Reading, ReadError> {
        match consistency {
            Consistency::Stale => {
                // Of a state that is no newer than the one that is taken next.
                let age = self.shared.reader.age();
                let index = *self.shared.published.applied.borrow();
                let fleet = Arc::clone(&self.shared.published.fleet.borrow());
                Ok(Reading { index: index.max(fleet.index()), fleet, age })
            }
            Consistency::Linearizable => {
                let began = clock::now();
                let _watching = self.shared.published.watchers.enter();
                let index = self.shared.reader.newest(READ_TIMEOUT).await?;
                let fleet = Arc::clone(&self.shared.published.fleet.borrow());
                Ok(Reading { fleet, index, age: began.elapsed() })
            }
        }
    }

    /// The newest fleet applied on this replica.
    pub fn watch(&self) -> Fleets {
        let PublishedState { fleet, watchers, .. } = &self.shared.published;
        Fleets::new(fleet.clone(), watchers.enter())
    }

    /// Decides places, on this replica, and holds them if asked to: one or many, each for itself or
    /// all together. What is answered as held is applied here. Asked again with the same ids, it
    /// answers what is held already.
    pub async fn place(&self, request: PlaceRequest) -> Result<PlaceAnswer, SubmitError> {
        self.shared.placers.place(request).await
    }

    /// Where this would go, against what is free in `fleet`, or why nowhere, with the reasons of
    /// `hosts` hosts. Changes nothing. For what [`Scheduler::place`] cannot say, such as an image.
    pub fn explain(
        &self,
        fleet: &Fleet,
        ask: &PlacementQuery<'_>,
        hosts: usize,
    ) -> Result<Placement, Box<Explanation>> {
        placement::scan::decide(fleet, &Guides::learn(fleet), ask)
            .ok_or_else(|| Box::new(placement::explain(fleet, ask, hosts)))
    }

    /// What would be, on the newest fleet of this replica; nothing changes. It is computed beside
    /// everything else, and may take seconds where there are many hosts.
    pub async fn what_if(&self, question: WhatIfQuery) -> Result<whatif::WhatIfResult, ReadError> {
        let fleet = Arc::clone(&self.shared.published.fleet.borrow());
        let answering = tokio::task::spawn_blocking(move || whatif::answer(&fleet, &question));
        answering.await.map_err(|_| ReadError::Stopped)
    }

    /// What should move in a cluster, in the same way. Only the leader has measurements: another replica advises by
    /// reservations, and says so.
    pub async fn advice(&self, cluster: ClusterId) -> Result<Option<Advice>, ReadError> {
        let fleet = Arc::clone(&self.shared.published.fleet.borrow());
        let (usage, now) = (self.shared.usage.borrow().clone(), clock::wall().max(fleet.time()));
        let advising = move || mobility::advise(&fleet, &usage, cluster, now);
        tokio::task::spawn_blocking(advising).await.map_err(|_| ReadError::Stopped)
    }

    /// What is left on a host of a fleet that was read, and what holds each; computed beside everything else.
    pub async fn drain_status(
        &self,
        fleet: Arc<Fleet>,
        host: HostId,
    ) -> Result<Option<DrainStatus>, ReadError> {
        let now = clock::wall().max(fleet.time());
        let looking = move || mobility::drain_status(&fleet, host, now);
        tokio::task::spawn_blocking(looking).await.map_err(|_| ReadError::Stopped)
    }

    /// Role, term, leader and indexes of this replica.
    pub fn replica(&self) -> berth_raft::Status {
        self.shared.replica.status().borrow().clone()
    }

    pub(super) fn raft(&self) -> &ReplicaHandle {
        &self.shared.replica
    }

    /// Whether this replica can serve: the cell is set up, a leader is known, and the state at
    /// hand is that of a running cell.
    pub fn is_ready(&self) -> bool {
        self.replica().leader.is_some() && self.shared.published.fleet.borrow().cell().is_some()
    }

    /// The cell that this scheduler's certificate names.
    pub fn cell(&self) -> CellId {
        self.shared.cell
    }

    /// Where nodes dial in.
    pub fn nodes_address(&self) -> SocketAddr {
        self.shared.nodes_address
    }

    /// Waits until the replica has ended, by `shutdown` or because it cannot go on, and says why.
    /// The process should end then.
    pub async fn stopped(&self) -> berth_raft::StopReason {
        self.shared.replica.stopped().await
    }

    /// Ends the node sessions, gives leadership away if it is here, and stops the replica.
    pub async fn shutdown(&self) {
        let running = self.shared.running.lock().expect("nothing panics under this lock").take();
        if let Some(running) = running {
            running.dissolve().await;
            self.shared.replica.clone().shutdown().await;
            running.stop();
        }
    }
}

impl From<berth_raft::ReadError> for ReadError {
    fn from(error: berth_raft::ReadError) -> Self {
        match error {
            berth_raft::ReadError::Full => ReadError::Full,
            berth_raft::ReadError::NoLeader => ReadError::NoLeader,
            berth_raft::ReadError::Stopped => ReadError::Stopped,
        }
    }
}

#[cfg(test)]
impl Scheduler {
    /// The same replica as if it had applied no more than this.
    pub(super) fn left_at(&self, applied: tokio::sync::watch::Receiver<u64>) -> Scheduler {
        let SchedulerShared { cell, replica, published, metrics, nodes_address, .. } =
            &*self.shared;
        let published = PublishedState { applied, ..published.clone() };
        let shared = SchedulerShared {
            cell: *cell,
            replica: replica.clone(),
            reader: FleetReader::new(replica.clone(), published.clone()),
            published,
            placers: Placers::new(1, 1).0,
            usage: self.shared.usage.clone(),
            metrics: metrics.clone(),
            nodes_address: *nodes_address,
            running: Mutex::new(None),
        };
        Scheduler { shared: Arc::new(shared) }
    }

    /// Ends as if the process had been killed: nothing is handed over or told.
    pub(super) async fn crash(&self) {
        let running = self.shared.running.lock().expect("nothing panics under this lock").take();
        if let Some(running) = running {
            running.stop();
            self.shared.replica.clone().crash().await;
        }
    }
}

/// A key for a request without one. A process counts up from a random key, so that a batch of
/// commands changes few nodes of the fleet's persistent maps.
fn transient_key() -> IdempotencyKey {
    static FIRST: LazyLock<IdempotencyKey> =
        LazyLock::new(|| IdempotencyKey::fleeting(&mut rand::rng()));
    static COUNT: AtomicU64 = AtomicU64::new(0);
    let count = u128::from(COUNT.fetch_add(1, Ordering::Relaxed));
    IdempotencyKey::from_bytes((u128::from_be_bytes(*FIRST.as_bytes()) ^ count).to_be_bytes())
}
