//! The only module in this crate that reads clocks. The readings are for latencies and deadlines,
//! never for replicated state.

use berth_model::Timestamp;
use std::time::{Duration, Instant};

#[expect(clippy::disallowed_methods, reason = "measures local latencies, not replicated state")]
pub(super) fn now() -> Instant {
    Instant::now()
}

/// Returns the cell's time: the local wall clock, unless most schedulers disagree with it.
pub fn wall() -> Timestamp {
    Timestamp(berth_raft::group_time_ms())
}

/// A monotonic millisecond counter that starts at creation. It supplies the time to pure code,
/// which must not read a clock.
#[derive(Clone, Copy, Debug)]
pub(super) struct Ticker(Instant);

impl Ticker {
    pub fn new() -> Self {
        Self(now())
    }

    pub fn ms(self) -> u64 {
        millis(self.0.elapsed())
    }

    /// Returns the instant at which the counter reads `ms`.
    pub fn at(self, ms: u64) -> Instant {
        self.0 + Duration::from_millis(ms)
    }
}

pub(super) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
