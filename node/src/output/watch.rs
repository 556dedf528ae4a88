//! Waits until a log grows or its run ends.
//!
//! All watches share one inotify instance, because Linux gives a user only 128. inotify misses writes from other
//! hosts, so every wait also has a timeout after which the caller checks the file.

use rustix::fs::inotify::{self, WatchFlags};
use std::collections::BTreeMap;
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::Notify;

/// Wait timeout with inotify. It bounds the delay in noticing a change that inotify missed.
const INOTIFY_TIMEOUT: Duration = Duration::from_secs(1);
/// Polling interval without inotify.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

static INSTANCE: LazyLock<Option<OwnedFd>> = LazyLock::new(|| {
    let start = || {
        let events = inotify::init(inotify::CreateFlags::CLOEXEC)?;
        std::thread::Builder::new().name("log-watch".into()).spawn(dispatch).map(|_| events)
    };
    start()
        .inspect_err(|error| tracing::warn!(%error, "inotify is unavailable; polling logs instead"))
        .ok()
});

/// A watch on one log file.
#[derive(Debug, Default)]
pub struct LogWatch {
    changed: Arc<Notify>,
    _directory: Option<Registration>,
    file: Option<Registration>,
}

/// One waiter's share of an inotify watch.
#[derive(Debug)]
struct Registration {
    descriptor: i32,
    changed: Arc<Notify>,
}

impl LogWatch {
    /// Watches `directory` for new files: the log and the run's exit file.
    pub async fn new(directory: &Path) -> LogWatch {
        let (changed, flags) =
            (Arc::default(), WatchFlags::CREATE | WatchFlags::MOVED_TO | WatchFlags::DELETE_SELF);
        LogWatch { _directory: add(directory, flags, &changed).await, changed, file: None }
    }

    /// Starts watching the log for growth. Call this once the file exists.
    pub async fn watch_file(&mut self, path: &Path) {
        if self.file.is_none() {
            self.file = add(path, WatchFlags::MODIFY | WatchFlags::ATTRIB, &self.changed).await;
        }
    }

    /// Waits until the log may have changed since the last call, or until a timeout.
    pub async fn changed(&mut self) {
        let timeout = if self.file.is_some() { INOTIFY_TIMEOUT } else { POLL_INTERVAL };
        let _ = tokio::time::timeout(timeout, self.changed.notified()).await;
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        let mut all = waiters();
        let others = all.entry(self.descriptor).or_default();
        others.retain(|it| !Arc::ptr_eq(it, &self.changed));
        if let Some(events) = INSTANCE.as_ref().filter(|_| others.is_empty()) {
            all.remove(&self.descriptor);
            // The kernel has already removed the watch of a deleted file.
            let _ = inotify::remove_watch(events, self.descriptor);
        }
    }
}

/// The watches of each watch descriptor.
fn waiters() -> MutexGuard<'static, BTreeMap<i32, Vec<Arc<Notify>>>> {
    static ALL: Mutex<BTreeMap<i32, Vec<Arc<Notify>>>> = Mutex::new(BTreeMap::new());
    ALL.lock().unwrap_or_else(PoisonError::into_inner)
}

async fn add(path: &Path, flags: WatchFlags, changed: &Arc<Notify>) -> Option<Registration> {
    let (events, path, changed) = (INSTANCE.as_ref()?, path.to_owned(), Arc::clone(changed));
    let add = move || {
        // This can hang with its datastore, so it runs without the lock. After a race with a removal, the timeout applies.
        let descriptor = inotify::add_watch(events, path, flags)?;
        waiters().entry(descriptor).or_default().push(Arc::clone(&changed));
        changed.notify_one();
        Ok(Registration { descriptor, changed })
    };
    super::file::blocking(add).await.ok()
}

fn dispatch() {
    let (Some(events), mut buffer) = (&*INSTANCE, [MaybeUninit::uninit(); 4096]) else { return };
    let mut reader = inotify::Reader::new(events, &mut buffer);
    loop {
        match reader.next() {
            Ok(event) => {
                waiters().get(&event.wd()).into_iter().flatten().for_each(|it| it.notify_one())
            }
            Err(rustix::io::Errno::INTR) => {}
            Err(error) => {
                return tracing::warn!(%error, "cannot read inotify events; logs are checked once a second");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn followers_share_a_watch_until_the_last_one_ends() {
        let directory = tempfile::tempdir().unwrap();
        let mut all =
            futures_util::future::join_all((0..200).map(|_| LogWatch::new(directory.path()))).await;
        let descriptor_of = |watch: &LogWatch| watch._directory.as_ref().unwrap().descriptor;
        let mut last = all.pop().unwrap();
        assert!(all.into_iter().all(|it| descriptor_of(&it) == descriptor_of(&last)));
        last.changed().await;
        std::fs::write(directory.path().join("log"), "").unwrap();
        tokio::time::timeout(Duration::from_secs(60), last.changed.notified()).await.unwrap();
        let descriptor = descriptor_of(&last);
        drop(last);
        assert!(!waiters().contains_key(&descriptor));
    }
}
