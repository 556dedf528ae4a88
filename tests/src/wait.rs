//! Waiting for a condition, with a deadline and a word on what was waited for.

use std::time::{Duration, Instant};

/// Of the pause between two looks.
const SHORTEST: Duration = Duration::from_millis(20);
const LONGEST: Duration = Duration::from_millis(250);

/// Reads the clock for a test's own deadlines and measurements.
#[expect(clippy::disallowed_methods, reason = "tests over real processes wait in real time")]
pub fn now() -> Instant {
    Instant::now()
}

/// Asks `condition` until it gives a value.
///
/// # Panics
/// After `limit`, with `what` and the last reason that `condition` gave.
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

/// Between two looks at something that gives no notice of its change.
pub fn pause() {
    rest(SHORTEST);
}

/// Many a look is a process, and who starts one after the other takes a processor from what is waited for.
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
