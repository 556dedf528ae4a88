//! Parses and formats sizes, durations, CPU counts and timestamps.

use berth_client::view::ResourcesView;
use berth_model::cluster::host::Accelerator;
use berth_model::{Bytes, MilliCpus, notation};
use chrono::{DateTime, SecondsFormat};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::time::Duration;

/// Parses a size flag into bytes: `512m`, `2g`, `1.5GiB`, `100000`. A bare number is bytes.
pub fn parse_bytes(text: &str) -> Result<u64, String> {
    let size = notation::size(text, Bytes(1)).map(|size| size.0);
    size.ok_or_else(|| format!("`{text}` is not a size; write it as 512m, 2g or 1.5GiB"))
}

/// Parses a size flag into MiB. A bare number is MiB.
pub fn parse_mib(text: &str) -> Result<u64, String> {
    let size = notation::size(text, Bytes::mib(1)).map(Bytes::as_mib);
    size.ok_or_else(|| format!("`{text}` is not a size; write it as 512 (MiB) or 2g"))
}

/// Parses a duration flag into seconds. A bare number is seconds.
pub fn parse_seconds<T: TryFrom<u64>>(text: &str) -> Result<T, String> {
    parse_time(text, Duration::from_secs(1), Duration::from_secs(1), "seconds")
}

/// Parses a duration flag into minutes. A bare number is seconds.
pub fn parse_minutes(text: &str) -> Result<u32, String> {
    parse_time(text, Duration::from_secs(1), Duration::from_secs(60), "minutes").and_then(positive)
}

/// Parses a duration flag into days. A bare number is days.
pub fn parse_days(text: &str) -> Result<u32, String> {
    let day = Duration::from_secs(86_400);
    parse_time(text, day, day, "days").and_then(positive)
}

pub fn parse_positive_seconds(text: &str) -> Result<u64, String> {
    parse_seconds(text).and_then(positive)
}

fn positive<T: Default + PartialEq>(count: T) -> Result<T, String> {
    if count == T::default() {
        Err("the duration must be more than zero".to_owned())
    } else {
        Ok(count)
    }
}

fn parse_time<T: TryFrom<u64>>(
    text: &str,
    bare_unit: Duration,
    unit: Duration,
    units: &str,
) -> Result<T, String> {
    let time = notation::duration(text, bare_unit)
        .ok_or_else(|| format!("`{text}` is not a duration; write it as 30s, 10m, 1h30m or 1d"))?;
    if !time.as_nanos().is_multiple_of(unit.as_nanos()) {
        return Err(format!("`{text}` is not a whole number of {units}"));
    }
    T::try_from(time.as_secs() / unit.as_secs()).map_err(|_| format!("`{text}` is too long"))
}

/// Parses a CPU count such as `2` or `0.5` into thousandths of a CPU.
pub fn parse_cpus(text: &str) -> Result<u64, String> {
    match parse_thousandths(text) {
        Some(millis) if millis > 0 => Ok(millis),
        Some(_) | None => Err(format!("`{text}` is not a number of CPUs; write it as 2 or 0.5")),
    }
}

/// Parses a decimal with up to three places into thousandths, exactly and without rounding.
fn parse_thousandths(text: &str) -> Option<u64> {
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    let digits = |text: &str| text.bytes().all(|byte| byte.is_ascii_digit());
    if whole.is_empty() || fraction.len() > 3 || !digits(whole) || !digits(fraction) {
        return None;
    }
    let fraction: u64 = format!("{fraction:0<3}").parse().ok()?;
    whole.parse::<u64>().ok()?.checked_mul(1000)?.checked_add(fraction)
}

/// Parses an enum flag by its serialized name in the API.
pub fn parse_word<T: DeserializeOwned>(text: &str) -> Result<T, String> {
    serde_json::from_value(text.into()).map_err(|error| error.to_string())
}

/// Returns the serialized name of an enum value. Inverse of [`parse_word`].
pub fn word(value: &impl Serialize) -> String {
    let serialized = serde_json::to_value(value).unwrap_or_default();
    serialized.as_str().unwrap_or_default().to_owned()
}

/// Formats milliseconds as seconds: `6.10 s`.
pub fn seconds(ms: u64) -> String {
    format!("{}.{:02} s", ms / 1000, ms % 1000 / 10)
}

pub fn bytes(bytes: u64) -> String {
    Bytes(bytes).to_string()
}

/// Formats thousandths of a CPU as a plain number.
pub fn cpus(millis: u64) -> String {
    let text = MilliCpus(millis).to_string();
    text.trim_end_matches(" cpu").to_owned()
}

/// Formats milliseconds since 1970 as RFC 3339, in UTC: `2026-11-24T08:00:00.123Z`.
pub fn time(at_ms: u64) -> String {
    let time = i64::try_from(at_ms).ok().and_then(DateTime::from_timestamp_millis);
    // A time outside the calendar's range is shown as the raw number.
    time.map_or(at_ms.to_string(), |time| time.to_rfc3339_opts(SecondsFormat::Millis, true))
}

/// Formats CPU and memory, each as `used / total`.
pub fn of(used: &ResourcesView, total: &ResourcesView) -> [String; 2] {
    [
        format!("{} / {}", cpus(used.cpu_millis), cpus(total.cpu_millis)),
        format!("{} / {}", bytes(used.memory_bytes), bytes(total.memory_bytes)),
    ]
}

pub const fn accelerator(accelerator: Accelerator) -> &'static str {
    match accelerator {
        Accelerator::Kvm => "kvm",
        Accelerator::Tcg => "tcg",
        Accelerator::Simulated => "simulated",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_parsed_like_docker() {
        for (text, bytes) in [
            ("100", 100),
            ("512m", 512 << 20),
            ("512MiB", 512 << 20),
            ("512MB", 512 << 20),
            ("2g", 2 << 30),
            ("1.5GiB", 3 << 29),
            ("64k", 64 << 10),
            ("7b", 7),
        ] {
            assert_eq!(parse_bytes(text), Ok(bytes), "{text}");
        }
        for text in ["", "m", "-1", "1x", "1..2", "99999999999t"] {
            assert!(parse_bytes(text).is_err(), "{text}");
        }
    }

    #[test]
    fn bare_number_uses_default_unit_of_flag() {
        for (text, minutes) in [("5m", 5), ("1h30m", 90), ("1d", 1440), ("120", 2)] {
            assert_eq!(parse_minutes(text), Ok(minutes), "{text}");
        }
        for text in ["90s", "0m", "", "99999999999d"] {
            assert!(parse_minutes(text).is_err(), "{text}");
        }
        assert_eq!(["90", "1m30s", "0"].map(parse_seconds::<u32>), [90, 90, 0].map(Ok));
        assert!(parse_seconds::<u32>("1.5s").is_err() && parse_positive_seconds("0").is_err());
        assert_eq!(["14", "2w"].map(parse_days), [14, 14].map(Ok));
        assert_eq!(["2048", "2 GiB"].map(parse_mib), [2048, 2048].map(Ok));
    }

    #[test]
    fn timestamp_is_formatted_as_rfc3339() {
        assert_eq!(time(1_795_507_200_123), "2026-11-24T08:00:00.123Z");
        assert_eq!(time(u64::MAX), u64::MAX.to_string());
    }

    #[test]
    fn cpu_counts_are_exact_to_thousandths() {
        assert_eq!(parse_cpus("2"), Ok(2000));
        assert_eq!(parse_cpus("0.5"), Ok(500));
        assert_eq!(parse_cpus("1.125"), Ok(1125));
        for text in ["0", "0.0", "1.1234", ".5", "two", "-1", ""] {
            assert!(parse_cpus(text).is_err(), "{text}");
        }
        assert_eq!(cpus(1500), "1.500");
        assert_eq!(cpus(2000), "2");
    }
}
