//! The state of one replica that the Docker API and the `/v1` API share. None of it is replicated.

use crate::Listener;
use crate::access::TenantLimits;
use crate::audit::AuditLog;
use crate::controllers::Controllers;
use crate::streams::Streams;
use berth_model::command::Principal;
use berth_model::{ContainerId, EndpointId};
use berth_scheduler::Scheduler;
use dashmap::DashMap;
use futures_util::future::BoxFuture;
use std::sync::{Arc, OnceLock, Weak};
use tokio::sync::{Mutex, OwnedMutexGuard};

/// Brings a container's bind mounts up to date before its start.
pub(crate) type PrepareFiles = for<'a> fn(
    &'a Scheduler,
    &'a Streams,
    &'a Principal,
    ContainerId,
) -> BoxFuture<'a, Result<(), String>>;

/// State shared by the Docker API and `/v1`. Pass the same value to both APIs of a replica. The
/// default has no audit log.
#[derive(Debug, Default)]
pub struct SharedState {
    pub(crate) audit: Option<Arc<AuditLog>>,
    pub(crate) limits: TenantLimits,
    /// The Docker API's listener. Set once the Docker API is listening.
    pub(crate) docker: OnceLock<Listener>,
    /// The background controllers. Set once the Docker API has started them.
    pub(crate) controllers: OnceLock<Weak<Controllers>>,
    /// Callback that updates bind mounts. Set once the Docker API, which owns pushed files, is
    /// listening.
    pub(crate) prepare_files: OnceLock<PrepareFiles>,
    start_turns: DashMap<EndpointId, Arc<Mutex<()>>>,
}

impl SharedState {
    pub fn with_audit(audit: AuditLog) -> Self {
        Self { audit: Some(Arc::new(audit)), ..Self::default() }
    }

    /// Takes the endpoint's start lock, which serializes container starts whose placements depend
    /// on each other through a placement rule.
    pub(crate) async fn start_turn(&self, endpoint: EndpointId) -> OwnedMutexGuard<()> {
        let turn = self.start_turns.entry(endpoint).or_default().clone();
        turn.lock_owned().await
    }
}
