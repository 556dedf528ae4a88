//! The log as raft-rs reads it on the loop's thread, with the newest entries cached in memory.
//!
//! Guarantees: an entry is readable as soon as raft-rs has handed it out, even before it is on
//! disk, as asynchronous writes require. An entry is evicted from memory only after it is on disk.
//! [`Fetches`] reads evicted entries for followers in the background.
//!
//! Does not: write. The loop passes entries to the writer.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use raft::eraftpb::{Entry, EntryType, HardState, Snapshot};
use raft::{GetEntriesContext, RaftState, Storage, StorageError};

use super::fetch::Fetches;
use super::{Durable, LogError, LogStore, Position};
use crate::members::Members;

pub(crate) struct RaftStorage {
    log: Arc<dyn LogStore>,
    initial: RaftState,
    truncated: Position,
    last: u64,
    /// Run-length encoding of the entries' Raft terms: each element's term applies from its index
    /// up to the index of the next element.
    terms: VecDeque<Position>,
    /// Cache of the newest entries, contiguous up to index `last`. Each entry is paired with the
    /// number of the raft-rs `Ready` that writes it to disk.
    tail: VecDeque<(Entry, u64)>,
    tail_bytes: usize,
    /// Persisted entries are evicted once `tail` exceeds this many bytes.
    tail_bytes_max: usize,
    snapshot: Option<Snapshot>,
    /// The membership stored in the snapshot.
    members: Members,
    /// The newest Raft membership that this replica has applied since the log was opened.
    pub(crate) applied_members: Members,
    pub(crate) fetches: Fetches,
    /// Data of the newest non-empty normal entry at the time the log was opened.
    pub(crate) newest_at_open: Bytes,
}

impl RaftStorage {
    /// Opens the storage. Reads the terms of all entries once, so that later term lookups need no
    /// disk access.
    pub(crate) fn open(
        log: Arc<dyn LogStore>,
        state: &Durable,
        last: u64,
        tail_bytes_max: usize,
    ) -> Result<Self, LogError> {
        let hard_state = HardState {
            term: state.term,
            vote: state.vote,
            commit: state.commit,
            ..HardState::default()
        };
        if state.commit > last || state.commit < state.truncated.index {
            return Err(LogError::Damaged(format!(
                "entries up to {} are committed, but the log has {} to {last}",
                state.commit,
                state.truncated.index + 1
            )));
        }
        // raft-rs would panic on a snapshot beyond the commit index.
        if let Some(snapshot) = state.snapshot.filter(|snapshot| snapshot.index > state.commit) {
            return Err(LogError::Damaged(format!(
                "the snapshot holds entries up to {}, but only those up to {} are committed",
                snapshot.index, state.commit
            )));
        }
        let initial = RaftState::new(hard_state, state.members.conf_state());
        let mut storage = Self {
            log,
            initial,
            truncated: state.truncated,
            last: state.truncated.index,
            terms: VecDeque::new(),
            tail: VecDeque::new(),
            tail_bytes: 0,
            tail_bytes_max,
            snapshot: None,
            members: Members::default(),
            applied_members: Members::default(),
            fetches: Fetches::default(),
            newest_at_open: Bytes::new(),
        };
        storage.set_snapshot(state);
        let mut next = state.truncated.index + 1;
        while next <= last {
            let entries = storage.log.entries(next, last + 1, 4 << 20)?;
            for entry in &entries {
                if entry.index != next {
                    return Err(LogError::Damaged(format!("entry {next} is missing")));
                }
                next += 1;
            }
            let has_commands = |entry: &&Entry| {
                entry.get_entry_type() == EntryType::EntryNormal && !entry.data.is_empty()
            };
            if let Some(entry) = entries.iter().rfind(has_commands) {
                storage.newest_at_open = entry.data.clone();
            }
            storage.append(&entries, 0);
            storage.evict(0);
        }
        Ok(storage)
    }

    /// Caches the entries of the `Ready` with number `write`.
    pub(crate) fn append(&mut self, entries: &[Entry], write: u64) {
        let Some(first) = entries.first() else { return };
        self.truncate_from(first.index);
        for entry in entries {
            if self.terms.back().is_none_or(|run| run.term != entry.term) {
                self.terms.push_back(Position { index: entry.index, term: entry.term });
            }
            self.tail_bytes += size(entry);
            self.tail.push_back((entry.clone(), write));
            self.last = entry.index;
        }
    }

    /// Removes the entries from `index` on, which are about to be overwritten.
    fn truncate_from(&mut self, index: u64) {
        if index <= self.last {
            self.fetches.invalidate();
        }
        while self.tail.back().is_some_and(|(entry, _)| entry.index >= index) {
            if let Some((entry, _)) = self.tail.pop_back() {
                self.tail_bytes -= size(&entry);
            }
        }
        while self.terms.back().is_some_and(|run| run.index >= index) {
            self.terms.pop_back();
        }
        self.last = self.last.min(index.saturating_sub(1));
    }

    /// Evicts old entries from the cache to stay within the memory limit. `write` is the number of
    /// the newest `Ready` on disk; entries of later `Ready`s are never evicted.
    pub(crate) fn evict(&mut self, write: u64) {
        while self.tail_bytes > self.tail_bytes_max
            && self.tail.front().is_some_and(|(_, entry_write)| *entry_write <= write)
        {
            if let Some((entry, _)) = self.tail.pop_front() {
                self.tail_bytes -= size(&entry);
            }
        }
    }

    /// Drops the entries up to `state.truncated` from memory. The writer compacts the on-disk log
    /// separately.
    pub(crate) fn compact(&mut self, state: &Durable) {
        self.truncated = state.truncated;
        while self.tail.front().is_some_and(|(entry, _)| entry.index <= self.truncated.index) {
            if let Some((entry, _)) = self.tail.pop_front() {
                self.tail_bytes -= size(&entry);
            }
        }
        while self.terms.len() > 1 && self.terms[1].index <= self.truncated.index + 1 {
            self.terms.pop_front();
        }
        self.set_snapshot(state);
    }

    /// Drops all entries after a snapshot replaced the log.
    pub(crate) fn reset(&mut self, state: &Durable) {
        self.fetches.invalidate();
        self.tail.clear();
        self.tail_bytes = 0;
        self.terms.clear();
        self.truncated = state.truncated;
        self.last = state.truncated.index;
        self.set_snapshot(state);
    }

    pub(crate) fn log(&self) -> &Arc<dyn LogStore> {
        &self.log
    }

    pub(crate) fn truncated(&self) -> Position {
        self.truncated
    }

    /// Returns the log index of the oldest entry in the in-memory cache.
    pub(crate) fn tail_first(&self) -> u64 {
        self.last + 1 - self.tail.len() as u64
    }

    /// Returns the term of an entry in the log, or of the last compacted entry.
    pub(crate) fn term_of(&self, index: u64) -> Option<u64> {
        if index == self.truncated.index {
            return Some(self.truncated.term);
        }
        if index < self.truncated.index || index > self.last {
            return None;
        }
        let runs_started = self.terms.partition_point(|run| run.index <= index);
        self.terms.get(runs_started.checked_sub(1)?).map(|run| run.term)
    }

    /// Sets the snapshot metadata that raft-rs sends to a follower that is too far behind. The
    /// snapshot data is sent separately, from a file.
    fn set_snapshot(&mut self, state: &Durable) {
        self.members = state.members.clone();
        self.snapshot = state.snapshot.map(|position| {
            let mut snapshot = Snapshot::default();
            snapshot.mut_metadata().index = position.index;
            snapshot.mut_metadata().term = position.term;
            snapshot.mut_metadata().set_conf_state(state.members.conf_state());
            snapshot
        });
    }

    fn read(
        &self,
        low: u64,
        high: u64,
        max_bytes: u64,
        context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        let tail_first = self.tail_first();
        let old = high.min(tail_first);
        let mut entries = Vec::new();
        if low < tail_first && context.can_async() {
            entries = self.fetches.entries(low, old, context)?;
        } else if low < tail_first {
            entries = self
                .log
                .entries(low, old, max_bytes)
                .map_err(|error| StorageError::Other(Box::new(error)))?;
        }
        let next = low + entries.len() as u64;
        if next >= tail_first && next < high {
            let from = (next - tail_first) as usize;
            let to = (high - tail_first) as usize;
            entries.extend(self.tail.range(from..to).map(|(entry, _)| entry.clone()));
        }
        Ok(entries)
    }
}

impl Storage for RaftStorage {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(self.initial.clone())
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        if low <= self.truncated.index {
            return Err(StorageError::Compacted.into());
        }
        if high > self.last + 1 {
            return Err(StorageError::Unavailable.into());
        }
        let max_size = max_size.into();
        let mut entries = self.read(low, high, max_size.unwrap_or(u64::MAX), context)?;
        raft::util::limit_size(&mut entries, max_size);
        Ok(entries)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        match self.term_of(index) {
            Some(term) => Ok(term),
            None if index < self.truncated.index => Err(StorageError::Compacted.into()),
            None => Err(StorageError::Unavailable.into()),
        }
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.truncated.index + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last)
    }

    /// Returns the snapshot only if its membership includes replica `to`, because a replica rejects
    /// a snapshot that does not list it as a member.
    ///
    /// A learner never gets a snapshot older than the newest membership change. The learner's ID
    /// may have been removed and added again since that snapshot, and a lagging peer's notice of
    /// the earlier removal would then stop the learner.
    fn snapshot(&self, request_index: u64, to: u64) -> raft::Result<Snapshot> {
        let newest = &self.applied_members;
        let is_stale = newest.learners.contains(&to) && self.members.at < newest.at;
        let is_usable = self.members.contains(to) && !is_stale;
        match &self.snapshot {
            Some(snapshot) if snapshot.get_metadata().index >= request_index && is_usable => {
                Ok(snapshot.clone())
            }
            Some(_) | None => Err(StorageError::SnapshotTemporarilyUnavailable.into()),
        }
    }
}

fn size(entry: &Entry) -> usize {
    raft::util::entry_approximate_size(entry)
}
