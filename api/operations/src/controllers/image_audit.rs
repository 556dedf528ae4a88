//! Has a datastore listed whenever its copies of images are in doubt, and forgets the missing ones.
//!
//! Does not: replace them; [`super::image_copies`] does.

use super::datastore_scan::{disk_host, list_disks};
use super::driver::{Controller, Job, Pass, PassError};
use super::{Controllers, submit_own};
use berth_model::recovery::RecoveryCommand;
use berth_model::{CommandBody, DatastoreId, Timestamp};
use berth_scheduler::Fleet;
use berth_scheduler_core::image_copies;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

const AUDITS_MAX: usize = 32;
const PAUSE_AFTER_FAILURE: Duration = Duration::from_secs(10);
/// The status shows a datastore after this many failures in a row.
const FAILURES_MAX: u32 = 6;

pub(super) struct ImageAudits {
    controllers: Arc<Controllers>,
    /// Each job yields the time of the doubt that it has settled, if it succeeds.
    jobs: BTreeMap<DatastoreId, Job<Option<Timestamp>>>,
    settled: BTreeMap<DatastoreId, Timestamp>,
    failures: BTreeMap<DatastoreId, u32>,
}

impl From<Arc<Controllers>> for ImageAudits {
    fn from(controllers: Arc<Controllers>) -> Self {
        Self {
            controllers,
            jobs: Default::default(),
            settled: Default::default(),
            failures: Default::default(),
        }
    }
}

impl Controller for ImageAudits {
    const NAME: &str = "image_audits";
    const PERIOD: Duration = Duration::from_secs(1);
    /// A pass reads every container VM.
    const IDLE_RATIO: u32 = 20;

    async fn pass(&mut self, pass: &Pass) -> Result<(), PassError> {
        for (id, job) in std::mem::take(&mut self.jobs) {
            if job.is_running() {
                self.jobs.insert(id, job);
            } else if let Some(Some(doubt)) = job.await {
                self.settled.insert(id, doubt);
                self.failures.remove(&id);
            } else {
                let failures = self.failures.entry(id).or_default();
                *failures += 1;
                if *failures >= FAILURES_MAX {
                    self.controllers.scheduler.report_unlisted_images(id);
                }
            }
        }
        let Some(doubts) = pass.compute(image_copies::doubts).await else { return Ok(()) };
        self.settled.retain(|id, settled| doubts.get(id).is_some_and(|doubt| doubt <= settled));
        self.failures.retain(|id, _| doubts.contains_key(id));
        for (id, doubt) in doubts {
            if self.settled.contains_key(&id)
                || self.jobs.contains_key(&id)
                || self.jobs.len() >= AUDITS_MAX
                || disk_host(&pass.fleet, id).is_none()
            {
                continue;
            }
            let (controllers, fleet) = (self.controllers.clone(), pass.fleet.clone());
            let task = async move {
                let Err(error) = audit(&controllers, &fleet, id).await else { return Some(doubt) };
                tracing::warn!(datastore = %id, error, "cannot list the images on a datastore; will retry");
                tokio::time::sleep(PAUSE_AFTER_FAILURE).await;
                None
            };
            self.jobs.insert(id, pass.spawn(task));
        }
        Ok(())
    }
}

/// `fleet` is older than the listing, so a copy that is made meanwhile does not count as missing.
async fn audit(
    controllers: &Controllers,
    fleet: &Fleet,
    datastore: DatastoreId,
) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    let host = disk_host(fleet, datastore).ok_or("no host reaches it")?;
    let disks = list_disks(controllers, host, datastore).await?;
    for command in fleet.scan_commands(datastore, disks) {
        if let RecoveryCommand::ImagesMissing { images, .. } = &command {
            tracing::warn!(%datastore, images = images.len(), "a datastore has lost copies of images");
            submit_own(controllers, CommandBody::Recovery(Box::new(command))).await?;
        }
    }
    Ok(())
}
