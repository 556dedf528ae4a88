//! Reads old entries for lagging followers from disk in the background. raft-rs requests the
//! entries again once the read has finished.
//!
//! Guarantees: the loop never waits for a read. At most one read is in flight, and its result stays
//! in memory until the next read finishes.
//!
//! Does not: remember other followers that raft-rs wanted to send entries to. raft-rs retries with
//! the next heartbeat.

use std::cell::{Cell, RefCell};

use raft::eraftpb::Entry;
use raft::{GetEntriesContext, StorageError};

use super::LogError;

/// Approximate size of one background read, in bytes. Enough for a few messages.
const FETCH_BYTES: u64 = 4 << 20;

/// A request to read a range of entries for a follower.
#[derive(Debug)]
pub(crate) struct Fetch {
    pub(crate) low: u64,
    pub(crate) high: u64,
    context: GetEntriesContext,
}

/// The result of a background read of entries.
#[derive(Debug)]
pub(crate) struct Fetched {
    pub(crate) context: GetEntriesContext,
    low: u64,
    entries: Result<Vec<Entry>, LogError>,
}

impl Fetch {
    /// Reads the entries. May block on the disk indefinitely.
    pub(crate) fn read(self, log: &dyn super::LogStore) -> Fetched {
        let Self { low, high, context } = self;
        Fetched { context, low, entries: log.entries(low, high, FETCH_BYTES) }
    }
}

/// The Raft loop's state for reading old log entries from disk in the background, for lagging
/// followers.
#[derive(Default)]
pub(crate) struct Fetches {
    requested: RefCell<Option<Fetch>>,
    /// Whether a read has been requested and has not yet finished.
    in_flight: Cell<bool>,
    /// Whether the read in flight may return entries that have since been overwritten.
    is_stale: bool,
    entries: Vec<Entry>,
    /// Start index and error of a failed background read of log entries. Cleared once the error has
    /// been reported.
    failed: RefCell<Option<(u64, LogError)>>,
}

impl Fetches {
    /// Returns the cached entries of `[low, high)`, possibly only a prefix. If `low` is not cached,
    /// requests a background read and returns `LogTemporarilyUnavailable`.
    pub(crate) fn entries(
        &self,
        low: u64,
        high: u64,
        context: GetEntriesContext,
    ) -> Result<Vec<Entry>, StorageError> {
        if let Some(first) = self.entries.first().map(|entry| entry.index)
            && (first..first + self.entries.len() as u64).contains(&low)
        {
            let from = (low - first) as usize;
            let to = self.entries.len().min((high - first) as usize);
            return Ok(self.entries[from..to].to_vec());
        }
        let mut failed = self.failed.borrow_mut();
        if let Some((_, error)) = failed.take_if(|(at, _)| *at == low) {
            return Err(StorageError::Other(Box::new(error)));
        }
        if !self.in_flight.replace(true) {
            *self.requested.borrow_mut() = Some(Fetch { low, high, context });
        }
        Err(StorageError::LogTemporarilyUnavailable)
    }

    /// Takes the read request that is waiting to be started.
    pub(crate) fn take(&mut self) -> Option<Fetch> {
        self.requested.get_mut().take()
    }

    /// Stores the log entries from a finished background read. The caller must pass the returned
    /// context to raft-rs, so that it requests the entries again.
    pub(crate) fn put(&mut self, fetched: Fetched) -> GetEntriesContext {
        self.in_flight.set(false);
        match fetched.entries {
            _ if std::mem::take(&mut self.is_stale) => {}
            Ok(entries) => self.entries = entries,
            Err(error) => *self.failed.get_mut() = Some((fetched.low, error)),
        }
        fetched.context
    }

    /// Cancels a read that could not be started.
    pub(crate) fn cancel(&mut self) {
        self.in_flight.set(false);
        self.is_stale = false;
    }

    /// Invalidates the cached entries and any read in flight, because the entries may have been
    /// overwritten.
    pub(crate) fn invalidate(&mut self) {
        self.entries = Vec::new();
        self.is_stale = self.in_flight.get();
    }
}
