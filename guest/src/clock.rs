//! The guest's clocks and the kernel's entropy pool. No other module reads or sets them.

use crate::error::{AgentError, ErrorContext as _};
use crate::syscalls;
use rustix::time::{ClockId, Timespec};

const SECOND: u64 = 1_000_000_000;
/// Largest clock offset that is slewed instead of stepped, so that programs see no jump.
const SLEW_MAX: u64 = SECOND / 2;

/// Nanoseconds since 1970 UTC, by the guest's clock.
pub fn wall_ns() -> u64 {
    nanoseconds(rustix::time::clock_gettime(ClockId::Realtime))
}

/// Nanoseconds since the kernel started.
pub fn uptime_ns() -> u64 {
    nanoseconds(rustix::time::clock_gettime(ClockId::Boottime))
}

/// Sets the wall clock.
pub fn set_wall_ns(unix_ns: u64) -> Result<(), AgentError> {
    let time = Timespec {
        tv_sec: i64::try_from(unix_ns / SECOND).unwrap_or(i64::MAX),
        tv_nsec: (unix_ns % SECOND) as i64,
    };
    rustix::time::clock_settime(ClockId::Realtime, time).during(|| "set the clock")
}

/// Keeps the wall clock of a running container in sync with the host's clock.
///
/// A time sample from the host may be stale on arrival, because it is queued while the guest gets
/// no CPU. A guest clock that is behind the sample is therefore certainly slow, but a clock that is
/// ahead of it may be correct.
#[derive(Debug, Default)]
pub struct WallClock {
    /// Nanoseconds by which the guest's clock was ahead of the host's previous time sample. `None`
    /// unless that offset exceeded [`SLEW_MAX`].
    ahead: Option<u64>,
}

#[derive(Debug, PartialEq, Eq)]
enum Correction {
    Set,
    /// Slew the clock forward by this many nanoseconds.
    Gain(u64),
    Lose(u64),
    /// Leave the guest's clock unchanged until the host's next time sample confirms that the clock
    /// is ahead.
    Wait,
}

impl WallClock {
    /// Corrects the clock with a time sample from the host, in nanoseconds since 1970 UTC.
    pub fn follow(&mut self, unix_ns: u64) -> Result<(), AgentError> {
        let slew = |microseconds| syscalls::slew_clock(microseconds).during(|| "slew the clock");
        match self.correct(unix_ns, wall_ns()) {
            Correction::Set => set_wall_ns(unix_ns),
            Correction::Gain(ns) => slew((ns / 1000) as i64),
            Correction::Lose(ns) => slew(-((ns / 1000) as i64)),
            Correction::Wait => Ok(()),
        }
    }

    fn correct(&mut self, host: u64, guest: u64) -> Correction {
        let before = self.ahead.take();
        let (behind, ahead) = (host.saturating_sub(guest), guest.saturating_sub(host));
        if behind > SLEW_MAX {
            return Correction::Set;
        }
        if behind > 0 {
            return Correction::Gain(behind);
        }
        if ahead <= SLEW_MAX {
            return Correction::Lose(ahead);
        }
        // A time sample that was delayed in a queue makes the guest's clock seem ahead, but by a
        // different offset for each queued sample. If two consecutive samples show about the same
        // offset, the clock really is ahead.
        if before.is_some_and(|before| before.abs_diff(ahead) <= SLEW_MAX) {
            return Correction::Set;
        }
        self.ahead = Some(ahead);
        Correction::Wait
    }
}

/// Credits the host's random bytes to the kernel's pool and reseeds from it at once.
pub fn add_entropy(bytes: &[u8]) -> Result<(), AgentError> {
    let device = std::fs::File::open("/dev/urandom").during(|| "open /dev/urandom")?;
    syscalls::add_entropy(&device, bytes).during(|| "add entropy")
}

fn nanoseconds(time: Timespec) -> u64 {
    let seconds = u64::try_from(time.tv_sec).unwrap_or(0);
    seconds.saturating_mul(SECOND).saturating_add(u64::try_from(time.tv_nsec).unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: u64 = 1_000_000;

    /// Checks the corrections for a series of (host time, guest time on arrival) samples, in
    /// milliseconds.
    fn check(samples: &[(u64, u64)], expected: &[Correction]) {
        let mut clock = WallClock::default();
        let corrections: Vec<Correction> =
            samples.iter().map(|(host, guest)| clock.correct(host * MS, guest * MS)).collect();
        assert_eq!(corrections, expected);
    }

    #[test]
    fn small_offsets_are_slewed() {
        check(
            &[(10_000, 9_700), (20_000, 20_000), (30_000, 30_020)],
            &[Correction::Gain(300 * MS), Correction::Lose(0), Correction::Lose(20 * MS)],
        );
    }

    #[test]
    fn clock_far_behind_is_stepped_forward() {
        check(&[(90_000, 10_000)], &[Correction::Set]);
    }

    #[test]
    fn stale_samples_do_not_set_clock_back() {
        check(
            &[(10_000, 60_000), (30_000, 60_001), (50_000, 60_002), (60_000, 60_003)],
            &[Correction::Wait, Correction::Wait, Correction::Wait, Correction::Lose(3 * MS)],
        );
    }

    #[test]
    fn clock_that_stays_ahead_is_stepped_back() {
        check(
            &[(10_000, 70_000), (20_000, 80_100), (30_000, 30_000)],
            &[Correction::Wait, Correction::Set, Correction::Lose(0)],
        );
    }
}
