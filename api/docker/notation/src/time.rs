//! Docker's formats for timestamps and human-readable durations.

use super::Invalid;
use berth_model::Timestamp;
use chrono::{DateTime, NaiveDate, NaiveDateTime, SecondsFormat};

/// Docker's zero timestamp, shown for an event that has not happened.
pub const NEVER: &str = "0001-01-01T00:00:00Z";

/// Formats `time` as RFC 3339 with nanoseconds: `2026-11-24T08:00:00.123000000Z`.
pub fn show(time: Timestamp) -> String {
    show_ns(u64::min(time.0, u64::MAX / 1_000_000) * 1_000_000)
}

/// Like [`show`], but takes nanoseconds since 1970.
pub fn show_ns(time_ns: u64) -> String {
    i64::try_from(time_ns).map_or_else(
        |_| NEVER.to_owned(),
        |ns| DateTime::from_timestamp_nanos(ns).to_rfc3339_opts(SecondsFormat::Nanos, true),
    )
}

/// Seconds since 1970.
pub fn seconds(time: Timestamp) -> i64 {
    i64::try_from(time.0 / 1000).unwrap_or(i64::MAX)
}

/// Parses a query timestamp (`1700000000`, `1700000000.5` or RFC 3339) into nanoseconds since 1970.
/// Returns `None` for `0` and the empty string. Truncates to nanoseconds, as Docker Engine does.
pub fn parse_ns(name: &str, text: &str) -> Result<Option<u64>, Invalid> {
    let invalid = || {
        Invalid::bad(format!(
            "{name}: {text:?} is not a time; use a Unix timestamp or an RFC 3339 time"
        ))
    };
    if text.is_empty() || text == "0" {
        return Ok(None);
    }
    if let Ok(time) = DateTime::parse_from_rfc3339(text) {
        let ns = time.timestamp_nanos_opt().and_then(|ns| u64::try_from(ns).ok());
        return ns.map(Some).ok_or_else(invalid);
    }
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    let digits = |part: &str| part.bytes().all(|b| b.is_ascii_digit());
    if !digits(whole) || !digits(fraction) {
        return Err(invalid());
    }
    let seconds: u64 = whole.parse().map_err(|_| invalid())?;
    let nanos: u64 = format!("{fraction:0<9.9}").parse().map_err(|_| invalid())?;
    let ns = seconds.checked_mul(1_000_000_000).and_then(|ns| ns.checked_add(nanos));
    // Reject times that overflow `i64` nanoseconds: no log entry can have such a timestamp.
    ns.filter(|ns| i64::try_from(*ns).is_ok()).map(|ns| (ns > 0).then_some(ns)).ok_or_else(invalid)
}

/// Like [`parse_past_ns`], but with millisecond precision.
pub fn moment(name: &str, text: &str, now: Timestamp) -> Result<Option<Timestamp>, Invalid> {
    Ok(parse_past_ns(name, text, now)?.map(|ns| Timestamp(ns / 1_000_000)))
}

/// Like [`parse_ns`], but also accepts durations before `now` (`10m`, `1h30m`, `0.5s`), and dates
/// and times without a zone, taken as UTC (`2026-11-24`, `2026-11-24T08:00`).
pub fn parse_past_ns(name: &str, text: &str, now: Timestamp) -> Result<Option<u64>, Invalid> {
    match duration_ns(text) {
        Some(ago) => Ok(Some(now.0.saturating_mul(1_000_000).saturating_sub(ago))),
        None => date_ns(text).map_or_else(|| parse_ns(name, text), |ns| Ok(Some(ns))),
    }
}

fn date_ns(text: &str) -> Option<u64> {
    let times = ["%Y-%m-%dT%H:%M:%S%.f", "%Y-%m-%dT%H:%M"];
    let time = times.iter().find_map(|form| NaiveDateTime::parse_from_str(text, form).ok());
    let day = || NaiveDate::parse_from_str(text, "%Y-%m-%d").ok()?.and_hms_opt(0, 0, 0);
    let ns = time.or_else(day)?.and_utc().timestamp_nanos_opt()?;
    u64::try_from(ns).ok()
}

/// Parses a Go duration string into nanoseconds. Returns `None` if the syntax is invalid.
pub fn duration_ns(text: &str) -> Option<u64> {
    const UNITS: [(&str, f64); 7] = [
        ("ns", 1.0),
        ("us", 1e3),
        ("µs", 1e3),
        ("ms", 1e6),
        ("s", 1e9),
        ("m", 60e9),
        ("h", 3600e9),
    ];
    let (mut rest, mut sum) = (text, 0.0);
    while !rest.is_empty() {
        let digits = rest.find(|c: char| !c.is_ascii_digit() && c != '.')?;
        let number: f64 = rest[..digits].parse().ok()?;
        let end =
            rest[digits..].find(|c: char| c.is_ascii_digit()).map_or(rest.len(), |n| digits + n);
        let unit = UNITS.iter().find(|(unit, _)| *unit == &rest[digits..end])?;
        sum += number * unit.1;
        rest = &rest[end..];
    }
    // The cast from float to `u64` saturates, so an enormous duration becomes `u64::MAX`
    // nanoseconds.
    (!text.is_empty()).then_some(sum as u64)
}

/// Formats a duration in words, as Docker does: `About a minute`, `3 days`.
pub fn span(milliseconds: u64) -> String {
    let seconds = milliseconds / 1000;
    let minutes = seconds / 60;
    let hours = (seconds + 1800) / 3600;
    match (seconds, minutes, hours) {
        (0, ..) => "Less than a second".to_owned(),
        (1, ..) => "1 second".to_owned(),
        (s, 0, _) => format!("{s} seconds"),
        (_, 1, _) => "About a minute".to_owned(),
        (_, m, _) if m < 60 => format!("{m} minutes"),
        (_, _, 1) => "About an hour".to_owned(),
        (_, _, h) if h < 48 => format!("{h} hours"),
        (_, _, h) if h < 24 * 7 * 2 => format!("{} days", h / 24),
        (_, _, h) if h < 24 * 30 * 2 => format!("{} weeks", h / 24 / 7),
        (_, _, h) if h < 24 * 365 * 2 => format!("{} months", h / 24 / 30),
        (_, _, h) => format!("{} years", h / 24 / 365),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamp_is_formatted_with_nanoseconds() {
        assert_eq!(show(Timestamp(1_700_000_000_123)), "2023-11-14T22:13:20.123000000Z");
        assert_eq!(show(Timestamp(u64::MAX)), NEVER);
    }

    #[test]
    fn unix_and_rfc3339_timestamps_are_parsed() {
        let ns = 1_700_000_000_500_000_000;
        let long = "1700000000.5000000009999999999";
        for text in ["1700000000.5", "1700000000.500000000", long, "2023-11-14T22:13:20.5Z"] {
            assert_eq!(parse_ns("since", text), Ok(Some(ns)), "{text}");
        }
        assert_eq!(parse_ns("since", "0"), Ok(None));
        for text in ["x", "-1", "1.2.3", "99999999999999999999"] {
            assert!(parse_ns("since", text).is_err(), "{text}");
        }
    }

    #[test]
    fn relative_durations_and_zoneless_dates_are_parsed() {
        let now = Timestamp(1_700_000_000_000);
        let ago = |text| parse_past_ns("until", text, now).map(|ns| ns.unwrap() / 1_000_000_000);
        assert_eq!(ago("1h30m"), Ok(1_700_000_000 - 5400));
        assert_eq!(ago("0.5h"), Ok(1_700_000_000 - 1800));
        assert_eq!(ago("1700000000"), Ok(1_700_000_000));
        assert_eq!(ago("2023-11-14"), Ok(1_699_920_000));
        assert_eq!(ago("2023-11-14T22:13"), Ok(1_699_999_980));
        assert_eq!(ago("2023-11-14T22:13:20"), Ok(1_700_000_000));
        assert_eq!(ago("2023-11-14T22:13:20.5"), Ok(1_700_000_000));
        assert_eq!(ago("2023-11-14T22:13:20Z"), Ok(1_700_000_000));
        for text in ["1x", "h", "1h30", "2023-13-14", "2023-11-14T", "1900-01-01"] {
            assert!(parse_past_ns("until", text, now).is_err(), "{text}");
        }
    }

    #[test]
    fn durations_are_formatted_like_docker() {
        let formatted = |seconds: u64| span(seconds * 1000);
        assert_eq!(formatted(0), "Less than a second");
        assert_eq!(formatted(1), "1 second");
        assert_eq!(formatted(59), "59 seconds");
        assert_eq!(formatted(60), "About a minute");
        assert_eq!(formatted(3599), "59 minutes");
        assert_eq!(formatted(3600), "About an hour");
        assert_eq!(formatted(7200), "2 hours");
        assert_eq!(formatted(3 * 86400), "3 days");
        assert_eq!(formatted(21 * 86400), "3 weeks");
        assert_eq!(formatted(90 * 86400), "3 months");
        assert_eq!(formatted(800 * 86400), "2 years");
    }
}
