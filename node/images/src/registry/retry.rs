//! The retry policy for requests that a busy registry rejected. Pure.

use super::RegistryError;
use berth_model::Timestamp;
use chrono::DateTime;
use std::time::Duration;

/// HTTP statuses that indicate a temporary failure.
pub const BUSY: [u16; 6] = [408, 429, 500, 502, 503, 504];
/// Longest `Retry-After` delay that is waited for. With a longer delay, as for an exhausted quota,
/// the request fails at once.
pub const RETRY_AFTER_MAX: Duration = Duration::from_secs(60);
const RETRIES_MAX: u32 = 4;
const FIRST_DELAY: Duration = Duration::from_millis(500);

/// Returns the delay before the next attempt, given the number of `retries` so far, or `None` to
/// give up.
pub fn delay(error: &RegistryError, retries: u32) -> Option<Duration> {
    let should_retry = error.is_busy() && error.is_transient() && retries < RETRIES_MAX;
    should_retry.then(|| error.retry_after().unwrap_or(FIRST_DELAY * (1 << retries)))
}

/// Parses a `Retry-After` header, which holds seconds or a date.
pub fn parse_retry_after(value: &str, now: Timestamp) -> Option<Duration> {
    if let Ok(seconds) = value.parse() {
        return Some(Duration::from_secs(seconds));
    }
    let date = u64::try_from(DateTime::parse_from_rfc2822(value).ok()?.timestamp()).unwrap_or(0);
    Some(Duration::from_secs(date.saturating_sub(now.0 / 1000)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refused(status: u16) -> RegistryError {
        RegistryError::Refused { status, code: String::new(), message: String::new() }
    }

    #[test]
    fn delays_double_unless_registry_sends_retry_after() {
        let delays: Vec<_> = (0..9).map_while(|retries| delay(&refused(503), retries)).collect();
        assert_eq!(delays, [500, 1000, 2000, 4000].map(Duration::from_millis));
        let throttled = |seconds| RegistryError::Throttled {
            refusal: Box::new(refused(429)),
            retry_after: Duration::from_secs(seconds),
        };
        assert_eq!(delay(&throttled(60), 0), Some(Duration::from_secs(60)));
        assert_eq!(delay(&throttled(61), 0), None);
        for error in [refused(404), refused(501), RegistryError::Unreachable(String::new())] {
            assert_eq!(delay(&error, 0), None, "{error:?}");
        }
    }

    #[test]
    fn retry_after_is_seconds_or_a_date() {
        // 2001-09-09 01:46:40 UTC.
        let now = Timestamp(1_000_000_000_000);
        let seconds = |value| parse_retry_after(value, now).map(|delay| delay.as_secs());
        assert_eq!(seconds("7"), Some(7));
        assert_eq!(seconds("Sun, 09 Sep 2001 01:47:00 GMT"), Some(20));
        assert_eq!(seconds("Sun, 09 Sep 2001 01:00:00 GMT"), Some(0));
        assert_eq!(seconds("soon"), None);
    }
}

#[cfg(test)]
mod parsers {
    use super::*;
    use berth_fuzz::Fuzz;

    #[test]
    fn arbitrary_retry_after_headers_do_not_panic() {
        let seeds = ["120", "Sun, 09 Sep 2001 01:47:00 GMT"].map(|seed| seed.as_bytes().to_vec());
        Fuzz::new(seeds).with_words(&["-", "+0100", "99999999999"]).run(|input| {
            parse_retry_after(&String::from_utf8_lossy(input), Timestamp(1)).ok_or("no delay")
        });
    }
}
