//! Threads that run the TCP stacks of the connections that the gateway terminates.

use actix_rt::Arbiter;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use tokio::net::TcpStream;
use tokio::sync::Semaphore;

/// Number of accepted sockets that may wait for a thread. No VM's budget counts them yet.
const WAITING_MAX: usize = 64;

/// Without threads, connections run on the thread that forwards the frames.
pub struct Workers {
    threads: Vec<Arbiter>,
    next: AtomicUsize,
    waiting: Arc<Semaphore>,
}

impl Workers {
    pub fn start(count: usize) -> Workers {
        let threads = (0..count).map(|_| Arbiter::new()).collect();
        Workers { threads, next: 0.into(), waiting: Arc::new(Semaphore::new(WAITING_MAX)) }
    }

    /// Runs a connection on the next thread in turn.
    pub fn spawn<F: Future<Output = ()> + 'static>(
        &self,
        run: impl FnOnce() -> F + Send + 'static,
    ) {
        let start = move || drop(actix_rt::spawn(run()));
        match self.next.fetch_add(1, Ordering::Relaxed).checked_rem(self.threads.len()) {
            Some(turn) => drop(self.threads[turn].spawn_fn(start)),
            None => start(),
        }
    }

    /// Like [`Self::spawn`], and moves `stream` to that thread's event loop. If that fails, the
    /// connection is closed. Waits while the threads are behind.
    pub async fn spawn_with<F: Future<Output = ()> + 'static>(
        &self,
        stream: TcpStream,
        run: impl FnOnce(TcpStream) -> F + Send + 'static,
    ) {
        if self.threads.is_empty() {
            actix_rt::spawn(run(stream));
        } else if let Ok(stream) = stream.into_std() {
            let waiting = Arc::clone(&self.waiting).acquire_owned().await;
            self.spawn(async move || {
                drop(waiting);
                if let Ok(stream) = TcpStream::from_std(stream) {
                    run(stream).await;
                }
            });
        }
    }
}

impl Drop for Workers {
    fn drop(&mut self) {
        for thread in &self.threads {
            thread.stop();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::HashSet;

    #[actix_rt::test]
    async fn connections_use_every_worker_or_else_the_calling_thread() {
        for count in [0, 3] {
            let (workers, mut threads) = (Workers::start(count), HashSet::new());
            for _ in 0..6 {
                let (sender, thread) = tokio::sync::oneshot::channel();
                workers.spawn(async move || sender.send(std::thread::current().id()).unwrap());
                threads.insert(thread.await.unwrap());
            }
            let is_local = threads.contains(&std::thread::current().id());
            assert_eq!((threads.len(), is_local), (count.max(1), count == 0));
        }
    }
}
