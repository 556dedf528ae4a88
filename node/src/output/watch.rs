//! Waits until a log grows or its run ends.
//!
//! It uses inotify where possible. inotify misses writes from other hosts, and its instances are
//! limited, so every wait also has a timeout after which the caller checks the file.

use rustix::fs::inotify;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::time::Duration;
use tokio::io::unix::AsyncFd;

/// Wait timeout with inotify. It bounds the delay in noticing a change that inotify missed.
const INOTIFY_TIMEOUT: Duration = Duration::from_secs(1);
/// Polling interval without inotify.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A watch on one log file.
#[derive(Debug)]
pub struct LogWatch {
    events: Option<AsyncFd<OwnedFd>>,
    watches_file: bool,
}

impl LogWatch {
    /// Watches `directory` for new files: the log and the run's exit file.
    pub fn new(directory: &Path) -> LogWatch {
        let flags = inotify::CreateFlags::NONBLOCK | inotify::CreateFlags::CLOEXEC;
        let events = inotify::init(flags).ok().filter(|events| {
            let directory_events = inotify::WatchFlags::CREATE
                | inotify::WatchFlags::MOVED_TO
                | inotify::WatchFlags::DELETE_SELF;
            inotify::add_watch(events, directory, directory_events).is_ok()
        });
        let events = events.and_then(|events| berth_node_base::readiness::register(events).ok());
        LogWatch { events, watches_file: false }
    }

    /// Starts watching the log for growth. Call this once the file exists.
    pub fn watch_file(&mut self, path: &Path) {
        if self.watches_file {
            return;
        }
        if let Some(events) = &self.events {
            let file_events = inotify::WatchFlags::MODIFY | inotify::WatchFlags::ATTRIB;
            self.watches_file = inotify::add_watch(events.get_ref(), path, file_events).is_ok();
        }
    }

    /// Waits until the log may have changed since the last call, or until a timeout.
    pub async fn changed(&mut self) {
        let Some(events) = &self.events else {
            tokio::time::sleep(POLL_INTERVAL).await;
            return;
        };
        let timeout = if self.watches_file { INOTIFY_TIMEOUT } else { POLL_INTERVAL };
        if let Ok(Ok(mut ready)) = tokio::time::timeout(timeout, events.readable()).await {
            let mut buffer = [0; 4096];
            while rustix::io::read(events.get_ref(), &mut buffer).is_ok_and(|count| count > 0) {}
            ready.clear_ready();
        }
    }
}
