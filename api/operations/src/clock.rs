//! The only place in this crate that reads the wall clock.

use berth_model::Timestamp;
use std::time::{Duration, SystemTime};

/// Returns this host's wall-clock time in milliseconds since 1970 UTC.
pub fn now() -> Timestamp {
    Timestamp(u64::try_from(since_epoch().as_millis()).unwrap_or(u64::MAX))
}

#[expect(clippy::disallowed_methods, reason = "the single place that reads the wall clock")]
fn since_epoch() -> Duration {
    SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default()
}
