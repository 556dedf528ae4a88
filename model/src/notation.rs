//! Parses human-readable sizes, rates and durations, and escapes user text for safe printing.
//!
//! A quantity is a decimal number, optional spaces and a unit. Results are rounded down to a byte
//! or a nanosecond. The caller chooses the unit of a bare number.

use crate::units::Bytes;
use std::time::Duration;

/// Parses a size such as `2 GiB`, `512Mi`, `1.5g` or `10GB`. As in Docker, units are
/// case-insensitive powers of 1,024.
pub fn size(text: &str, bare: Bytes) -> Option<Bytes> {
    bytes(text, 1024, bare.0).map(Bytes)
}

/// Parses a rate in bytes per second. Like [`size`], but `k`, `M` and `G` without an `i` are powers
/// of 1,000. `/s` may follow.
pub fn rate(text: &str) -> Option<u64> {
    bytes(text.strip_suffix("/s").unwrap_or(text), 1000, 1)
}

fn bytes(text: &str, base: u64, bare: u64) -> Option<u64> {
    let (number, unit) = split_number(text.trim());
    let unit = unit.to_ascii_lowercase();
    if unit.is_empty() {
        return scaled(number, bare);
    }
    let prefix = unit.strip_suffix('b').unwrap_or(&unit);
    let binary = prefix.strip_suffix('i').filter(|prefix| !prefix.is_empty());
    let (prefix, base) = binary.map_or((prefix, base), |prefix| (prefix, 1024));
    let power = ["", "k", "m", "g", "t", "p"].iter().position(|known| *known == prefix)?;
    scaled(number, base.pow(power as u32))
}

const SECOND: u64 = 1_000_000_000;
/// Time units and their lengths in nanoseconds. Units are case-sensitive, because `M` could mean
/// months.
const TIME_UNITS: [(&[&str], u64); 6] = [
    (&["ms"], SECOND / 1000),
    (&["s", "sec", "second", "seconds"], SECOND),
    (&["m", "min", "minute", "minutes"], 60 * SECOND),
    (&["h", "hour", "hours"], 3600 * SECOND),
    (&["d", "day", "days"], 86_400 * SECOND),
    (&["w", "week", "weeks"], 7 * 86_400 * SECOND),
];

/// Parses a duration such as `90s`, `1h30m`, `1.5h`, `6.10 s` or `2 days`.
pub fn duration(text: &str, bare: Duration) -> Option<Duration> {
    let mut rest = text.trim();
    if let (number, "") = split_number(rest) {
        return scaled(number, u64::try_from(bare.as_nanos()).ok()?).map(Duration::from_nanos);
    }
    let mut sum = 0_u64;
    while !rest.is_empty() {
        let (number, after) = split_number(rest);
        let end = after.find(|c: char| !c.is_ascii_alphabetic()).unwrap_or(after.len());
        let (_, unit) = TIME_UNITS.iter().find(|(names, _)| names.contains(&&after[..end]))?;
        sum = sum.checked_add(scaled(number, *unit)?)?;
        rest = after[end..].trim_start();
    }
    Some(Duration::from_nanos(sum))
}

fn split_number(text: &str) -> (&str, &str) {
    let text = text.strip_prefix('+').unwrap_or(text);
    let end = text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len());
    (&text[..end], text[end..].trim_start())
}

/// Multiplies the decimal `number` by `unit`, without floating-point error.
fn scaled(number: &str, unit: u64) -> Option<u64> {
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let digits: u128 = format!("{whole}{fraction}").parse().ok()?;
    let divisor = 10_u128.checked_pow(u32::try_from(fraction.len()).ok()?)?;
    u64::try_from(digits.checked_mul(unit.into())? / divisor).ok()
}

/// Returns `text` as one line that is safe to print on a terminal. Control characters and
/// bidirectional formatting characters are escaped as in JSON.
pub fn escape_line(text: &str) -> String {
    escape(text, |c| {
        c.is_control() || matches!(c, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
    })
}

/// Escapes control characters other than line feeds. Escaping JSON or YAML text does not change its
/// meaning.
pub fn escape_lines(text: &str) -> String {
    escape(text, |c| c.is_control() && c != '\n')
}

fn escape(text: &str, is_unsafe: impl Fn(char) -> bool) -> String {
    let mut safe = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            _ if !is_unsafe(c) => safe.push(c),
            '\n' => safe.push_str("\\n"),
            '\r' => safe.push_str("\\r"),
            '\t' => safe.push_str("\\t"),
            _ => safe.push_str(&format!("\\u{:04x}", u32::from(c))),
        }
    }
    safe
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_powers_of_1024_in_every_spelling() {
        for (texts, bytes) in [
            (&["2g", "2G", "2GB", "2Gi", "2GiB", "2 GiB", " 2 gib ", "2048m", "+2g"][..], 2 << 30),
            (&["1.5g", "1536Mi", "1.500 GiB"], 3 << 29),
            (&[".5k", "0.5k", "512b", "512 B"], 512),
            (&["3", "3.", "3m"], 3 << 20),
        ] {
            for text in texts {
                assert_eq!(size(text, Bytes::mib(1)), Some(Bytes(bytes)), "{text}");
            }
        }
        for text in ["", "g", ".", "-1", "1x", "1i", "1..2", "1,5g", "1 0", "1e3", "1g1m", "99999p"]
        {
            assert_eq!(size(text, Bytes(1)), None, "{text}");
        }
    }

    #[test]
    fn printed_size_parses_back() {
        for bytes in [0, 1023, 1 << 10, 3 << 19, 512 << 20, 5 << 39] {
            assert_eq!(size(&Bytes(bytes).to_string(), Bytes::ZERO), Some(Bytes(bytes)));
        }
    }

    #[test]
    fn rates_are_decimal_unless_unit_is_binary() {
        assert_eq!(
            ["10M", "1.5 mb/s", "1MiB/s"].map(rate),
            [10_000_000, 1_500_000, 1 << 20].map(Some)
        );
    }

    #[test]
    fn duration_components_are_summed() {
        let read = |text| duration(text, Duration::from_secs(1)).map(|time| time.as_millis());
        for text in
            ["5400", "5400s", "90m", "1h30m", "1h 30m", "1.5h", "90 min", "1 hour 30 minutes"]
        {
            assert_eq!(read(text), Some(5_400_000), "{text}");
        }
        assert_eq!(["6.10 s", "250ms", "1w", "0"].map(read), [6100, 250, 604_800_000, 0].map(Some));
        for text in ["", "h", "1h30", "1M", "-5s", "1:30", "1h,30m", "99999999999d"] {
            assert_eq!(read(text), None, "{text}");
        }
    }

    #[test]
    fn only_control_characters_are_escaped() {
        let text = "é\x1b[2J\r\u{9b}\u{202e}\n";
        assert_eq!(escape_line(text), r"é\u001b[2J\r\u009b\u202e\n");
        assert_eq!(escape_lines(text), "é\\u001b[2J\\r\\u009b\u{202e}\n");
    }
}
