//! Background work that would block the Raft loop. It runs on threads, or on the caller's thread
//! for a stepped (simulated) replica.

use std::io;
use std::sync::mpsc::Sender;
use std::thread::JoinHandle;

pub(crate) type BackgroundWork = Box<dyn FnOnce() + Send>;

/// Runs background work on new threads. For a simulated replica, which has no threads, queues the
/// work for the simulator to run.
pub(crate) enum BackgroundRunner {
    Threads,
    Manual(Sender<BackgroundWork>),
}

/// Background work that has been started.
pub(crate) enum BackgroundTask {
    Thread(JoinHandle<()>),
    Manual,
}

impl BackgroundRunner {
    pub(crate) fn spawn(&self, name: &str, work: BackgroundWork) -> io::Result<BackgroundTask> {
        match self {
            BackgroundRunner::Threads => std::thread::Builder::new()
                .name(name.to_owned())
                .spawn(work)
                .map(BackgroundTask::Thread),
            BackgroundRunner::Manual(queue) => {
                queue.send(work).map_err(|_| io::Error::from(io::ErrorKind::BrokenPipe))?;
                Ok(BackgroundTask::Manual)
            }
        }
    }
}

impl BackgroundTask {
    /// Waits for the task to finish. A panic is ignored: it has already been printed, and the task
    /// simply delivers no result.
    pub(crate) fn join(self) {
        match self {
            BackgroundTask::Thread(thread) => drop(thread.join()),
            BackgroundTask::Manual => {}
        }
    }
}
