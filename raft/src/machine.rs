//! The state machine trait, to which every replica applies the log.

use crate::status::Status;

/// A deterministic state machine. It runs on the replica's thread. A panic in it ends the process,
/// because a replica must not continue with a half-applied command.
pub trait StateMachine: Send + 'static {
    /// Applies one command of the entry at `index` and returns the response for the proposer. A
    /// refusal is also a response. The result must be identical on every replica.
    ///
    /// The commands of one entry are applied in order, with the same index. `time_ms` is the
    /// leader's timestamp, and decreases only with [`Self::rewind`].
    fn apply(&mut self, index: u64, time_ms: u64, command: &[u8]) -> Vec<u8>;

    /// Whether every replica implements [`Self::rewind`]. Otherwise the time stands still until a corrected clock reaches it.
    fn can_rewind(&self) -> bool {
        false
    }

    /// Sets the time back before the entry at `index`, because the clocks have been corrected.
    fn rewind(&mut self, _index: u64, _time_ms: u64) {}

    /// Called when all entries up to `index` are applied. Publishes the new state to readers.
    fn applied(&mut self, index: u64);

    /// Called at the end of each iteration of the Raft loop, at least once per tick. May publish
    /// state changes whose publication was deferred because there were no readers.
    fn turned(&mut self) {}

    /// Called when the replica's role, term, known leader or [`Status::settled`] flag has changed.
    fn role_changed(&mut self, status: &Status);

    /// Takes a cheap copy of the state. The returned closure encodes it on another thread.
    fn snapshot(&self) -> Box<dyn FnOnce() -> Vec<u8> + Send>;

    /// Replaces the whole state with a snapshot taken at `index`. An error stops the replica.
    fn restore(&mut self, index: u64, bytes: &[u8]) -> Result<(), String>;

    /// Returns a hash of the replicated state, which is equal on all replicas after the same
    /// entries.
    fn state_hash(&self) -> u64;
}
