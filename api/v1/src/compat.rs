//! Released names that berth itself does not use.

use super::{Options, bind};
use crate::errors::ProblemKind;
use berth_api_operations::SharedState;
use berth_api_operations::listener::{ServeError, Serving};
use berth_metrics::Registry;
use berth_metrics::api::ApiMetrics;
use berth_scheduler::Scheduler;
use berth_wire::tls::Tls;
use std::sync::Arc;

pub async fn serve(
    options: Options,
    scheduler: Scheduler,
    tls: Tls,
    metrics: ApiMetrics,
    registry: Registry,
) -> Result<Serving, ServeError> {
    serve_with(options, Arc::default(), scheduler, tls, metrics, registry).await
}

/// Also starts the controllers, which stop with the server.
pub async fn serve_with(
    options: Options,
    shared: Arc<SharedState>,
    scheduler: Scheduler,
    tls: Tls,
    metrics: ApiMetrics,
    registry: Registry,
) -> Result<Serving, ServeError> {
    let (serving, operations) = bind(options, shared, scheduler, tls, metrics, registry).await?;
    operations.start_controllers();
    Ok(serving)
}

#[doc(hidden)]
impl ProblemKind {
    pub fn passes(self) -> bool {
        self.is_retryable()
    }
}
