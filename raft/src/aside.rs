//! Background work that would block the loop. It runs on threads, or is run by the caller of a
//! stepped replica.

use std::io;
use std::sync::mpsc::Sender;
use std::thread::JoinHandle;

/// A piece of background work.
pub(crate) type Work = Box<dyn FnOnce() + Send>;

/// Runs background work.
pub(crate) enum Aside {
    Threads,
    ByHand(Sender<Work>),
}

/// Background work that has been started.
pub(crate) enum Task {
    Thread(JoinHandle<()>),
    ByHand,
}

impl Aside {
    pub(crate) fn begin(&self, name: &str, work: Work) -> io::Result<Task> {
        match self {
            Aside::Threads => {
                std::thread::Builder::new().name(name.to_owned()).spawn(work).map(Task::Thread)
            }
            Aside::ByHand(queue) => {
                queue.send(work).map_err(|_| io::Error::from(io::ErrorKind::BrokenPipe))?;
                Ok(Task::ByHand)
            }
        }
    }
}

impl Task {
    /// Waits for its end. A panic in it was printed; what it was to bring just is not there.
    pub(crate) fn join(self) {
        match self {
            Task::Thread(thread) => drop(thread.join()),
            Task::ByHand => {}
        }
    }
}
