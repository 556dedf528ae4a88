//! Tracks the clients attached to a run's output and their read positions.
//!
//! Guarantees:
//! - Trimming never discards output that an active attached client still needs. The log grows
//!   instead, up to the guest's credit, and then the process blocks as on a full pipe.
//! - A client that has stopped reading is waited for only while the log stays within its normal
//!   limit.
//!
//! Clients of `docker logs` are not tracked and may miss old output.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, Weak};

/// The attached clients of one run. Clones share the same state.
#[derive(Clone, Debug, Default)]
pub struct Readers(Arc<ReaderTable>);

#[derive(Debug, Default)]
struct ReaderTable {
    attached: Mutex<Vec<AttachedReader>>,
    ended: AtomicBool,
    is_truncated: AtomicBool,
}

#[derive(Debug)]
struct AttachedReader {
    position: Weak<AtomicU64>,
    /// The client's position at the previous call of `oldest_needed_offset`. `None` before the
    /// first call.
    previous_position: Option<u64>,
}

/// The read position of an attached client. Dropping it stops the log from waiting for that client.
#[derive(Debug)]
pub struct ReadPosition(Arc<AtomicU64>);

impl ReadPosition {
    /// Advances the position to `offset`, which must be a record boundary.
    pub fn advance_to(&self, offset: u64) {
        self.0.store(offset, Ordering::Relaxed);
    }
}

impl Readers {
    /// Creates an empty set of attached clients for a run that has already ended.
    pub fn of_ended_run() -> Readers {
        let readers = Readers::default();
        readers.end();
        readers
    }

    /// Registers a client. The client needs the log from offset 0 until it advances its position.
    pub fn attach(&self) -> ReadPosition {
        let position = Arc::new(AtomicU64::new(0));
        let mut attached = self.0.attached.lock().unwrap_or_else(PoisonError::into_inner);
        attached
            .push(AttachedReader { position: Arc::downgrade(&position), previous_position: None });
        ReadPosition(position)
    }

    /// Marks the run as ended: the log will not grow any further.
    pub fn end(&self) {
        self.0.ended.store(true, Ordering::Release);
    }

    /// Records that the run ends before the rest of its output has reached the log.
    pub(crate) fn mark_truncated(&self) {
        self.0.is_truncated.store(true, Ordering::Release);
    }

    pub(super) fn is_truncated(&self) -> bool {
        self.0.is_truncated.load(Ordering::Acquire)
    }

    pub fn has_ended(&self) -> bool {
        self.0.ended.load(Ordering::Acquire)
    }

    /// Returns the lowest offset that an attached client still needs in a log of `length` bytes.
    /// Ignores a client that lags by more than `max_lag` bytes and has not advanced since the
    /// previous call.
    pub fn oldest_needed_offset(&self, length: u64, max_lag: u64) -> u64 {
        let mut attached = self.0.attached.lock().unwrap_or_else(PoisonError::into_inner);
        attached.retain(|one| one.position.strong_count() > 0);
        let needed = attached.iter_mut().filter_map(|one| {
            let position = one.position.upgrade()?.load(Ordering::Relaxed);
            let has_progressed = one.previous_position.replace(position) != Some(position);
            (has_progressed || length.saturating_sub(position) <= max_lag).then_some(position)
        });
        needed.min().unwrap_or(length)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slowest_reader_holds_back_trimming_while_making_progress() {
        let readers = Readers::default();
        assert_eq!(readers.oldest_needed_offset(100, 10), 100);
        let (fast, slow) = (readers.attach(), readers.attach());
        fast.advance_to(95);
        slow.advance_to(20);
        assert_eq!(readers.oldest_needed_offset(100, 10), 20);
        slow.advance_to(30);
        assert_eq!(readers.oldest_needed_offset(100, 10), 30);
        assert_eq!(
            readers.oldest_needed_offset(100, 10),
            95,
            "a stalled reader that is too far behind is ignored"
        );
        assert_eq!(
            readers.oldest_needed_offset(100, 70),
            30,
            "a stalled reader within the size limit still counts"
        );
        drop(fast);
        drop(slow);
        assert_eq!(readers.oldest_needed_offset(100, 70), 100);
    }
}
