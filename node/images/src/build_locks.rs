//! Per-image locks that prevent concurrent builds of the same image.

use super::{LoadError, LoadObserver};
use berth_model::{DatastoreId, EndpointId, ImageId};
use std::collections::BTreeSet;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::Notify;

/// An image and its datastore. A key with an endpoint blocks only that endpoint.
pub type BuildKey = (DatastoreId, ImageId, Option<EndpointId>);

/// The image builds in progress.
#[derive(Default)]
pub struct BuildLocks {
    images: Mutex<BTreeSet<BuildKey>>,
    ended: Condvar,
    /// The same, for those who wait without a thread.
    heard: Notify,
}

impl BuildLocks {
    /// Waits until nobody else makes this image.
    pub fn turn(
        self: &Arc<Self>,
        image: BuildKey,
        watcher: &LoadObserver,
    ) -> Result<BuildGuard, LoadError> {
        let mut images = self.images.lock().unwrap_or_else(PoisonError::into_inner);
        while !images.insert(image) {
            watcher.go_on()?;
            // Woken now and then to see whether the client is still there.
            let waited = self.ended.wait_timeout(images, Duration::from_millis(200));
            images = waited.unwrap_or_else(PoisonError::into_inner).0;
        }
        Ok(BuildGuard { in_work: self.clone(), image })
    }

    /// As [`Self::turn`], for those who may not block.
    pub async fn turn_without_a_thread(self: &Arc<Self>, image: BuildKey) -> BuildGuard {
        loop {
            let ended = self.heard.notified();
            tokio::pin!(ended);
            // From here on, so that no end is missed.
            ended.as_mut().enable();
            if self.images.lock().unwrap_or_else(PoisonError::into_inner).insert(image) {
                return BuildGuard { in_work: self.clone(), image };
            }
            ended.await;
        }
    }
}

/// The exclusive right to build an image, released on drop.
pub struct BuildGuard {
    in_work: Arc<BuildLocks>,
    image: BuildKey,
}

impl Drop for BuildGuard {
    fn drop(&mut self) {
        let mut images = self.in_work.images.lock().unwrap_or_else(PoisonError::into_inner);
        images.remove(&self.image);
        self.in_work.ended.notify_all();
        self.in_work.heard.notify_waiters();
    }
}
