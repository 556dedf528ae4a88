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

mod api;
mod audit;
mod availability;
mod backup;
mod call;
mod capacity;
mod cell;
mod clusters;
mod compat;
mod console;
mod container_networks;
mod container_vms;
mod datastores;
mod departure;
mod document;
mod endpoint_commands;
mod endpoint_networks;
mod endpoint_policy;
mod endpoint_purge;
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
mod revision;
mod revocations;
mod risks;
mod route;
mod rules;
mod schema;
mod secrets;
mod self_service;
mod services;
mod sessions;
mod settings;
mod show;
mod sign_in;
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
use api::{Api, Streams};
use berth_api_operations::listener::{Listener, ServeError, Serving, stopped};
use berth_api_operations::{Operations, SharedState, access};
use berth_metrics::Registry;
use berth_metrics::api::ApiMetrics;
use berth_scheduler::Scheduler;
use berth_wire::tls::{Role, Tls};
use errors::Problem;
use std::path::PathBuf;
use std::sync::Arc;
use table::Table;
use tokio::sync::{Semaphore, watch};

pub use api::Limits;

const WORKERS: usize = 2;
/// Maximum number of concurrent what-if queries.
const CONCURRENT_QUERIES: usize = 2;
/// Maximum number of concurrent backup downloads. Each download holds the whole serialized fleet in
/// memory.
const CONCURRENT_BACKUPS: usize = 2;
const CONCURRENT_SIGN_INS: usize = 16;

/// Configuration of the `/v1` server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Options {
    pub listener: Listener,
    pub limits: Limits,
    /// Directory of the cell's certificate authority. Set if hosts may join through this process.
    pub authority: Option<PathBuf>,
}

impl Options {
    /// Returns options with default limits.
    pub fn new(listener: Listener) -> Self {
        Self { listener, limits: Limits::default(), authority: None }
    }
}

/// The OpenAPI document that `serve` serves.
pub fn document() -> Result<serde_json::Value, ServeError> {
    Ok(Table::new().map_err(ServeError::Table)?.document)
}

/// Serves `/v1`, the console, `/healthz`, `/readyz` and `/metrics`. Must be called inside an actix system.
///
/// The caller must [start the controllers](Operations::start_controllers) with the same `shared`.
pub async fn listen(
    options: Options,
    shared: Arc<SharedState>,
    scheduler: Scheduler,
    tls: Tls,
    metrics: ApiMetrics,
    registry: Registry,
) -> Result<Serving, ServeError> {
    Ok(bind(options, shared, scheduler, tls, metrics, registry).await?.0)
}

async fn bind(
    options: Options,
    shared: Arc<SharedState>,
    scheduler: Scheduler,
    tls: Tls,
    metrics: ApiMetrics,
    registry: Registry,
) -> Result<(Serving, Arc<Operations>), ServeError> {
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
        sign_ins: Arc::new(Semaphore::new(CONCURRENT_SIGN_INS)),
        assessor: Arc::default(),
        document: table.document_text.clone(),
        tls: tls.clone(),
        authority,
        shared,
        audit_reads: [1, 1].map(|permits| Arc::new(Semaphore::new(permits))),
    };
    let server = HttpServer::new(move || {
        let table = table.clone();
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
    Ok((Serving::new(address, stop, task), operations))
}

#[doc(hidden)]
pub use compat::{serve, serve_with};
