//! Virtual time, and clocks that go wrong.
//!
//! All that happens stands on one line of microseconds. Each process has a clock of its own on it,
//! which may run fast or slow, and whose wall time may jump.

use berth_raft::Moment;
use std::time::{Duration, Instant};

/// Microseconds since the run began.
pub type Micros = u64;

pub const MILLISECOND: Micros = 1_000;
pub const SECOND: Micros = 1_000_000;

/// A clock that is off by less is as right as clocks are.
pub const CLOCK_NEAR_MS: u64 = 20_000;
pub const HOUR_MS: i64 = 3_600_000;

/// Wall time at the beginning, in milliseconds since 1970.
const EPOCH_MS: u64 = 1_800_000_000_000;

/// What one process takes for the time.
#[derive(Clone, Copy, Debug)]
pub struct Clock {
    /// Any instant: only differences to it are ever looked at.
    origin: Instant,
    /// Its seconds in a thousand true ones.
    rate: u64,
    /// What its wall time is off by, in milliseconds.
    off_ms: i64,
    /// When it was far off for the last time.
    far_until: Option<Micros>,
}

impl Clock {
    pub fn new(origin: Instant, rate: u64) -> Self {
        Self { origin, rate, off_ms: 0, far_until: None }
    }

    pub fn at(&self, now: Micros) -> Moment {
        let own = now * self.rate / 1000;
        let wall_ms = (EPOCH_MS + own / 1000).saturating_add_signed(self.off_ms);
        Moment { at: self.origin + Duration::from_micros(own), wall_ms }
    }

    /// Sets the clock's offset.
    pub fn set(&mut self, off_ms: i64, now: Micros) {
        if !self.is_near() {
            self.far_until = Some(now);
        }
        self.off_ms = off_ms;
    }

    /// The same, if it is far off.
    pub fn set_right(&mut self, now: Micros) {
        if !self.is_near() {
            self.set(0, now);
        }
    }

    /// Whether it is right, and nobody remembers that it was not.
    pub fn is_trusted(&self, now: Micros) -> bool {
        self.is_near() && self.far_until.is_none_or(|until| now > until + 20 * SECOND)
    }

    /// Whether its wall time is about right.
    pub fn is_near(&self) -> bool {
        self.off_ms.unsigned_abs() <= CLOCK_NEAR_MS
    }

    /// The first moment of true time at which it shows `instant` or later.
    pub fn when(&self, instant: Instant) -> Micros {
        let own = instant.saturating_duration_since(self.origin).as_micros();
        u64::try_from(own).unwrap_or(u64::MAX / 1000).saturating_mul(1000).div_ceil(self.rate)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clock_shows_an_instant_when_it_says_so() {
        for rate in [900, 1000, 1111] {
            let clock = Clock::new(crate::clock::now(), rate);
            for own in [1, 50_000, 1_234_567] {
                let instant = clock.origin + Duration::from_micros(own);
                let when = clock.when(instant);
                assert!(clock.at(when).at >= instant);
                assert!(clock.at(when - 1).at < instant);
            }
        }
    }
}
