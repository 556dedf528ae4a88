//! Virtual time, and inaccurate clocks.
//!
//! All events are ordered on one timeline in microseconds. Each process has its own clock, which
//! may run fast or slow, and whose wall time may jump.

use berth_raft::Moment;
use std::time::{Duration, Instant};

/// Microseconds since the start of the run.
pub type Micros = u64;

pub const MILLISECOND: Micros = 1_000;
pub const SECOND: Micros = 1_000_000;

/// A wall clock within this many milliseconds of the true time still counts as correct.
pub const CLOCK_NEAR_MS: u64 = 20_000;
pub const HOUR_MS: i64 = 3_600_000;

/// Wall time at the start of a run, in milliseconds since 1970.
const EPOCH_MS: u64 = 1_800_000_000_000;

/// The clock of one process.
#[derive(Clone, Copy, Debug)]
pub struct Clock {
    /// An arbitrary base instant. Only differences from it are used.
    origin: Instant,
    /// Rate of the clock, in thousandths of the true rate.
    rate: u64,
    /// Offset of this clock's wall time from the true time, in milliseconds.
    off_ms: i64,
    /// The last time at which the clock was off by more than `CLOCK_NEAR_MS`.
    far_until: Option<Micros>,
}

impl Clock {
    pub fn new(origin: Instant, rate: u64) -> Self {
        Self { origin, rate, off_ms: 0, far_until: None }
    }

    pub fn at(&self, now: Micros) -> Moment {
        let local = now * self.rate / 1000;
        let wall_ms = (EPOCH_MS + local / 1000).saturating_add_signed(self.off_ms);
        Moment { at: self.origin + Duration::from_micros(local), wall_ms }
    }

    /// Sets the clock's offset.
    pub fn set(&mut self, off_ms: i64, now: Micros) {
        if !self.is_near() {
            self.far_until = Some(now);
        }
        self.off_ms = off_ms;
    }

    /// Resets the clock to the true time if it is off by more than `CLOCK_NEAR_MS`.
    pub fn correct(&mut self, now: Micros) {
        if !self.is_near() {
            self.set(0, now);
        }
    }

    /// Returns whether the clock is correct and has been for the last 20 seconds.
    pub fn is_trusted(&self, now: Micros) -> bool {
        self.is_near() && self.far_until.is_none_or(|until| now > until + 20 * SECOND)
    }

    /// Returns whether the wall time is within [`CLOCK_NEAR_MS`] of the true time.
    pub fn is_near(&self) -> bool {
        self.off_ms.unsigned_abs() <= CLOCK_NEAR_MS
    }

    /// Returns the earliest true time at which this clock shows `instant` or later.
    pub fn when(&self, instant: Instant) -> Micros {
        let local = instant.saturating_duration_since(self.origin).as_micros();
        u64::try_from(local).unwrap_or(u64::MAX / 1000).saturating_mul(1000).div_ceil(self.rate)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn skewed_clock_maps_local_instant_to_earliest_true_time() {
        for rate in [900, 1000, 1111] {
            let clock = Clock::new(crate::clock::now(), rate);
            for local in [1, 50_000, 1_234_567] {
                let instant = clock.origin + Duration::from_micros(local);
                let when = clock.when(instant);
                assert!(clock.at(when).at >= instant);
                assert!(clock.at(when - 1).at < instant);
            }
        }
    }
}
