//! Rate limiting: computes how long a NIC's next frame must wait. Pure. The caller supplies the
//! time and does the waiting.
//!
//! This is the generic cell rate algorithm of ATM. Its only state is the time at which the data
//! sent so far would finish at the configured rate. No frame is dropped.

use std::collections::BTreeMap;
use std::time::Duration;

/// Burst tolerance: how much earlier a NIC may send than its rate limit allows. It must exceed the
/// timer latency.
const BURST_TOLERANCE: Duration = Duration::from_millis(20);

/// The rate limiter of one NIC, in one direction.
pub struct NicRateLimiter {
    /// The rate limit in bytes per second.
    bytes: u64,
    busy_until: Duration,
}

/// The rate limiters of a VM's NICs, in one direction.
#[derive(Default)]
pub struct NicRateLimiters(BTreeMap<u8, NicRateLimiter>);

impl NicRateLimiter {
    /// `bytes` is the limit per second, or 0 for no limit.
    pub fn new(bytes: u64) -> NicRateLimiter {
        NicRateLimiter { bytes, busy_until: Duration::ZERO }
    }

    /// Counts a frame of `length` bytes against the rate limit, and returns how long to wait before
    /// the next frame.
    pub fn pause(&mut self, length: usize, now: Duration) -> Duration {
        if self.bytes == 0 {
            return Duration::ZERO;
        }
        let length = u64::try_from(length).unwrap_or(u64::MAX);
        let send_time = Duration::from_nanos(length.saturating_mul(1_000_000_000) / self.bytes);
        self.busy_until = self.busy_until.max(now).saturating_add(send_time);
        self.busy_until.saturating_sub(now + BURST_TOLERANCE)
    }
}

impl NicRateLimiters {
    /// Sets the limit of NIC `slot` to `bytes` per second, accounts for a frame and returns how
    /// long to wait before the next frame.
    pub fn pause(&mut self, slot: u8, bytes: u64, length: usize, now: Duration) -> Duration {
        if bytes == 0 {
            self.0.remove(&slot);
            return Duration::ZERO;
        }
        let bucket = self.0.entry(slot).or_insert_with(|| NicRateLimiter::new(bytes));
        if bucket.bytes != bytes {
            *bucket = NicRateLimiter::new(bytes);
        }
        bucket.pause(length, now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates sending `frames` frames of 1000 bytes, oversleeping each pause by `late`. Returns
    /// the elapsed time.
    fn time_to_send(mut bucket: NicRateLimiter, frames: u32, late: Duration) -> Duration {
        let mut now = Duration::from_secs(7);
        for _ in 0..frames {
            let pause = bucket.pause(1000, now);
            now += if pause.is_zero() { pause } else { pause + late };
        }
        now - Duration::from_secs(7)
    }

    #[test]
    fn nic_reaches_configured_rate_despite_late_timers() {
        for late in [0, 1, 10].map(Duration::from_millis) {
            // Send 1 MB at 1 MB/s.
            let took = time_to_send(NicRateLimiter::new(1_000_000), 1000, late);
            let expected = Duration::from_secs(1) - BURST_TOLERANCE;
            assert!((expected..=expected + late).contains(&took), "{took:?}");
        }
        assert_eq!(time_to_send(NicRateLimiter::new(0), 1000, Duration::ZERO), Duration::ZERO);
    }

    #[test]
    fn rate_limits_are_per_nic_and_changes_apply_immediately() {
        let mut buckets = NicRateLimiters::default();
        let now = Duration::from_secs(1);
        assert_eq!(buckets.pause(0, 1000, 1000, now), Duration::from_secs(1) - BURST_TOLERANCE);
        assert_eq!(buckets.pause(1, 0, 1000, now), Duration::ZERO);
        assert_eq!(buckets.pause(1, 100_000, 1000, now), Duration::ZERO);
        assert_eq!(buckets.pause(0, 2000, 1000, now), Duration::from_millis(500) - BURST_TOLERANCE);
    }
}
