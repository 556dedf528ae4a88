//! The log in memory, for tests and simulation. Forgets everything with its last handle.
//!
//! Guarantees: what a call wrote is there whole or not at all, as with the log on disk, whose batches
//! carry a checksum. A write that was told to fail fails once; afterwards nobody knows whether it is
//! there.

use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use raft::eraftpb::Entry;

use super::{Durable, LogError, LogStore};

/// A log whose clones share one content, so that a "restart" finds it again.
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

/// What a write that fails leaves behind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failing {
    Nothing,
    /// It is on disk all the same: only the sync's answer was an error.
    Everything,
}

impl MemoryLog {
    /// The next write fails.
    pub fn fail_once(&self, leaving: Failing) {
        self.content().failing = Some(leaving);
    }

    /// No write is to fail any more.
    pub fn mend(&self) {
        self.content().failing = None;
    }

    /// Whether the last write did.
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
                let kept = content.entries.partition_point(|entry| entry.index < first.index);
                content.entries.truncate(kept);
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
