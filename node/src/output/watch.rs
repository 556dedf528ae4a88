//! Waits until a log grows or its run ends.
//!
//! It uses inotify where possible. inotify misses writes from other hosts, and its instances are
//! limited, so every wait also has a timeout after which the caller checks the file.

use rustix::fs::inotify;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::time::Duration;
use tokio::io::unix::AsyncFd;

/// With inotify: how late what it missed is seen at most.
const SAFETY: Duration = Duration::from_secs(1);
/// Without: how often is looked.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A watch on one log file.
#[derive(Debug)]
pub struct LogWatch {
    events: Option<AsyncFd<OwnedFd>>,
    watches_file: bool,
}

impl LogWatch {
    /// Watches for files that come into `directory`: the log, and the record of the run's end.
    pub fn new(directory: &Path) -> LogWatch {
        let flags = inotify::CreateFlags::NONBLOCK | inotify::CreateFlags::CLOEXEC;
        let events = inotify::init(flags).ok().filter(|events| {
            let come = inotify::WatchFlags::CREATE
                | inotify::WatchFlags::MOVED_TO
                | inotify::WatchFlags::DELETE_SELF;
            inotify::add_watch(events, directory, come).is_ok()
        });
        let events = events.and_then(|events| berth_node_base::readiness::register(events).ok());
        LogWatch { events, watches_file: false }
    }

    /// Watches for growth of the log, once it is there.
    pub fn watch_file(&mut self, path: &Path) {
        if self.watches_file {
            return;
        }
        if let Some(events) = &self.events {
            let grow = inotify::WatchFlags::MODIFY | inotify::WatchFlags::ATTRIB;
            self.watches_file = inotify::add_watch(events.get_ref(), path, grow).is_ok();
        }
    }

    /// Something may have changed since the last call, or some time went by.
    pub async fn changed(&mut self) {
        let Some(events) = &self.events else {
            tokio::time::sleep(POLL_INTERVAL).await;
            return;
        };
        let limit = if self.watches_file { SAFETY } else { POLL_INTERVAL };
        if let Ok(Ok(mut ready)) = tokio::time::timeout(limit, events.readable()).await {
            let mut buffer = [0; 4096];
            while rustix::io::read(events.get_ref(), &mut buffer).is_ok_and(|count| count > 0) {}
            ready.clear_ready();
        }
    }
}
