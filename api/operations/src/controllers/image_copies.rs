//! Copies images in use to the datastores that failover needs, and drops the surplus copies of
//! unused images. Image garbage collection then deletes their files.
//!
//! Does not: choose the datastores; [`image_copies`] does.

use super::driver::{Controller, Job, Pass, PassError};
use super::{Controllers, submit_own};
use crate::image_prefetch::{PrefetchError, transfer};
use berth_model::protection::{ImageCopy, ProtectionCommand};
use berth_model::{CommandBody, ImageId};
use berth_scheduler::Fleet;
use berth_scheduler_core::image_copies;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Maximum number of concurrent copies in the cell.
const COPIES_MAX: usize = 8;
/// A copy may take this long, and a second for each MiB, so that a stalled datastore blocks no other.
const COPY_TIMEOUT: Duration = Duration::from_secs(60);
/// The pause of an image after a failed copy. It doubles with each further failure.
const PAUSE_MIN: Duration = Duration::from_secs(2);
const PAUSE_MAX: Duration = Duration::from_secs(300);
/// The target of a failed copy is avoided for this long after the pause.
const AVOIDED_FOR: Duration = Duration::from_secs(10);
/// A copy is dropped after it has been surplus for this long.
const DROP_AFTER: Duration = Duration::from_secs(3600);

pub(super) struct ImageCopies {
    controllers: Arc<Controllers>,
    /// Each job yields whether its copy was made and recorded.
    jobs: BTreeMap<ImageCopy, Job<bool>>,
    failures: BTreeMap<ImageId, Failure>,
    surplus_since: BTreeMap<ImageCopy, Instant>,
    turn: usize,
}

/// The last failed copy of an image.
struct Failure {
    copy: ImageCopy,
    pause: Duration,
    retry_at: Instant,
}

impl From<Arc<Controllers>> for ImageCopies {
    fn from(controllers: Arc<Controllers>) -> Self {
        let (jobs, failures, surplus_since) = Default::default();
        Self { controllers, jobs, failures, surplus_since, turn: 0 }
    }
}

impl Controller for ImageCopies {
    const NAME: &str = "image_copies";
    const PERIOD: Duration = Duration::from_secs(1);
    /// A plan reads every container VM.
    const IDLE_RATIO: u32 = 20;

    async fn pass(&mut self, pass: &Pass) -> Result<(), PassError> {
        let now = Instant::now();
        for (copy, job) in std::mem::take(&mut self.jobs) {
            if job.is_running() {
                self.jobs.insert(copy, job);
            } else if job.await == Some(true) {
                self.failures.remove(&copy.image);
            } else {
                let before = self.failures.get(&copy.image);
                let pause = before.map_or(PAUSE_MIN, |it| PAUSE_MAX.min(it.pause * 2));
                self.failures.insert(copy.image, Failure { copy, pause, retry_at: now + pause });
            }
        }
        self.failures.retain(|_, it| now < it.retry_at + PAUSE_MAX);
        let recent = |time| self.failures.values().filter(move |it| now < it.retry_at + time);
        let failed = BTreeSet::from_iter(recent(AVOIDED_FOR).map(|it| it.copy));
        // A plan may name other datastores than the last one, so an image gets one copy at a time.
        let busy = recent(Duration::ZERO).map(|it| &it.copy).chain(self.jobs.keys());
        let paused = BTreeSet::from_iter(busy.map(|it| it.image));
        self.turn = self.turn.wrapping_add(1);
        let turn = self.turn;
        let plan = pass.compute(move |fleet| {
            (image_copies::missing(fleet, &paused, &failed, turn), image_copies::surplus(fleet))
        });
        let Some((missing, surplus)) = plan.await else { return Ok(()) };
        for copy in missing {
            // Concurrent copies to one datastore would each count on the same free space.
            let is_apart =
                |it: &ImageCopy| it.image != copy.image && it.datastore != copy.datastore;
            if self.jobs.len() < COPIES_MAX && self.jobs.keys().all(is_apart) {
                let work = make_copy(self.controllers.clone(), pass.fleet.clone(), copy);
                self.jobs.insert(copy, pass.spawn(work));
            }
        }
        self.surplus_since.retain(|copy, _| surplus.contains(copy));
        for copy in surplus {
            if now >= *self.surplus_since.entry(copy).or_insert(now) + DROP_AFTER {
                self.surplus_since.remove(&copy);
                submit_own(&self.controllers, command(ProtectionCommand::DropImageCopy(copy)))
                    .await?;
            }
        }
        Ok(())
    }
}

async fn make_copy(controllers: Arc<Controllers>, fleet: Arc<Fleet>, copy: ImageCopy) -> bool {
    let Some(image) = fleet.image(copy.endpoint, copy.image) else { return false };
    let work = async {
        transfer(&controllers.streams, &fleet, image, copy.datastore).await?;
        Ok(submit_own(&controllers, command(ProtectionCommand::RecordImageCopy(copy))).await?)
    };
    let limit = COPY_TIMEOUT + Duration::from_secs(image.size.0 >> 20);
    let result = tokio::time::timeout(limit, work).await.unwrap_or(Err(PrefetchError::TimedOut));
    let image = image.id.short();
    let datastore = fleet.datastore(copy.datastore).map(|it| it.name.as_str());
    match &result {
        Ok(()) => tracing::info!(image, datastore, "copied an image for failover"),
        Err(error) => tracing::warn!(image, datastore, %error, "cannot copy an image for failover"),
    }
    result.is_ok()
}

fn command(command: ProtectionCommand) -> CommandBody {
    CommandBody::Protection(Box::new(command))
}
