//! Detects a backlog on the threads that run the node sessions.
//!
//! A heartbeat that such a thread has not read yet is no sign of a failed host. If an overloaded
//! leader counted it as missed, it would end healthy sessions, and their reconnects would add to its
//! load.

use super::super::fair_tasks;
use actix::ArbiterHandle;
use std::sync::Arc;

pub struct SessionThreads {
    threads: Vec<ArbiterHandle>,
    /// Each queued probe holds a clone.
    probes: Arc<()>,
}

impl SessionThreads {
    pub fn new(threads: Vec<ArbiterHandle>) -> SessionThreads {
        SessionThreads { threads, probes: Arc::new(()) }
    }

    /// Returns whether every thread has run the tasks that were queued when this last returned true.
    pub fn have_caught_up(&mut self) -> bool {
        if Arc::strong_count(&self.probes) > 1 {
            return false;
        }
        for thread in &self.threads {
            let probe = Arc::clone(&self.probes);
            // A thread that has stopped drops the probe too.
            thread.spawn(async move { fair_tasks::spawn(async move { drop(probe) }) });
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use actix::Arbiter;
    use tokio::sync::oneshot;

    async fn run_queued_tasks(thread: &Arbiter) {
        let (done, is_done) = oneshot::channel();
        thread.spawn(async move { fair_tasks::spawn(async move { done.send(()).unwrap() }) });
        is_done.await.unwrap();
    }

    #[actix_rt::test]
    async fn one_blocked_thread_is_a_backlog_until_it_continues() {
        let (idle, blocked) = (Arbiter::new(), Arbiter::new());
        let mut threads = SessionThreads::new(vec![idle.handle(), blocked.handle()]);
        let (unblock, is_unblocked) = std::sync::mpsc::channel();
        blocked.spawn(async move { is_unblocked.recv().unwrap() });
        assert!(threads.have_caught_up());
        run_queued_tasks(&idle).await;
        assert!(!threads.have_caught_up());
        assert!(!threads.have_caught_up());
        unblock.send(()).unwrap();
        run_queued_tasks(&blocked).await;
        assert!(threads.have_caught_up());
    }
}
