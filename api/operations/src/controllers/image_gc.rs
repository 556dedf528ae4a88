//! Image garbage collection. On each datastore, a node deletes the data of images that no endpoint
//! and no container VM uses. The leader starts a collection periodically. A replica that removes
//! the last reference to an image starts one immediately.
//!
//! Guarantees: the set of used images comes from a linearizable read. Nothing is deleted during a
//! roll call. A hanging datastore does not delay the others.
//!
//! The node keeps unused images for a grace period, and reports deletions in its log and metrics.
//! After an image did not fit on a datastore, the node frees as much space as it can.

use super::Controllers;
use super::driver::{Controller, Job, Pass, PassError};
use crate::streams::{StreamChunk, StreamError};
use berth_model::stream::StreamRequest;
use berth_model::{DatastoreId, Host};
use berth_scheduler::Consistency;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;

/// The interval between the leader's periodic image garbage collections.
const PERIOD: Duration = Duration::from_secs(300);
/// Prefix of the error message with which a node reports that an image did not fit on a datastore.
/// The prefix is identical in every berth release.
const FULL: &str = "no space left on datastore";

pub(super) struct ImageGc {
    controllers: Arc<Controllers>,
    collectors: BTreeMap<DatastoreId, (Arc<Notify>, Job)>,
}

impl From<Arc<Controllers>> for ImageGc {
    fn from(controllers: Arc<Controllers>) -> Self {
        Self { controllers, collectors: Default::default() }
    }
}

impl Controller for ImageGc {
    const NAME: &str = "image_gc";
    const PERIOD: Duration = PERIOD;

    async fn pass(&mut self, pass: &Pass) -> Result<(), PassError> {
        self.collectors
            .retain(|id, (_, job)| job.is_running() && pass.fleet.datastore(*id).is_some());
        for id in pass.fleet.datastores().map(|datastore| datastore.id) {
            let (trigger, _) = self.collectors.entry(id).or_insert_with(|| {
                let trigger = Arc::new(Notify::new());
                (trigger.clone(), pass.spawn(collect(self.controllers.clone(), id, trigger)))
            });
            trigger.notify_one();
        }
        Ok(())
    }

    /// Followers collect too.
    fn step_down(&mut self, _: Self) {}
}

/// Notifications during a collection trigger one more collection. Collections never overlap,
/// because each would block another thread of the node if the storage hangs.
async fn collect(controllers: Arc<Controllers>, datastore: DatastoreId, trigger: Arc<Notify>) {
    loop {
        trigger.notified().await;
        free_space(&controllers, datastore).await;
    }
}

/// Collects unused images on every datastore, periodically and on request, until the controllers
/// are stopped.
pub async fn run(controllers: Arc<Controllers>) {
    controllers.run(&controllers.unneeded, || ImageGc::from(controllers.clone())).await;
}

/// Whether a node's error means that the datastore is full.
pub fn is_full(reason: &str) -> bool {
    reason.starts_with(FULL)
}

/// Starts an image garbage collection if a node's error means that the datastore is full, so that a
/// retry of the failed operation may succeed.
pub fn collect_if_full(controllers: &Controllers, reason: &str) {
    if is_full(reason) {
        controllers.unneeded.notify_one();
    }
}

/// Asks a node to delete the unused images on a datastore, and waits until the node has finished.
pub async fn free_space(controllers: &Controllers, datastore: DatastoreId) {
    let reading = match controllers.scheduler.read(Consistency::Linearizable).await {
        Ok(reading) => reading,
        Err(error) => {
            tracing::debug!(%error, "image garbage collection is waiting for a leader");
            return;
        }
    };
    let fleet = &reading.fleet;
    if fleet.roll_call().is_some() || fleet.needs_scan(datastore) {
        return;
    }
    let Some(datastore) = fleet.datastore(datastore) else { return };

    let Some(host) = super::host_among(fleet.hosts_at(datastore.id), "collect") else { return };
    let needed = fleet.needed_images(datastore.id).into_iter().collect();
    let request = StreamRequest::CollectImages { datastore: datastore.id, needed };
    if let Err(error) = request_collection(controllers, host, request, datastore.id).await {
        let datastore = &datastore.name;
        tracing::warn!(%error, datastore, "cannot delete unused images");
    }
}

async fn request_collection(
    controllers: &Controllers,
    host: &Host,
    request: StreamRequest,
    datastore: DatastoreId,
) -> Result<(), StreamError> {
    let (_open, mut receiver) = controllers.streams.open(host, request).await?.split();
    while let Some(chunk) = receiver.next().await? {
        if let StreamChunk::Collected { images, bytes } = chunk
            && images > 0
        {
            tracing::info!(%datastore, images, %bytes, "deleted unused images");
        }
    }
    Ok(())
}
