//! The only module in this crate that reads the clock.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// The Raft loop's current time. It is read from the clock once per iteration, or supplied by the
/// simulator for a simulated replica.
#[derive(Clone, Copy, Debug)]
pub struct Moment {
    /// Monotonic time, used for ticks and deadlines.
    pub at: Instant,
    /// Wall-clock time in milliseconds. It may jump backwards, so code that derives log timestamps
    /// from it must keep them monotonic.
    pub wall_ms: u64,
}

#[expect(clippy::disallowed_methods, reason = "the Raft loop's only source of monotonic time")]
pub(crate) fn now() -> Instant {
    Instant::now()
}

pub(crate) fn moment() -> Moment {
    Moment { at: now(), wall_ms: u64::try_from(since_epoch().as_millis()).unwrap_or(u64::MAX) }
}

#[expect(clippy::disallowed_methods, reason = "the leader stamps batches with wall time")]
fn since_epoch() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

/// Returns a nonce that is very unlikely to repeat after a restart of this process.
pub(crate) fn start_nonce() -> u64 {
    u64::try_from(since_epoch().as_nanos()).unwrap_or(u64::MAX)
}
