//! The Docker endpoint: the API that the stock `docker` client and compatible tools use.
//!
//! ```text
//!  server ── a connection ──► call ──► system | images | containers | services | networks | …
//!                             │                      │           │
//!                           routes               translate   operations
//! ```
//!
//! Guarantees: responses follow Docker Engine's, including the texts that clients match. Every
//! field and parameter (`translate::fields`) and every route (`routes`) of the API document is either honoured
//! or refused by name. The client is notified when an attached connection is interrupted.
//!
//! Does not: store state of its own. Any replica serves any request.

mod admission;
mod answer;
mod build;
mod call;
mod compat;
mod containers;
mod disk_use;
mod dispatch;
mod error;
mod events;
mod files;
mod images;
mod json_body;
mod networks;
#[cfg(test)]
mod parsers;
mod peer;
mod pods;
mod query;
mod request_line;
// Public for the tests and the example `check_api_document`.
#[doc(hidden)]
pub mod routes;
mod secrets;
mod server;
mod services;
mod system;
mod takeover;
mod upload;
mod volumes;

use admission::Docker;
use berth_api_operations::Operations;
use berth_api_operations::SharedState;
use berth_api_operations::listener::{Listener, ServeError, Serving};
use berth_metrics::api::ApiMetrics;
use berth_scheduler::Scheduler;
use berth_wire::tls::Tls;
use std::sync::Arc;
use tokio::sync::watch;

/// Configuration of the Docker API server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Options {
    pub listener: Listener,
    /// Default endpoint for callers whose credential names no endpoint. Need not exist yet when the
    /// server starts.
    pub endpoint: String,
    /// Allowed registries for endpoints without their own allow-list, in both APIs. Empty allows all
    /// registries.
    pub registries: Vec<String>,
}

/// Serves the Docker API of all endpoints. `tls` is this scheduler's identity, which is used to
/// connect to nodes whether or not the listener requires TLS.
///
/// The caller must [start the controllers](Operations::start_controllers) with the same `shared`.
pub async fn listen(
    options: Options,
    shared: Arc<SharedState>,
    scheduler: Scheduler,
    tls: Tls,
    metrics: ApiMetrics,
) -> Result<Serving, ServeError> {
    Ok(bind(options, shared, scheduler, tls, metrics).await?.0)
}

async fn bind(
    options: Options,
    shared: Arc<SharedState>,
    scheduler: Scheduler,
    tls: Tls,
    metrics: ApiMetrics,
) -> Result<(Serving, Arc<Operations>), ServeError> {
    let (stop, stopped) = watch::channel(false);
    shared.registries.get_or_init(|| options.registries);
    shared.docker_socket.get_or_init(|| {
        |operations, endpoint, connection| {
            let docker = Arc::new(Docker { operations, endpoint: String::new() });
            Box::pin(server::serve(connection, peer::Peer::container_of(endpoint), docker))
        }
    });
    let operations = Operations::new(shared.clone(), scheduler, tls.clone(), metrics, stopped);
    let docker = Arc::new(Docker { operations: operations.clone(), endpoint: options.endpoint });
    let has_tls = options.listener.tls;
    let serving = server::start(options.listener, docker, tls, stop).await?;
    shared.docker.get_or_init(|| Listener { address: serving.address(), tls: has_tls });
    Ok((serving, operations))
}

#[doc(hidden)]
pub use compat::{serve, serve_with};
