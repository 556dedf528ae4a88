//! The handle through which the rest of the process submits commands, and reads and watches the
//! fleet.
//!
//! Guarantees: an accepted command is in the log of a majority and applied on this replica, so
//! [`Scheduler::watch`] shows it afterwards. Every command carries an idempotency key, so a retried
//! request has one effect.
//!
//! Does not: authorize callers; the listeners do.

use super::clock;
use super::lookup_index::LookupIndex;
use super::machine::PublishedState;
use super::placer::{PlaceRequest, Placers};
use super::proposer::decode_answer;
use super::reader::FleetReader;
use super::self_check::SelfCheck;
use super::start::SchedulerTasks;
use super::watchers::Fleets;
use crate::secret_keys::KeyFile;
use berth_metrics::scheduler::SchedulerMetrics;
use berth_model::change::Change;
use berth_model::command::{Command, CommandBody, Condition, Principal};
use berth_model::self_check::SchedulerReport;
use berth_model::{
    CellId, ClusterId, DatastoreId, EndpointId, Explanation, HostId, IdempotencyKey, Placement,
    Rejection, RequestId, Revision, Timestamp,
};
use berth_raft::{ProposeError, ReplicaHandle, Urgency};
use berth_scheduler_core::fleet::{self, Fleet, format};
use berth_scheduler_core::mobility::{self, Advice, DrainStatus, Usage};
use berth_scheduler_core::placement::{self, Guides, PlacementQuery};
use berth_scheduler_core::planner::placing::PlaceAnswer;
use berth_scheduler_core::whatif::{self, Effort, WhatIfQuery};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock, Mutex};
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// A client's request to commit one command.
#[derive(Clone, Debug)]
pub struct Request {
    pub principal: Principal,
    /// The endpoint on whose behalf the command runs. `EndpointId::SYSTEM` may access every
    /// endpoint's objects.
    pub endpoint: EndpointId,
    /// The client's idempotency key. If absent, the scheduler generates a key.
    pub key: Option<IdempotencyKey>,
    pub request_id: RequestId,
    /// W3C trace context, if the client sent one.
    pub traceparent: Option<String>,
    /// Timeout, measured from submission. A command that is not in the log by then is never
    /// applied.
    pub deadline: Duration,
    /// Precondition for optimistic concurrency: the command is applied only if its target object
    /// was last changed at the given Raft log index.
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
    /// The state machine rejected the command and changed nothing.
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

/// The consistency level of a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Consistency {
    /// The read includes every write that any replica acknowledged before the call.
    Linearizable,
    /// The read returns this replica's local state, which may be out of date.
    Stale,
}

/// The result of a read: a fleet and a bound on its staleness.
#[derive(Clone, Debug)]
pub struct Reading {
    pub fleet: Arc<Fleet>,
    pub index: u64,
    /// Upper bound on how long this state may have been out of date.
    pub age: Duration,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    #[error("too many reads are pending; try again in a second")]
    Full,
    #[error("the cell has no leader at the moment; try again")]
    NoLeader,
    #[error("the read was not confirmed in time; try again")]
    TimedOut,
    #[error("this scheduler is shutting down; try another scheduler")]
    Stopped,
}

/// A handle to the running scheduler. Cheap to clone; all clones refer to the same scheduler.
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
    lookup: LookupIndex,
    usage: watch::Receiver<Usage>,
    metrics: SchedulerMetrics,
    nodes_address: SocketAddr,
    check: Arc<SelfCheck>,
    /// The scheduler's background tasks, or `None` after shutdown.
    running: Mutex<Option<SchedulerTasks>>,
}

/// The components from which `start` assembles a [`Scheduler`].
pub(super) struct SchedulerParts {
    pub cell: CellId,
    pub replica: ReplicaHandle,
    pub published: PublishedState,
    pub reader: FleetReader,
    pub placers: Placers,
    pub lookup: LookupIndex,
    pub usage: watch::Receiver<Usage>,
    pub metrics: SchedulerMetrics,
    pub nodes_address: SocketAddr,
    pub check: Arc<SelfCheck>,
    pub running: SchedulerTasks,
}

/// Timeout of one commit attempt. A proposal that is lost in an election is retried until the
/// deadline.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
/// Delay between commit attempts, to avoid a busy loop while the cell has no leader.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// Timeout of a linearizable read.
const READ_TIMEOUT: Duration = Duration::from_secs(5);

impl Scheduler {
    pub(super) fn new(parts: SchedulerParts) -> Self {
        let shared = SchedulerShared {
            cell: parts.cell,
            replica: parts.replica,
            published: parts.published,
            reader: parts.reader,
            placers: parts.placers,
            lookup: parts.lookup,
            usage: parts.usage,
            metrics: parts.metrics,
            nodes_address: parts.nodes_address,
            check: parts.check,
            running: Mutex::new(Some(parts.running)),
        };
        Self { shared: Arc::new(shared) }
    }

    /// Returns the file with the keys that encrypt secrets.
    pub fn key_file(&self) -> &KeyFile {
        &self.shared.check.keys
    }

    /// Returns the newest report of each scheduler. This scheduler checks itself first, which blocks.
    pub fn reports(&self, fleet: &Fleet) -> BTreeMap<u64, SchedulerReport> {
        let mut all = fleet.scheduler_reports().clone();
        all.insert(self.replica().id, self.shared.check.report(fleet));
        all
    }

    /// Adds a controller's panic to this scheduler's report.
    pub fn report_panic(&self, controller: &'static str) {
        self.shared.check.panics.send_modify(|all| _ = all.insert(controller, super::clock::now()));
    }

    /// Adds to this scheduler's report that it cannot reach the Docker sockets on a host.
    pub fn report_unserved_sockets(&self, host: berth_model::HostId) {
        let sockets = &self.shared.check.unserved_sockets;
        sockets.send_modify(|all| _ = all.insert(host, super::clock::now()));
    }

    /// Adds to this scheduler's report that it cannot check the copies of images on a datastore.
    pub fn report_unlisted_images(&self, datastore: berth_model::DatastoreId) {
        self.shared
            .check
            .unlisted_images
            .send_modify(|all| _ = all.insert(datastore, super::clock::now()));
    }

    /// Commits a command and waits until this replica has applied it. If the outcome is unknown,
    /// retries with the same idempotency key until the deadline.
    pub async fn submit(&self, request: Request) -> Result<Accepted, SubmitError> {
        let _watching = self.shared.published.watchers.enter();
        let started = clock::now();
        let outcome = self.submit_until(request, started).await;
        let label = match &outcome {
            Ok(_) => "accepted",
            Err(SubmitError::Rejected(_)) => "rejected",
            Err(SubmitError::Full) => "full",
            Err(SubmitError::NoLeader) => "no_leader",
            Err(SubmitError::Unknown) => "unknown",
            Err(SubmitError::Stopped) => "stopped",
            Err(SubmitError::TooLarge) => "too_large",
            Err(SubmitError::LowSpace) => "low_space",
        };
        self.shared.metrics.submitted(label);
        if outcome.is_ok() {
            self.shared.metrics.committed("client", started.elapsed().as_secs_f64());
        }
        outcome
    }

    async fn submit_until(
        &self,
        request: Request,
        started: Instant,
    ) -> Result<Accepted, SubmitError> {
        let (key, deadline) = match request.key {
            Some(key) => (key, request.deadline),
            // Cap the request's deadline at `TRANSIENT`. The fleet forgets a generated idempotency
            // key soon after that time, so a later retry could apply the command twice.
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
        // Latest deadline, on the leader's clock, of any earlier attempt to commit this command
        // whose outcome is unknown. Until that time, such an attempt may still be applied.
        let mut pending_until: Option<Timestamp> = None;
        loop {
            let left = deadline.saturating_sub(started.elapsed());
            let until = self.in_leader_time(left.min(ATTEMPT_TIMEOUT));
            command.deadline = Some(until);
            let in_doubt = pending_until.is_some();
            let bytes = format::encode_command(&command);
            let refusal = match self
                .shared
                .replica
                .propose_as(urgency, bytes, left.min(ATTEMPT_TIMEOUT))
                .await
            {
                Ok(applied) => match decode_answer(&applied.answer) {
                    Ok(change) => {
                        let left = deadline.saturating_sub(started.elapsed());
                        // Wait until the published fleet includes the command. Otherwise a
                        // following read could miss it.
                        let published =
                            self.shared.reader.wait_for_index(applied.index, left).await;
                        published.map_err(|_| SubmitError::Unknown)?;
                        return Ok(Accepted { revision: self.revision(applied.index), change });
                    }
                    // The deadline has passed on the leader's clock but not on the local clock, so
                    // the clocks differ. Retry: applying the rejected command set the fleet's time
                    // to the leader's clock, and the next attempt's deadline is computed from the
                    // fleet's time.
                    Err(Rejection::DeadlinePassed) if !left.is_zero() => {
                        SubmitError::Rejected(Rejection::DeadlinePassed)
                    }
                    Err(rejection) => {
                        if self.has_expired(pending_until, applied.index, left).await {
                            return Err(SubmitError::Rejected(rejection));
                        }
                        // This attempt to commit the command was rejected, but an earlier attempt
                        // with an unknown outcome may still be applied.
                        SubmitError::Unknown
                    }
                },
                Err(ProposeError::Full) if in_doubt => SubmitError::Unknown,
                Err(ProposeError::Full) => return Err(SubmitError::Full),
                // An earlier attempt's outcome is unknown, so keep retrying. The next leader may
                // have enough disk space.
                Err(ProposeError::LowSpace) if in_doubt => SubmitError::Unknown,
                Err(ProposeError::LowSpace) => return Err(SubmitError::LowSpace),
                Err(ProposeError::TooLarge) => return Err(SubmitError::TooLarge),
                Err(ProposeError::Stopped) if in_doubt => return Err(SubmitError::Unknown),
                Err(ProposeError::Stopped) => return Err(SubmitError::Stopped),
                Err(ProposeError::NoLeader) if in_doubt => SubmitError::Unknown,
                Err(ProposeError::NoLeader) => SubmitError::NoLeader,
                Err(ProposeError::Unknown) => {
                    pending_until = pending_until.max(Some(until));
                    SubmitError::Unknown
                }
            };
            if started.elapsed() + RETRY_DELAY >= deadline {
                return Err(refusal);
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Returns whether an earlier commit attempt with the deadline `pending_until` can no longer be
    /// applied, because the fleet's time at log `index` is past that deadline. True if there was no
    /// such attempt.
    async fn has_expired(
        &self,
        pending_until: Option<Timestamp>,
        index: u64,
        left: Duration,
    ) -> bool {
        let Some(pending_until) = pending_until else { return true };
        let published = self.shared.reader.wait_for_index(index, left).await;
        published.is_ok() && self.shared.published.fleet.borrow().time() > pending_until
    }

    /// Estimates the leader's time after a further `left`, starting from the later of the local
    /// wall clock and the leader's last timestamp.
    fn in_leader_time(&self, left: Duration) -> Timestamp {
        let now = self.shared.published.fleet.borrow().time().max(clock::wall());
        Timestamp(now.0.saturating_add(u64::try_from(left.as_millis()).unwrap_or(u64::MAX)))
    }

    fn revision(&self, index: u64) -> Revision {
        let fleet = self.shared.published.fleet.borrow();
        Revision { cell: self.shared.cell, incarnation: fleet.incarnation(), index }
    }

    /// Reads the fleet with the given consistency.
    pub async fn read(&self, consistency: Consistency) -> Result<Reading, ReadError> {
        match consistency {
            Consistency::Stale => {
                // Read the staleness bound before the fleet. The fleet can only become newer in
                // between, so the bound also holds for the fleet that is returned.
                let age = self.shared.reader.age();
                let index = *self.shared.published.applied.borrow();
                let fleet = Arc::clone(&self.shared.published.fleet.borrow());
                Ok(Reading { index: index.max(fleet.index()), fleet, age })
            }
            Consistency::Linearizable => {
                let started = clock::now();
                let _watching = self.shared.published.watchers.enter();
                let index = self.shared.reader.newest(READ_TIMEOUT).await?;
                let fleet = Arc::clone(&self.shared.published.fleet.borrow());
                Ok(Reading { fleet, index, age: started.elapsed() })
            }
        }
    }

    /// Subscribes to the newest fleet applied on this replica.
    pub fn watch(&self) -> Fleets {
        let PublishedState { fleet, watchers, .. } = &self.shared.published;
        Fleets::new(fleet.clone(), watchers.enter())
    }

    /// Decides placements on this replica, and reserves them if requested, either independently or
    /// as a gang. Every reservation in the response is already applied on this replica. A retry
    /// with the same ids returns the existing reservations.
    pub async fn place(&self, request: PlaceRequest) -> Result<PlaceAnswer, SubmitError> {
        self.shared.placers.place(request).await
    }

    /// Dry-runs a placement against the free capacity in `fleet`. If no host fits, returns an
    /// explanation that lists the refusal reasons of up to `hosts` hosts. Supports queries that
    /// [`Scheduler::place`] cannot express, such as a query with an image.
    pub fn explain(
        &self,
        fleet: &Fleet,
        query: &PlacementQuery<'_>,
        hosts: usize,
    ) -> Result<Placement, Box<Explanation>> {
        placement::scan::decide(fleet, &Guides::learn(fleet), query)
            .ok_or_else(|| Box::new(placement::explain(fleet, query, hosts)))
    }

    /// Returns the best placement in this replica's newest fleet, without reserving it. Unlike
    /// [`Scheduler::explain`], it does not scan the hosts.
    pub fn best_placement(&self, query: &PlacementQuery<'_>) -> Option<Placement> {
        self.shared.lookup.ask(|index| index.decide(query))
    }

    /// Returns the best datastore for a new container VM's delta disk in this replica's newest fleet.
    pub fn best_datastore(&self, query: &PlacementQuery<'_>) -> Option<DatastoreId> {
        self.shared.lookup.ask(|index| index.decide_datastore(query))
    }

    /// Answers a what-if query against this replica's newest fleet, without changing anything. Runs
    /// on a blocking thread. Dropping the future stops the computation.
    pub async fn what_if(&self, query: WhatIfQuery) -> Result<whatif::WhatIfResult, ReadError> {
        self.what_if_with(query, false).await
    }

    /// Like [`Scheduler::what_if`]. See [`Effort::is_exhaustive`].
    pub async fn what_if_with(
        &self,
        query: WhatIfQuery,
        is_exhaustive: bool,
    ) -> Result<whatif::WhatIfResult, ReadError> {
        let fleet = Arc::clone(&self.shared.published.fleet.borrow());
        let answer = compute_until_dropped(move |is_cancelled| {
            whatif::answer_with(&fleet, &query, Effort { is_exhaustive, is_cancelled })
        });
        answer.await?.ok_or(ReadError::Stopped)
    }

    /// Computes recommended VM migrations for a cluster on a blocking thread, without changing
    /// anything. Only the leader has usage measurements. Other replicas use the VMs' reserved
    /// resources instead, and mark the result accordingly.
    pub async fn advice(&self, cluster: ClusterId) -> Result<Option<Advice>, ReadError> {
        let fleet = Arc::clone(&self.shared.published.fleet.borrow());
        let (usage, now) = (self.shared.usage.borrow().clone(), clock::wall().max(fleet.time()));
        compute_until_dropped(move |is_cancelled| {
            mobility::advise_until(&fleet, &usage, cluster, now, is_cancelled)
        })
        .await
    }

    /// Like [`Self::advice`], but plans for the whole cell in `fleet`.
    pub async fn cell_plan(
        &self,
        fleet: Arc<Fleet>,
    ) -> Result<Vec<mobility::PlannedMove>, ReadError> {
        let (usage, now) = (self.shared.usage.borrow().clone(), clock::wall().max(fleet.time()));
        compute_until_dropped(move |is_cancelled| {
            mobility::plan_cell(&fleet, &usage, now, is_cancelled)
        })
        .await
    }

    /// Lists the workloads that remain on `host` in `fleet`, and why each has not moved. Runs on a
    /// blocking thread.
    pub async fn drain_status(
        &self,
        fleet: Arc<Fleet>,
        host: HostId,
    ) -> Result<Option<DrainStatus>, ReadError> {
        let now = clock::wall().max(fleet.time());
        compute_until_dropped(move |is_cancelled| {
            mobility::drain_status_until(&fleet, host, now, is_cancelled)
        })
        .await
    }

    /// Returns the Raft role, term, leader and log indexes of this replica.
    pub fn replica(&self) -> berth_raft::Status {
        self.shared.replica.status().borrow().clone()
    }

    pub(super) fn raft(&self) -> &ReplicaHandle {
        &self.shared.replica
    }

    /// Returns whether this replica can serve requests: a leader is known, and the local state
    /// contains a bootstrapped cell.
    pub fn is_ready(&self) -> bool {
        self.replica().leader.is_some() && self.shared.published.fleet.borrow().cell().is_some()
    }

    /// Returns the cell id from this scheduler's certificate.
    pub fn cell(&self) -> CellId {
        self.shared.cell
    }

    /// Returns the address on which this scheduler listens for nodes.
    pub fn nodes_address(&self) -> SocketAddr {
        self.shared.nodes_address
    }

    /// Waits until the replica has stopped, through `shutdown` or a fatal error, and returns the
    /// reason. The process should then exit.
    pub async fn stopped(&self) -> berth_raft::StopReason {
        self.shared.replica.stopped().await
    }

    /// Closes the node sessions, transfers leadership if this replica is the leader, and stops the
    /// replica.
    pub async fn shutdown(&self) {
        let running = self.shared.running.lock().expect("nothing panics under this lock").take();
        if let Some(running) = running {
            running.close_sessions().await;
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
    /// Returns a handle to the same replica whose applied index is replaced by `applied`, to
    /// simulate lag.
    pub(super) fn with_applied_index(
        &self,
        applied: tokio::sync::watch::Receiver<u64>,
    ) -> Scheduler {
        let SchedulerShared { cell, replica, published, metrics, nodes_address, .. } =
            &*self.shared;
        let published = PublishedState { applied, ..published.clone() };
        let shared = SchedulerShared {
            cell: *cell,
            replica: replica.clone(),
            reader: FleetReader::new(replica.clone(), published.clone()),
            published,
            placers: Placers::new(1, 1).0,
            lookup: self.shared.lookup.clone(),
            usage: self.shared.usage.clone(),
            metrics: metrics.clone(),
            check: self.shared.check.clone(),
            nodes_address: *nodes_address,
            running: Mutex::new(None),
        };
        Scheduler { shared: Arc::new(shared) }
    }

    /// Simulates a killed process: stops without transferring leadership or notifying nodes.
    pub(super) async fn crash(&self) {
        let running = self.shared.running.lock().expect("nothing panics under this lock").take();
        if let Some(running) = running {
            running.stop();
            self.shared.replica.clone().crash().await;
        }
    }
}

/// Generates an idempotency key for a request that has none. Keys count up from a random base.
/// Consecutive keys are then adjacent in the fleet's persistent tree maps, so a batch of commands
/// copies few tree nodes.
fn transient_key() -> IdempotencyKey {
    static FIRST: LazyLock<IdempotencyKey> =
        LazyLock::new(|| IdempotencyKey::fleeting(&mut rand::rng()));
    static COUNT: AtomicU64 = AtomicU64::new(0);
    let count = u128::from(COUNT.fetch_add(1, Ordering::Relaxed));
    IdempotencyKey::from_bytes((u128::from_be_bytes(*FIRST.as_bytes()) ^ count).to_be_bytes())
}

/// Runs `compute` on a blocking thread. Its argument returns true once this future is dropped.
async fn compute_until_dropped<T: Send + 'static>(
    compute: impl FnOnce(&dyn Fn() -> bool) -> T + Send + 'static,
) -> Result<T, ReadError> {
    let (sender, answer) = tokio::sync::oneshot::channel();
    tokio::task::spawn_blocking(move || {
        let result = compute(&|| sender.is_closed());
        // The caller may have left.
        let _ = sender.send(result);
    });
    answer.await.map_err(|_| ReadError::Stopped)
}
