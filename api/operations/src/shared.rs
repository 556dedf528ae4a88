//! The state of one replica that the Docker API and the `/v1` API share. None of it is replicated.

use crate::access::TenantLimits;
use crate::audit::AuditLog;
use crate::controllers::Controllers;
use crate::listener::Listener;

use berth_model::EndpointId;

use dashmap::DashMap;

use std::sync::{Arc, OnceLock, Weak};
use tokio::sync::{Mutex, OwnedMutexGuard};

/// State shared by the Docker API and `/v1`. Pass the same value to both APIs of a replica. The
/// default has no audit log.
#[derive(Debug, Default)]
pub struct SharedState {
    pub audit: Option<Arc<AuditLog>>,
    pub limits: TenantLimits,
    /// The Docker API's listener. Set once the Docker API is listening.
    pub docker: OnceLock<Listener>,
    /// Set by the Docker API.
    pub docker_socket: OnceLock<crate::docker_socket::Server>,
    /// Allowed registries for endpoints without their own allow-list. Set from the Docker API's
    /// options, so that API must be served first. Unset or empty allows all registries.
    pub registries: OnceLock<Vec<String>>,
    /// The background controllers, which the first `Operations` creates.
    pub(crate) controllers: std::sync::Mutex<Weak<Controllers>>,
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
