//! The only module of this crate that reads the wall clock and the lease clock.
//!
//! Wall-clock times are milliseconds since 1970, as in facts and records. Other durations come from
//! the runtime's timers, which are monotonic.

use berth_model::Timestamp;
use std::time::{SystemTime, UNIX_EPOCH};
use std::{fs, io};

/// Milliseconds since this host booted. Unlike timers it goes on while the host sleeps, as leases do.
pub fn since_boot_ms() -> u64 {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
    time.tv_sec.unsigned_abs() * 1000 + time.tv_nsec.unsigned_abs() / 1_000_000
}

/// The time of day on this host.
#[expect(
    clippy::disallowed_methods,
    reason = "facts carry the host's clock, and it is read here alone"
)]
pub fn now() -> Timestamp {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    Timestamp(u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
}

/// Milliseconds on a clock of one host that goes on while it sleeps.
pub type Millis = u64;

/// Changes when the machine boots.
pub fn boot_id() -> io::Result<String> {
    Ok(fs::read_to_string("/proc/sys/kernel/random/boot_id")?.trim().to_owned())
}
