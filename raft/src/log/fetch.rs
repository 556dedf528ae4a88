//! Old entries for followers that are behind: read from the disk beside the loop, which raft-rs asks for
//! again once they are there.
//!
//! Guarantees: the loop never waits for a read; one read is under way at a time, and the newest stays in
//! memory until the next. Does not: remember whom else raft wanted to send something; it asks again with
//! the next heartbeat.

use std::cell::{Cell, RefCell};

use raft::eraftpb::Entry;
use raft::{GetEntriesContext, StorageError};

use super::LogError;

/// Bytes that one read brings, about; a few messages.
const FETCH_BYTES: u64 = 4 << 20;

/// What is to be read, and for whom.
#[derive(Debug)]
pub(crate) struct Fetch {
    pub(crate) low: u64,
    pub(crate) high: u64,
    context: GetEntriesContext,
}

/// What came of it.
#[derive(Debug)]
pub(crate) struct Fetched {
    pub(crate) context: GetEntriesContext,
    low: u64,
    entries: Result<Vec<Entry>, LogError>,
}

impl Fetch {
    /// Reads; this may take as long as the disk likes.
    pub(crate) fn read(self, log: &dyn super::LogStore) -> Fetched {
        let Self { low, high, context } = self;
        Fetched { context, low, entries: log.entries(low, high, FETCH_BYTES) }
    }
}

/// The loop's side.
#[derive(Default)]
pub(crate) struct Fetches {
    wanted: RefCell<Option<Fetch>>,
    /// From its being wanted until it is there.
    under_way: Cell<bool>,
    /// What is being read may hold entries that others have replaced since.
    spoilt: bool,
    entries: Vec<Entry>,
    /// Where a read failed; said once.
    failed: RefCell<Option<(u64, LogError)>>,
}

impl Fetches {
    /// Entries from `low` on, before `high`, as far as they are there; else they are read.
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
        if !self.under_way.replace(true) {
            *self.wanted.borrow_mut() = Some(Fetch { low, high, context });
        }
        Err(StorageError::LogTemporarilyUnavailable)
    }

    /// What is to be read now.
    pub(crate) fn take(&mut self) -> Option<Fetch> {
        self.wanted.get_mut().take()
    }

    /// Takes what was read; whom it is for raft must be told then.
    pub(crate) fn put(&mut self, fetched: Fetched) -> GetEntriesContext {
        self.under_way.set(false);
        match fetched.entries {
            _ if std::mem::take(&mut self.spoilt) => {}
            Ok(entries) => self.entries = entries,
            Err(error) => *self.failed.get_mut() = Some((fetched.low, error)),
        }
        fetched.context
    }

    /// Nothing came of it, and nothing will.
    pub(crate) fn give_up(&mut self) {
        self.under_way.set(false);
        self.spoilt = false;
    }

    /// Others may have taken the place of what is in memory, or is on its way.
    pub(crate) fn forget(&mut self) {
        self.entries = Vec::new();
        self.spoilt = self.under_way.get();
    }
}
