//! The `/v1` API: JSON over HTTP, and the health and metrics endpoints.
//!
//! ```text
//!  table of operations ─┬─► routes    middleware (request id, metrics)
//!                       ├─► checks    call (parameters and body, validated against their schemas)
//!                       └─► document     └─► a resource's handler ─► request, resolve ─► scheduler
//!                                            show (fleet ─► model::view)
//!                                            errors (─► problem+json)
//! ```
//!
//! Any replica serves any request. A read uses a read index unless it sets `consistency=stale`.
//! Every list is paged with opaque tokens. An unknown query parameter or field is an error that
//! names it. The OpenAPI document and the validation are generated from the same table and views,
//! so they always agree.

mod audit;
mod availability;
mod backup;
mod call;
mod capacity;
mod cell;
mod clusters;
mod console;
mod container_networks;
mod container_vms;
mod datastores;
mod departure;
mod document;
mod endpoint_networks;
mod endpoint_policy;
mod endpoints;
pub mod errors;
mod events;
mod fields;
mod health;
mod holds;
mod host_selector;
mod hosts;
mod images;
mod incidents;
mod join;
mod join_check;
mod lookup;
mod machines;
mod middleware;
mod migrations;
mod monitoring;
mod networks;
mod nfs;
mod operation;
mod overview;
mod page;
mod parameter;
#[cfg(test)]
mod parsers;
mod placements;
mod policies;
mod replaced_disks;
mod replicas;
mod request;
mod resolve;
mod revocations;
mod risks;
mod rules;
mod schema;
mod secrets;
mod self_service;
mod services;
mod settings;
mod show;
mod signing;
mod sse;
mod table;
mod tokens;
mod users;
mod volume_schedules;
mod volume_stores;
mod volumes;
mod what_if;

use actix_web::{App, HttpServer, web};
use berth_api_operations::listener::{Listener, ServeError, Serving, stopped};
use berth_api_operations::{Operations, SharedState, access};
use berth_metrics::Registry;
use berth_metrics::api::ApiMetrics;
use berth_scheduler::Scheduler;
use berth_wire::tls::{Role, Tls};
use errors::{Problem, ProblemKind};
use events::Streams;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use table::Table;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

const WORKERS: usize = 2;
/// Maximum number of concurrent what-if queries.
const CONCURRENT_QUERIES: usize = 2;
/// Maximum number of concurrent backup downloads. Each download holds the whole serialized fleet in
/// memory.
const CONCURRENT_BACKUPS: usize = 2;
const PERMIT_TIMEOUT: Duration = Duration::from_secs(10);

/// Configuration of the `/v1` server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Options {
    pub listener: Listener,
    pub limits: Limits,
    /// Directory of the cell's certificate authority. Set if hosts may join through this process.
    pub authority: Option<PathBuf>,
}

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

impl Options {
    /// Returns options with default limits.
    pub fn new(listener: Listener) -> Self {
        Self { listener, limits: Limits::default(), authority: None }
    }
}

/// State shared by all handlers.
#[derive(Clone)]
struct Api {
    scheduler: Scheduler,
    operations: Arc<Operations>,
    metrics: ApiMetrics,
    registry: Registry,
    limits: Limits,
    streams: Streams,
    /// Limits concurrent what-if queries, which can take seconds of CPU time.
    query_permits: Arc<Semaphore>,
    backups: Arc<Semaphore>,
    assessor: Arc<risks::Assessor>,
    table: Arc<Table>,
    /// This process's TLS identity and trusted CA.
    tls: Tls,
    authority: Option<PathBuf>,
    shared: Arc<SharedState>,
    /// Semaphores that limit concurrent reads of the audit log, because a read may scan all of the
    /// log's files. Cell admins share one permit, and tenants share the other.
    audit_reads: [Arc<Semaphore>; 2],
}

impl Api {
    /// Acquires a permit for a what-if query. The limit keeps these CPU-heavy queries from starving
    /// the scheduler's other work.
    async fn query_permit(&self) -> Result<OwnedSemaphorePermit, Problem> {
        acquire_permit(&self.query_permits, "too many queries are running; try again later").await
    }

    async fn backup_permit(&self) -> Result<OwnedSemaphorePermit, Problem> {
        acquire_permit(
            &self.backups,
            "too many backups are running; try again later, or use another replica",
        )
        .await
    }
}

async fn acquire_permit(
    semaphore: &Arc<Semaphore>,
    detail: &'static str,
) -> Result<OwnedSemaphorePermit, Problem> {
    match tokio::time::timeout(PERMIT_TIMEOUT, semaphore.clone().acquire_owned()).await {
        Ok(Ok(permit)) => Ok(permit),
        Ok(Err(_)) | Err(_) => Err(Problem::new(ProblemKind::TooMany, detail)),
    }
}

/// The OpenAPI document that `serve` serves.
pub fn document() -> Result<serde_json::Value, ServeError> {
    Ok(Table::new().map_err(ServeError::Table)?.document)
}

/// Serves `/v1`, the console, `/healthz`, `/readyz` and `/metrics`. Must be called inside an actix system.
pub async fn serve(
    options: Options,
    scheduler: Scheduler,
    tls: Tls,
    metrics: ApiMetrics,
    registry: Registry,
) -> Result<Serving, ServeError> {
    serve_with(options, Arc::default(), scheduler, tls, metrics, registry).await
}

/// Like [`serve`], but takes the state that is shared with the Docker API.
pub async fn serve_with(
    options: Options,
    shared: Arc<SharedState>,
    scheduler: Scheduler,
    tls: Tls,
    metrics: ApiMetrics,
    registry: Registry,
) -> Result<Serving, ServeError> {
    options.listener.validate()?;
    let address = options.listener.address;
    let limits = options.limits;
    let streams = Streams::new(limits.streams);
    let table = Arc::new(Table::new().map_err(ServeError::Table)?);
    let query_permits = Arc::new(Semaphore::new(CONCURRENT_QUERIES));
    let backups = Arc::new(Semaphore::new(CONCURRENT_BACKUPS));
    let authority = options.authority;
    let (stop, stopping) = watch::channel(false);
    let operations = Operations::new(
        shared.clone(),
        scheduler.clone(),
        tls.clone(),
        metrics.clone(),
        stopping.clone(),
    );
    let api = Api {
        scheduler,
        operations: operations.clone(),
        metrics,
        registry,
        limits,
        streams,
        query_permits,
        backups,
        assessor: Arc::default(),
        table,
        tls: tls.clone(),
        authority,
        shared,
        audit_reads: [1, 1].map(|permits| Arc::new(Semaphore::new(permits))),
    };
    let server = HttpServer::new(move || {
        let table = api.table.clone();
        App::new()
            .app_data(web::Data::new(api.clone()))
            .wrap(actix_web::middleware::from_fn(middleware::observe))
            .configure(move |config| table.configure(config))
            .configure(crate::console::configure)
            .default_service(web::to(|| async {
                Err::<&str, _>(Problem::not_found("no such path; see /v1/openapi.json"))
            }))
    })
    .workers(WORKERS)
    .disable_signals()
    .shutdown_timeout(1)
    .on_connect(middleware::note_client);
    let bind = |source| ServeError::Bind { address, source };
    let server = if options.listener.tls {
        let config = tls
            .server_config_asking(
                &[&access::ROLES[..], &self_service::ROLES, &[Role::Monitor]].concat(),
            )
            .map_err(ServeError::Tls)?;
        server.bind_rustls_0_23(address, (*config).clone()).map_err(bind)?
    } else {
        server.bind(address).map_err(bind)?
    };
    let address = server.addrs().first().copied().unwrap_or(address);
    operations.start_controllers();
    let server = server.run();
    let handle = server.handle();
    let task = actix_rt::spawn(async move {
        tokio::select! {
            ended = server => {
                if let Err(error) = ended {
                    tracing::error!(%error, "the placement API server failed");
                }
            }
            () = stopped(stopping) => handle.stop(false).await,
        }
    });
    Ok(Serving::new(address, stop, task))
}

/// Runs `work` on the blocking thread pool. Use this for work whose cost grows with the size of the
/// cell.
async fn in_background<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Problem> {
    web::block(work)
        .await
        .map_err(|_| Problem::new(ProblemKind::Ending, "this scheduler is shutting down"))
}
