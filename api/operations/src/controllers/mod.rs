//! The leader's controllers: image copies, image garbage collection, volume removal, volume jobs, volume
//! schedules, file servers, cold migrations, the stored objects of drained clusters, and datastore scans.
//! The controller of services is in `services`, because it calls operations.
//!
//! Each is a `Controller`, and `driver` runs it.

mod cold_migrations;
mod datastore_scan;
mod disk_relay;
pub(crate) mod driver;
mod evacuation;
mod file_servers;
mod image_audit;
mod image_copies;
pub mod image_gc;

#[cfg(test)]
pub mod testing;
mod volume_jobs;
mod volume_removal;
pub mod volume_schedules;

pub use datastore_scan::disk_host;

use crate::listener::stopped;
use crate::streams::Streams;
use berth_metrics::api::ApiMetrics;
use berth_model::command::{CommandBody, Principal};
use berth_model::{DatastoreId, EndpointId, Host, HostState, IdempotencyKey, RequestId};
use berth_scheduler::{Fleet, Request, Scheduler, SubmitError};
use driver::{Controller, Replica};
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
            tokio::spawn(volume_removal::run(self.clone()));
            self.spawn(datastore_scan::DatastoreScans::from);
            self.spawn(file_servers::FileServers::from);
            self.spawn(image_audit::ImageAudits::from);
            self.spawn(image_copies::ImageCopies::from);
            self.spawn(volume_jobs::VolumeJobs::from);
            self.spawn(cold_migrations::ColdMigrations::from);
            self.spawn(evacuation::Evacuation::from);
            self.spawn(volume_schedules::VolumeSchedules::from);
        });
    }

    /// Starts a controller that acts only on the leader.
    pub(crate) fn spawn<C: Controller>(
        self: &Arc<Self>,
        create: impl Fn(Arc<Self>) -> C + Send + Sync + 'static,
    ) {
        let this = self.clone();
        tokio::spawn(async move { this.run(&Notify::new(), || create(this.clone())).await });
    }

    async fn run<C: Controller>(self: &Arc<Self>, requests: &Notify, create: impl Fn() -> C) {
        self.metrics.controllers.add(C::NAME);
        tokio::select! {
            () = stopped(self.stop.clone()) => {}
            () = driver::drive(self.clone(), requests, create) => {}
        }
    }
}

impl Replica for Controllers {
    fn fleets(&self) -> driver::Fleets {
        Box::new(self.scheduler.watch())
    }

    fn is_leader(&self) -> bool {
        let status = self.scheduler.replica();
        status.leader == Some(status.id)
    }

    fn record_success(&self, controller: &'static str) {
        self.metrics.controllers.succeeded(controller, crate::clock::now().0);
    }

    fn record_panic(&self, controller: &'static str) {
        self.metrics.controllers.panicked(controller);
        self.scheduler.report_panic(controller);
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
    hosts.filter(|host| is_in_service(host)).max_by_key(|host| rank(host, purpose))
}

/// Returns the choice of [`host_among`], and then the hosts to try if that one is down.
pub(crate) fn candidates_among<'a>(
    hosts: impl Iterator<Item = &'a Host>,
    purpose: &str,
) -> Vec<Host> {
    const CANDIDATES_MAX: usize = 3;
    let mut all = Vec::from_iter(hosts.filter(|host| is_in_service(host)));
    all.sort_by_cached_key(|host| (std::cmp::Reverse(rank(host, purpose)), host.id));
    all.dedup_by_key(|host| host.id);
    all.into_iter().take(CANDIDATES_MAX).cloned().collect()
}

fn rank(host: &Host, purpose: &str) -> [u8; 32] {
    Sha256::new().chain_update(host.id.as_bytes()).chain_update(purpose).finalize().into()
}

/// Whether the host is connected and not in maintenance.
pub fn is_in_service(host: &Host) -> bool {
    matches!(host.state, HostState::Connected { .. }) && !host.maintenance
}

#[doc(hidden)]
pub use crate::compat::in_controllers::*;
