//! An in-memory log for tests and simulation. Its content is dropped with the last handle.
//!
//! Guarantees: each write is atomic, as in the on-disk log, whose batches carry a checksum. An
//! injected failure affects one write, and the caller cannot know whether that write took effect.

use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use raft::eraftpb::Entry;

use super::{Durable, LogError, LogStore};

/// An in-memory log. Clones share the content, so that it survives a simulated restart.
#[derive(Clone, Default)]
pub struct MemoryLog {
    content: Arc<Mutex<MemoryLogContent>>,
}

/// The data that all clones of a log share.
#[derive(Default)]
struct MemoryLogContent {
    state: Option<Durable>,
    entries: Vec<Entry>,
    failing: Option<Failing>,
    has_failed: bool,
}

/// How much of a failed write takes effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failing {
    Nothing,
    /// The write's data is stored completely, but the write still returns an error, as if only its
    /// sync had failed.
    Everything,
}

impl MemoryLog {
    /// Makes the next write fail.
    pub fn fail_once(&self, outcome: Failing) {
        self.content().failing = Some(outcome);
    }

    /// Cancels a write failure that `fail_once` has scheduled.
    pub fn mend(&self) {
        self.content().failing = None;
    }

    /// Returns whether the last write failed.
    pub fn has_failed(&self) -> bool {
        self.content().has_failed
    }

    fn write(&self, write: impl FnOnce(&mut MemoryLogContent)) -> Result<(), LogError> {
        let mut content = self.content();
        let failing = content.failing.take();
        content.has_failed = failing.is_some();
        if failing != Some(Failing::Nothing) {
            write(&mut content);
        }
        match failing {
            None => Ok(()),
            Some(_) => {
                let source = raft_engine::Error::Io(io::Error::other("input/output error"));
                Err(LogError::Engine { verb: "written", source })
            }
        }
    }

    fn content(&self) -> MutexGuard<'_, MemoryLogContent> {
        self.content.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl LogStore for MemoryLog {
    fn load(&self) -> Result<Option<(Durable, u64)>, LogError> {
        let content = self.content();
        Ok(content.state.clone().map(|state| {
            let last = content.entries.last().map_or(state.truncated.index, |entry| entry.index);
            (state, last)
        }))
    }

    fn append(&self, entries: &[Entry], state: &Durable) -> Result<(), LogError> {
        self.write(|content| {
            if let Some(first) = entries.first() {
                let retained = content.entries.partition_point(|entry| entry.index < first.index);
                content.entries.truncate(retained);
                content.entries.extend_from_slice(entries);
            }
            content.state = Some(state.clone());
        })
    }

    fn compact(&self, state: &Durable) -> Result<(), LogError> {
        self.write(|content| {
            content.entries.retain(|entry| entry.index > state.truncated.index);
            content.state = Some(state.clone());
        })
    }

    fn reset(&self, state: &Durable) -> Result<(), LogError> {
        self.write(|content| {
            content.entries.clear();
            content.state = Some(state.clone());
        })
    }

    fn entries(&self, low: u64, high: u64, max_bytes: u64) -> Result<Vec<Entry>, LogError> {
        let content = self.content();
        let mut entries = Vec::new();
        let mut bytes = 0;
        for entry in content.entries.iter().filter(|entry| (low..high).contains(&entry.index)) {
            bytes += entry.data.len() as u64;
            if bytes > max_bytes && !entries.is_empty() {
                break;
            }
            entries.push(entry.clone());
        }
        if low < high && entries.first().is_none_or(|entry| entry.index != low) {
            return Err(LogError::Damaged(format!("entry {low} is missing")));
        }
        Ok(entries)
    }

    fn used_bytes(&self) -> u64 {
        self.content().entries.iter().map(|entry| entry.data.len() as u64).sum()
    }
}
