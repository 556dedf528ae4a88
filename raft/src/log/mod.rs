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
pub(crate) mod writer;
mod written;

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
/// The same of an `unproven` replica, which an older release must not take for another.
const UNPROVEN: u16 = 3;
const LIMIT: usize = 1 << 20;

/// Where the log of those who found a group begins: behind an entry that nobody has.
pub(crate) const FOUNDING: Position = Position { index: 1, term: 1 };

/// A place in the log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Position {
    pub index: u64,
    pub term: u64,
}

/// All that a replica keeps beside its entries; version 2, frozen. Written whole, as it is small.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Durable {
    /// Whose log this is, so that directories cannot be mixed up.
    pub cell: String,
    pub replica: ReplicaId,
    /// The group where a restart begins: after the snapshot, or at the log's beginning. Entries
    /// behind that which change it are applied again. Empty while this replica waits to join.
    pub members: Members,
    pub term: u64,
    pub vote: ReplicaId,
    pub commit: u64,
    /// Entries up to here are gone from the log; a snapshot has them.
    pub truncated: Position,
    /// The snapshot that a restart begins with.
    pub snapshot: Option<Position>,
    /// The log began empty, and does not have all yet that a leader had when that was elected. The replica
    /// may have been in the group before, and have lost with its disk what it had promised.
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

/// The durable part of a log. Every writing call is on disk when it returns. One thread writes,
/// another may read at the same time.
pub trait LogStore: Send + Sync + 'static {
    /// What the log held when it was opened: the state and the last entry's index. `None` when new.
    fn load(&self) -> Result<Option<(Durable, u64)>, LogError>;

    /// Writes entries, which follow each other and replace whatever was at their index and behind,
    /// and the state, in one step.
    fn append(&self, entries: &[Entry], state: &Durable) -> Result<(), LogError>;

    /// Writes the state and forgets entries up to `state.truncated`.
    fn compact(&self, state: &Durable) -> Result<(), LogError>;

    /// Writes the state and forgets all entries: a snapshot replaced them. The log goes on behind
    /// `state.truncated`.
    fn reset(&self, state: &Durable) -> Result<(), LogError>;

    /// Entries of `[low, high)` until they exceed `max_bytes`, one at least. The range must be
    /// there.
    fn entries(&self, low: u64, high: u64, max_bytes: u64) -> Result<Vec<Entry>, LogError>;

    /// How large the log is, in bytes.
    fn used_bytes(&self) -> u64;
}

impl Durable {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let version = if self.unproven { UNPROVEN } else { VERSION };
        envelope::seal(FORMAT, version, &codec::encode(self))
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, LogError> {
        let (version, payload) = envelope::open(FORMAT, VERSION..=UNPROVEN, bytes)?;
        let state: Durable = codec::decode(payload, LIMIT)?;
        Ok(Durable { unproven: version == UNPROVEN, ..state })
    }
}

#[cfg(test)]
mod tests;
