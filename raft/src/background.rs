//! Background work that would block the loop. It runs on threads, or is run by the caller of a
//! stepped replica.

use std::io;
use std::sync::mpsc::Sender;
use std::thread::JoinHandle;

/// A piece of background work.
pub(crate) type BackgroundWork = Box<dyn FnOnce() + Send>;

/// Runs background work.
pub(crate) enum BackgroundRunner {
    Threads,
    ByHand(Sender<BackgroundWork>),
}

/// Background work that has been started.
pub(crate) enum BackgroundTask {
    Thread(JoinHandle<()>),
    ByHand,
}

impl BackgroundRunner {
    pub(crate) fn begin(&self, name: &str, work: BackgroundWork) -> io::Result<BackgroundTask> {
        match self {
            BackgroundRunner::Threads => std::thread::Builder::new()
                .name(name.to_owned())
                .spawn(work)
                .map(BackgroundTask::Thread),
            BackgroundRunner::ByHand(queue) => {
                queue.send(work).map_err(|_| io::Error::from(io::ErrorKind::BrokenPipe))?;
                Ok(BackgroundTask::ByHand)
            }
        }
    }
}

impl BackgroundTask {
    /// Waits for its end. A panic in it was printed; what it was to bring just is not there.
    pub(crate) fn join(self) {
        match self {
            BackgroundTask::Thread(thread) => drop(thread.join()),
            BackgroundTask::ByHand => {}
        }
    }
}
