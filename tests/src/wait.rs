//! Polls for a condition until a deadline, and names the condition on timeout.

use std::time::{Duration, Instant};

/// Bounds of the polling interval.
const INTERVAL_MIN: Duration = Duration::from_millis(20);
const INTERVAL_MAX: Duration = Duration::from_millis(250);

/// Reads the clock for a test's own deadlines and measurements.
#[expect(clippy::disallowed_methods, reason = "tests over real processes wait in real time")]
pub fn now() -> Instant {
    Instant::now()
}

/// Polls `condition` until it returns `Ok`.
///
/// # Panics
/// After `limit`, with `what` and the last error that `condition` returned.
pub fn until<T>(
    limit: Duration,
    what: &str,
    mut condition: impl FnMut() -> Result<T, String>,
) -> T {
    let started = now();
    loop {
        let poll_started = now();
        match condition() {
            Ok(value) => return value,
            Err(reason) if now() >= started + limit => {
                panic!("{what}: timed out after {} s; last result: {reason}", limit.as_secs_f64());
            }
            Err(_) => sleep_for(poll_interval(poll_started.elapsed(), started.elapsed())),
        }
    }
}

/// Sleeps for the shortest polling interval.
pub fn pause() {
    sleep_for(INTERVAL_MIN);
}

/// Returns the delay before the next poll, which grows with the time that the last poll took. Many
/// polls spawn a process, which takes CPU time from the work that the test is waiting for.
fn poll_interval(poll_duration: Duration, waited: Duration) -> Duration {
    (poll_duration * 4).min(waited / 4).clamp(INTERVAL_MIN, INTERVAL_MAX)
}

#[expect(clippy::disallowed_methods, reason = "the only sleep, used between two polls")]
fn sleep_for(time: Duration) {
    std::thread::sleep(time);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn poll_interval_grows_only_for_slow_polls_and_long_waits() {
        let check = |took, waited| {
            poll_interval(Duration::from_millis(took), Duration::from_millis(waited)).as_millis()
        };
        assert_eq!(
            [check(1, 9000), check(40, 40), check(40, 9000), check(900, 9000)],
            [20, 20, 160, 250]
        );
    }
}
