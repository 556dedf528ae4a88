//! Tracks the freshness of this replica's state, and waits for a fresh one.
//!
//! Guarantees: after [`FleetReader::newest`], the published fleet contains everything that the cell
//! acknowledged before the call. The age is measured on a monotonic clock from the last
//! confirmation by the cell.

use super::clock;
use super::handle::ReadError;
use super::machine::PublishedState;
use berth_raft::ReplicaHandle;
use berth_scheduler_core::fleet::Fleet;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

/// How often the cell is asked where nobody else asks, so that the age is known.
const EVERY: Duration = Duration::from_secs(1);
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(5);

/// Tracks how fresh this replica's state is. Cheap to clone; clones share their state.
#[derive(Clone)]
pub(super) struct FleetReader {
    replica: ReplicaHandle,
    published: PublishedState,
    began: Instant,
    /// The state holds everything that was acknowledged before.
    confirmed: Arc<Mutex<Option<Instant>>>,
}

impl FleetReader {
    pub fn new(replica: ReplicaHandle, published: PublishedState) -> Self {
        Self { replica, published, began: clock::now(), confirmed: Arc::default() }
    }

    /// Waits until this replica shows everything that was acknowledged before the call; answers that
    /// index. One question serves all who ask at the same time.
    pub async fn newest(&self, patience: Duration) -> Result<u64, ReadError> {
        let asked = clock::now();
        let index = self.replica.read_index(patience).await?;
        self.reach(index, patience.saturating_sub(asked.elapsed())).await?;
        let mut confirmed = self.confirmed.lock().unwrap_or_else(PoisonError::into_inner);
        *confirmed = (*confirmed).max(Some(asked));
        Ok(index)
    }

    /// Waits until this replica shows the state at `index`.
    pub async fn reach(&self, index: u64, patience: Duration) -> Result<(), ReadError> {
        let mut applied = self.published.applied.clone();
        let reached = applied.wait_for(|applied| *applied >= index);
        match tokio::time::timeout(patience, reached).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) => Err(ReadError::Stopped),
            Err(_) => Err(ReadError::TimedOut),
        }
    }

    /// What this replica shows.
    pub fn fleet(&self) -> Arc<Fleet> {
        Arc::clone(&self.published.fleet.borrow())
    }

    /// For how long the published fleet may have been overtaken, at most. Until the cell has confirmed a
    /// state since the start, only the leader's last stamp can tell.
    pub fn age(&self) -> Duration {
        let confirmed = *self.confirmed.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(confirmed) = confirmed {
            return confirmed.elapsed();
        }
        let stamp = self.fleet().time();
        let since = Duration::from_millis(clock::wall().0.saturating_sub(stamp.0));
        since.max(self.began.elapsed())
    }

    /// Asks until it is aborted.
    pub async fn keep_asking(self) {
        loop {
            // Without an answer the state grows older.
            let _ = self.newest(CONFIRM_TIMEOUT).await;
            tokio::time::sleep(EVERY).await;
        }
    }
}
