//! The only module in this crate that reads the clock.

use std::sync::{PoisonError, RwLock};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// Clocks that differ by at most this many milliseconds are considered to agree.
pub(crate) const NEAR_MS: u64 = 60_000;

/// The last time of a majority of the voters. It is global, like the clock that it corrects.
static MAJORITY: RwLock<Option<Moment>> = RwLock::new(None);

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

/// Returns the wall-clock time in milliseconds, or the time of most voters if this machine's clock is far from it.
pub fn group_time_ms() -> u64 {
    let (own, majority) = (moment(), *MAJORITY.read().unwrap_or_else(PoisonError::into_inner));
    majority.map_or(own.wall_ms, |it| {
        choose_time(
            own.wall_ms,
            it.wall_ms + own.at.saturating_duration_since(it.at).as_millis() as u64,
        )
    })
}

pub(crate) fn set_majority_time(time: Moment) {
    *MAJORITY.write().unwrap_or_else(PoisonError::into_inner) = Some(time);
}

/// Returns the local time `own` if it is within `NEAR_MS` of the reference time `theirs`, and otherwise `theirs`.
pub(crate) fn choose_time(own: u64, theirs: u64) -> u64 {
    if theirs.abs_diff(own) <= NEAR_MS { own } else { theirs }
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
