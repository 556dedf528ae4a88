//! Tracks the freshness of this replica's state, and waits until the state is current.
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

/// Interval of background Raft read index requests. They keep the bound on this replica's staleness
/// tight while no client reads.
const CONFIRM_INTERVAL: Duration = Duration::from_secs(1);
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(5);

/// Tracks how fresh this replica's state is. Cheap to clone; clones share their state.
#[derive(Clone)]
pub(super) struct FleetReader {
    replica: ReplicaHandle,
    published: PublishedState,
    started_at: Instant,
    /// The published state includes every write that was acknowledged before this instant.
    confirmed: Arc<Mutex<Option<Instant>>>,
}

impl FleetReader {
    pub fn new(replica: ReplicaHandle, published: PublishedState) -> Self {
        Self { replica, published, started_at: clock::now(), confirmed: Arc::default() }
    }

    /// Waits until the published fleet includes every write acknowledged before the call, and
    /// returns the read index. Concurrent callers share one read index request.
    pub async fn newest(&self, timeout: Duration) -> Result<u64, ReadError> {
        let requested_at = clock::now();
        let index = self.replica.read_index(timeout).await?;
        self.wait_for_index(index, timeout.saturating_sub(requested_at.elapsed())).await?;
        let mut confirmed = self.confirmed.lock().unwrap_or_else(PoisonError::into_inner);
        *confirmed = (*confirmed).max(Some(requested_at));
        Ok(index)
    }

    /// Waits until this replica has published the state at `index`.
    pub async fn wait_for_index(&self, index: u64, timeout: Duration) -> Result<(), ReadError> {
        let mut applied = self.published.applied.clone();
        let reached = applied.wait_for(|applied| *applied >= index);
        match tokio::time::timeout(timeout, reached).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) => Err(ReadError::Stopped),
            Err(_) => Err(ReadError::TimedOut),
        }
    }

    /// Returns this replica's published fleet.
    pub fn fleet(&self) -> Arc<Fleet> {
        Arc::clone(&self.published.fleet.borrow())
    }

    /// Returns an upper bound on how long the published fleet has been out of date. Until the first
    /// Raft read index request succeeds, the bound is the age of the last applied command's
    /// timestamp, and at least the time since startup.
    pub fn age(&self) -> Duration {
        let confirmed = *self.confirmed.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(confirmed) = confirmed {
            return confirmed.elapsed();
        }
        let stamp = self.fleet().time();
        let since = Duration::from_millis(clock::wall().0.saturating_sub(stamp.0));
        since.max(self.started_at.elapsed())
    }

    /// Periodically confirms with a Raft read index that this replica is up to date, until the task
    /// is aborted.
    pub async fn confirm_periodically(self) {
        loop {
            // Ignore a failed confirmation. The staleness bound that `age` returns then keeps
            // growing.
            let _ = self.newest(CONFIRM_TIMEOUT).await;
            tokio::time::sleep(CONFIRM_INTERVAL).await;
        }
    }
}
