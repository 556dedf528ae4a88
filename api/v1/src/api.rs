//! The state that all handlers share, and the limits on their work.

use super::errors::{Problem, ProblemKind};
use super::parameter;
use super::risks::assessor::Assessor;
use actix_web::web;
use berth_api_operations::{Operations, SharedState};
use berth_metrics::Registry;
use berth_metrics::api::ApiMetrics;
use berth_scheduler::{Fleet, Scheduler};
use berth_wire::tls::Tls;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

const PERMIT_TIMEOUT: Duration = Duration::from_secs(10);

/// Request limits of one `/v1` server process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Maximum size of a request body, in bytes.
    pub body: usize,
    /// Upper bound on the time that `?wait` may request.
    pub wait: Duration,
    /// Maximum number of concurrent streams of events or logs, pulls with progress, and terminals.
    pub streams: usize,
    /// Idle time after which an event stream sends a heartbeat that carries the stream's current
    /// position in the event history.
    pub heartbeat: Duration,
    /// Maximum time for which a client can follow a log with one request.
    pub follow: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            body: 4 << 20,
            wait: Duration::from_secs(parameter::WAIT_SECONDS_MAX),
            streams: 256,
            heartbeat: Duration::from_secs(10),
            follow: Duration::MAX,
        }
    }
}

/// State shared by all handlers.
#[derive(Clone)]
pub struct Api {
    pub scheduler: Scheduler,
    pub operations: Arc<Operations>,
    pub metrics: ApiMetrics,
    pub registry: Registry,
    pub limits: Limits,
    pub streams: Streams,
    /// Limits concurrent what-if queries, which can take seconds of CPU time.
    pub query_permits: Arc<Semaphore>,
    pub backups: Arc<Semaphore>,
    pub sign_ins: Arc<Semaphore>,
    pub assessor: Arc<Assessor>,
    /// The OpenAPI document, as JSON.
    pub document: web::Bytes,
    /// This process's TLS identity and trusted CA.
    pub tls: Tls,
    pub authority: Option<PathBuf>,
    pub shared: Arc<SharedState>,
    /// Semaphores that limit concurrent reads of the audit log, because a read may scan all of the
    /// log's files. Cell admins share one permit, and tenants share the other.
    pub audit_reads: [Arc<Semaphore>; 2],
}

impl Api {
    /// Acquires a permit for a what-if query. The limit keeps these CPU-heavy queries from starving
    /// the scheduler's other work.
    pub async fn query_permit(&self) -> Result<OwnedSemaphorePermit, Problem> {
        acquire_permit(&self.query_permits, "too many queries are running; try again later").await
    }

    pub async fn backup_permit(&self) -> Result<OwnedSemaphorePermit, Problem> {
        acquire_permit(
            &self.backups,
            "too many backups are running; try again later, or use another replica",
        )
        .await
    }
}

pub async fn acquire_permit(
    semaphore: &Arc<Semaphore>,
    detail: &'static str,
) -> Result<OwnedSemaphorePermit, Problem> {
    match tokio::time::timeout(PERMIT_TIMEOUT, semaphore.clone().acquire_owned()).await {
        Ok(Ok(permit)) => Ok(permit),
        Ok(Err(_)) | Err(_) => Err(Problem::new(ProblemKind::TooMany, detail)),
    }
}

/// Runs `work` on the blocking thread pool. Use this for work whose cost grows with the size of the
/// cell.
pub async fn in_background<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Problem> {
    web::block(work)
        .await
        .map_err(|_| Problem::new(ProblemKind::Ending, "this scheduler is shutting down"))
}

/// Limits the number of concurrent event streams of one process.
#[derive(Clone, Debug)]
pub struct Streams(Arc<Semaphore>);

impl Streams {
    pub fn new(limit: usize) -> Self {
        Self(Arc::new(Semaphore::new(limit)))
    }

    pub fn try_acquire(&self) -> Result<OwnedSemaphorePermit, Problem> {
        let full =
            || Problem::new(ProblemKind::TooMany, "too many streams are open; try again later");
        self.0.clone().try_acquire_owned().map_err(|_| full())
    }
}

/// Returns this replica's latest applied state, which includes every command whose submission has
/// returned.
pub fn newest(api: &Api) -> Arc<Fleet> {
    api.scheduler.watch().borrow().clone()
}
