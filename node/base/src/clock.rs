//! The wall clock, and the time since boot that leases are measured in. The node reads both clocks
//! only through this module.
//!
//! Wall-clock times are Unix milliseconds, as in the node's reports and stored records. Other
//! durations come from the async runtime's timers, which are monotonic.

use berth_model::Timestamp;
use berth_model::self_check::CLOCK_TOLERANCE_MS;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{SystemTime, UNIX_EPOCH};
use std::{fs, io};

/// Milliseconds since this host booted (`CLOCK_BOOTTIME`). Unlike the runtime's timers, this clock
/// advances while the host is suspended, so that a lease also expires during a suspend.
pub fn since_boot_ms() -> u64 {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
    time.tv_sec.unsigned_abs() * 1000 + time.tv_nsec.unsigned_abs() / 1_000_000
}

/// The wall-clock time of this host.
#[expect(clippy::disallowed_methods, reason = "the only place where the node reads the wall clock")]
pub fn now() -> Timestamp {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    Timestamp(u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
}

/// The cell's time at this host's boot, as the leader's last message implies it, or 0.
static BOOTED_AT_MS: AtomicU64 = AtomicU64::new(0);

pub fn set_cell_time(time: Timestamp) {
    BOOTED_AT_MS.store(time.0.saturating_sub(since_boot_ms()), Relaxed);
}

/// Like [`now`], but returns the cell's time if this host's clock is far from it.
pub fn cell_time() -> Timestamp {
    let (own, booted_at_ms) = (now(), BOOTED_AT_MS.load(Relaxed));
    let cell_ms = booted_at_ms + since_boot_ms();
    if booted_at_ms == 0 || own.0.abs_diff(cell_ms) <= CLOCK_TOLERANCE_MS {
        own
    } else {
        Timestamp(cell_ms)
    }
}

/// Milliseconds on one host's clock, which advances while the host is suspended.
pub type Millis = u64;

/// The kernel's boot id, which changes at every boot.
pub fn boot_id() -> io::Result<String> {
    Ok(fs::read_to_string("/proc/sys/kernel/random/boot_id")?.trim().to_owned())
}

/// A file in a node's run directory whose content extends the reported boot id. The hosts of a local cell share
/// one kernel, so `berth host kill` writes it.
pub const SIMULATED_BOOT_FILE: &str = "simulated-boot";
