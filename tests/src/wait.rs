//! Polls for a condition until a deadline, and names the condition on timeout.

use std::time::{Duration, Instant};

/// Bounds of the polling interval.
const SHORTEST: Duration = Duration::from_millis(20);
const LONGEST: Duration = Duration::from_millis(250);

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
    let began = now();
    loop {
        let asked = now();
        match condition() {
            Ok(value) => return value,
            Err(reason) if now() >= began + limit => {
                panic!("{what}: not after {} s; at the end: {reason}", limit.as_secs_f64());
            }
            Err(_) => rest(between_looks(asked.elapsed(), began.elapsed())),
        }
    }
}

/// Sleeps for the shortest polling interval.
pub fn pause() {
    rest(SHORTEST);
}

/// Backs off when polls are slow. Many polls spawn a process, which takes CPU time from the awaited
/// work.
fn between_looks(look_took: Duration, waited: Duration) -> Duration {
    (look_took * 4).min(waited / 4).clamp(SHORTEST, LONGEST)
}

#[expect(clippy::disallowed_methods, reason = "the one pause between two looks")]
fn rest(time: Duration) {
    std::thread::sleep(time);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn looks_become_rare_only_if_they_are_dear_and_the_wait_is_long() {
        let check = |took, waited| {
            between_looks(Duration::from_millis(took), Duration::from_millis(waited)).as_millis()
        };
        assert_eq!(
            [check(1, 9000), check(40, 40), check(40, 9000), check(900, 9000)],
            [20, 20, 160, 250]
        );
    }
}
