//! The only module in this crate that reads clocks. The readings are for latencies and deadlines,
//! never for replicated state.

use berth_model::Timestamp;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

#[expect(clippy::disallowed_methods, reason = "measures local latencies, not replicated state")]
pub(super) fn now() -> Instant {
    Instant::now()
}

/// Returns the local wall-clock time, for command deadlines. The leader's timestamp is
/// authoritative.
#[expect(
    clippy::disallowed_methods,
    reason = "converts a client's timeout to an absolute deadline"
)]
pub(super) fn wall() -> Timestamp {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    Timestamp(u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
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
