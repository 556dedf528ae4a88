//! The durable Raft log.
//!
//! [`LogStore`] has two implementations: [`EngineLog`] on raft-engine, and [`MemoryLog`] for tests
//! and simulation. The first can run on a [`SimulatedDisk`], which injects crashes and damage.
//! `storage` is the view that raft-rs reads, with the newest entries in memory. `writer` is the
//! thread that writes and syncs, so that the loop never waits for the disk.

mod block_cache;
mod damage;
mod engine;
pub(crate) mod fetch;
mod guarded;
mod memory;
mod simulated;
pub(crate) mod storage;
mod write_marker;
pub(crate) mod writer;

pub use engine::EngineLog;
pub use memory::{Failing, MemoryLog};
pub use simulated::{SimulatedDisk, SimulatedFile, SimulatedFiles};

use berth_wire::codec::{self, CodecError};
use berth_wire::envelope::{self, EnvelopeError, Format};
use raft::eraftpb::Entry;
use serde::{Deserialize, Serialize};

use crate::members::Members;
use crate::options::ReplicaId;

const FORMAT: Format = Format(0x5201);
const VERSION: u16 = 2;
/// Format version with which the [`Durable`] record is written while its `unproven` flag is set,
/// meaning that the replica may have lost its disk. The layout is the same as in version 2, but the
/// higher number makes an older release reject the record instead of ignoring the flag.
const VERSION_UNPROVEN: u16 = 3;
const LIMIT: usize = 1 << 20;

/// The index and term at which a new Raft group's log begins. The first real entry follows it, and
/// no replica stores an entry at this position.
pub(crate) const FOUNDING: Position = Position { index: 1, term: 1 };

/// A position in the Raft log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Position {
    pub index: u64,
    pub term: u64,
}

/// A replica's persistent state other than its log entries. The layout is that of version 2 and
/// must never change. The record is small, so it is always written whole.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Durable {
    /// The cell that owns this log. Together with the replica id below, it detects a data directory
    /// that belongs to another cell or replica.
    pub cell: String,
    pub replica: ReplicaId,
    /// The membership as of the snapshot, or of the start of the log. A restart begins with it and
    /// replays later membership changes. Empty while this replica waits to join.
    pub members: Members,
    pub term: u64,
    pub vote: ReplicaId,
    pub commit: u64,
    /// The last entry removed by compaction. A snapshot covers all entries up to this position.
    pub truncated: Position,
    /// The snapshot to restore at startup.
    pub snapshot: Option<Position>,
    /// Whether this replica started with an empty log and has not yet caught up with everything
    /// that some leader had when elected. Until then, it may be a former member that lost its disk,
    /// and with it the record of its votes and acknowledged entries.
    #[serde(skip)]
    pub unproven: bool,
}

/// A log error. After a failed write the process must exit, because the disk's content is unknown.
#[derive(Debug, thiserror::Error)]
pub enum LogError {
    #[error("log could not be {verb}")]
    Engine {
        verb: &'static str,
        #[source]
        source: raft_engine::Error,
    },
    #[error("cannot read the log's state record")]
    Envelope(#[from] EnvelopeError),
    #[error("cannot read the log's state record")]
    Codec(#[from] CodecError),
    #[error("cannot write the log after a failed write; the process must exit")]
    Ended,
    #[error(
        "log is damaged: {0}; do not delete the file; replace this replica with a new one, see \
         \"A replica's log is damaged\" in docs/replicas.md"
    )]
    Damaged(String),
}

/// Persistent storage for the Raft log. Every write is durable when the call returns. One thread
/// writes, and another may read concurrently.
pub trait LogStore: Send + Sync + 'static {
    /// Returns the persistent Raft state and the last entry's index as they were when the log was
    /// opened, or `None` for a new log.
    fn load(&self) -> Result<Option<(Durable, u64)>, LogError>;

    /// Atomically writes the state and consecutive entries. The entries replace all existing
    /// entries from their first index on.
    fn append(&self, entries: &[Entry], state: &Durable) -> Result<(), LogError>;

    /// Writes the state and discards entries up to `state.truncated`.
    fn compact(&self, state: &Durable) -> Result<(), LogError>;

    /// Writes the state and discards all entries, after a snapshot replaced them. The log continues
    /// after `state.truncated`.
    fn reset(&self, state: &Durable) -> Result<(), LogError>;

    /// Returns the entries in `[low, high)`, limited by `max_bytes` but at least one. The whole
    /// range must be in the log.
    fn entries(&self, low: u64, high: u64, max_bytes: u64) -> Result<Vec<Entry>, LogError>;

    /// Returns the size of the log in bytes.
    fn used_bytes(&self) -> u64;
}

impl Durable {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let version = if self.unproven { VERSION_UNPROVEN } else { VERSION };
        envelope::seal(FORMAT, version, &codec::encode(self))
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, LogError> {
        let (version, payload) = envelope::open(FORMAT, VERSION..=VERSION_UNPROVEN, bytes)?;
        let state: Durable = codec::decode(payload, LIMIT)?;
        Ok(Durable { unproven: version == VERSION_UNPROVEN, ..state })
    }
}

#[cfg(test)]
mod tests;
