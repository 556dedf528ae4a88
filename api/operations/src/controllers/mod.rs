//! The leader's background loops: image garbage collection, volume removal, volume jobs, volume
//! schedules, file servers, offline disk copies, the stored objects of drained clusters, and datastore scans.
//! The controller of services is in `services`, because it calls operations.
//!
//! Every replica runs the loops, and they act only while it leads. They keep no state that a new
//! leader needs: their work is recorded in the fleet.

mod cold_migrations;
mod datastore_scan;
mod disk_relay;
mod evacuation;
mod file_servers;
pub mod image_gc;

#[cfg(test)]
pub mod testing;
mod volume_jobs;
mod volume_removal;
pub mod volume_schedules;

pub use datastore_scan::disk_host;

use crate::streams::Streams;
use berth_metrics::api::ApiMetrics;
use berth_model::command::{CommandBody, Principal};
use berth_model::{DatastoreId, EndpointId, Host, HostState, IdempotencyKey, RequestId};
use berth_scheduler::{Fleet, Request, Scheduler, SubmitError};
use sha2::{Digest as _, Sha256};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, watch};

/// How long a command may take to be committed.
pub const SUBMIT_DEADLINE: Duration = Duration::from_secs(20);

/// The shared state of the loops, and the signals that wake them early.
pub struct Controllers {
    scheduler: Scheduler,
    streams: Streams,
    metrics: ApiMetrics,
    /// Wakes image garbage collection. Notify when an image may have lost its last reference.
    pub unneeded: Notify,
    /// Wakes the volume removal loop. Notify when a volume's disk should be deleted.
    pub removals: Notify,
    /// Becomes true when the loops should stop.
    stop: watch::Receiver<bool>,
    started: std::sync::Once,
    pub(crate) services_started: std::sync::Once,
}

impl Controllers {
    pub fn new(
        scheduler: Scheduler,
        streams: Streams,
        metrics: ApiMetrics,
        stop: watch::Receiver<bool>,
    ) -> Arc<Self> {
        let (unneeded, removals) = (Notify::new(), Notify::new());
        Arc::new(Self {
            scheduler,
            streams,
            metrics,
            unneeded,
            removals,
            stop,
            started: std::sync::Once::new(),
            services_started: std::sync::Once::new(),
        })
    }

    /// Spawns the loops on the current runtime. Later calls do nothing.
    pub fn start(self: &Arc<Self>) {
        self.started.call_once(|| {
            tokio::spawn(image_gc::run(self.clone()));
            tokio::spawn(datastore_scan::run(self.clone()));
            tokio::spawn(file_servers::run(self.clone()));
            tokio::spawn(volume_removal::run(self.clone()));
            tokio::spawn(volume_jobs::run(self.clone()));
            tokio::spawn(cold_migrations::run(self.clone()));
            tokio::spawn(evacuation::run(self.clone()));
            tokio::spawn(volume_schedules::run(self.clone()));
        });
    }
}

/// Returns a connected host that reaches the datastore and supports volumes.
pub fn host_on(fleet: &Fleet, datastore: DatastoreId) -> Option<&Host> {
    fleet.hosts_at(datastore).find(|host| can_serve_volumes(host))
}

/// Whether the host is connected and its node supports volumes.
pub fn can_serve_volumes(host: &Host) -> bool {
    matches!(host.state, HostState::Connected { .. }) && host.facts.knows_volumes()
}

/// Whether this replica is the leader.
pub(crate) fn is_leader(controllers: &Controllers) -> bool {
    let status = controllers.scheduler.replica();
    status.leader == Some(status.id)
}

/// Submits a command with this scheduler as the principal.
async fn submit_own(controllers: &Controllers, body: CommandBody) -> Result<(), SubmitError> {
    submit_once(controllers, None, body).await
}

/// Like [`submit_own`], but with an idempotency key, so that only the first command with that key
/// takes effect.
async fn submit_once(
    controllers: &Controllers,
    key: Option<IdempotencyKey>,
    body: CommandBody,
) -> Result<(), SubmitError> {
    let request = Request {
        principal: Principal::Scheduler(controllers.scheduler.replica().id),
        endpoint: EndpointId::SYSTEM,
        key,
        request_id: RequestId::random(&mut rand::rng()),
        traceparent: None,
        deadline: SUBMIT_DEADLINE,
        condition: None,
        body,
    };
    controllers.scheduler.submit(request).await.map(drop)
}

/// Returns a host that is connected, is not in maintenance, and satisfies `fits`. Hosts are ranked
/// by a hash of their ID and the string `purpose`, so the same `purpose` and set of hosts always
/// give the same choice.
pub fn host_matching<'a>(
    fleet: &'a Fleet,
    purpose: &str,
    fits: impl Fn(&Host) -> bool,
) -> Option<&'a Host> {
    host_among(fleet.hosts().filter(|host| fits(host)), purpose)
}

/// Like [`host_matching`], for the given hosts.
pub fn host_among<'a>(hosts: impl Iterator<Item = &'a Host>, purpose: &str) -> Option<&'a Host> {
    let rank = |host: &&Host| -> [u8; 32] {
        let mut hash = Sha256::new();
        hash.update(host.id.as_bytes());
        hash.update(purpose);
        hash.finalize().into()
    };
    hosts.filter(|host| is_in_service(host)).max_by_key(rank)
}

/// Whether the host is connected and not in maintenance.
pub fn is_in_service(host: &Host) -> bool {
    matches!(host.state, HostState::Connected { .. }) && !host.maintenance
}

// Aliases that keep the function names of earlier releases working.
#[doc(hidden)]
pub use self::can_serve_volumes as is_there;
