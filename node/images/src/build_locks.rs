//! Per-image locks that prevent concurrent builds of the same image.

use super::{LoadError, LoadObserver};
use berth_model::{DatastoreId, EndpointId, ImageId};
use std::collections::BTreeSet;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::Notify;

/// The key of a build lock: a datastore, an image and optionally an endpoint. With an endpoint, the
/// lock blocks only that endpoint's builds.
pub type BuildKey = (DatastoreId, ImageId, Option<EndpointId>);

/// The image builds in progress.
#[derive(Default)]
pub struct BuildLocks {
    images: Mutex<BTreeSet<BuildKey>>,
    ended: Condvar,
    /// Wakes async waiters when an image build ends, as the `ended` condition variable does for
    /// blocked threads.
    ended_async: Notify,
}

impl BuildLocks {
    /// Blocks until no other build of this image is in progress, and takes its lock.
    pub fn lock(
        self: &Arc<Self>,
        image: BuildKey,
        observer: &LoadObserver,
    ) -> Result<BuildGuard, LoadError> {
        let mut images = self.images.lock().unwrap_or_else(PoisonError::into_inner);
        while !images.insert(image) {
            observer.check_cancelled()?;
            // Wake up periodically to check whether the client has disconnected.
            let waited = self.ended.wait_timeout(images, Duration::from_millis(200));
            images = waited.unwrap_or_else(PoisonError::into_inner).0;
        }
        Ok(BuildGuard { locks: self.clone(), image })
    }

    /// Async version of [`Self::lock`].
    pub async fn lock_async(self: &Arc<Self>, image: BuildKey) -> BuildGuard {
        loop {
            let ended = self.ended_async.notified();
            tokio::pin!(ended);
            // Register for the notification before trying to take the lock, so that a release in
            // between is not missed.
            ended.as_mut().enable();
            if self.images.lock().unwrap_or_else(PoisonError::into_inner).insert(image) {
                return BuildGuard { locks: self.clone(), image };
            }
            ended.await;
        }
    }
}

/// The exclusive right to build an image, released on drop.
pub struct BuildGuard {
    locks: Arc<BuildLocks>,
    image: BuildKey,
}

impl Drop for BuildGuard {
    fn drop(&mut self) {
        let mut images = self.locks.images.lock().unwrap_or_else(PoisonError::into_inner);
        images.remove(&self.image);
        self.locks.ended.notify_all();
        self.locks.ended_async.notify_waiters();
    }
}
