//! Rejects the lossy conversions of the `config` crate, which reads `true` and `1.4` as the number
//! 1, and 5 as `true`.
//!
//! The crate has no strict mode, and strings from the environment do need converting. So each
//! suspect value is replaced in turn by a probe string, and the resulting error reveals the type of
//! its key.

use config::{ConfigError, Value, ValueKind};
use serde::de::DeserializeOwned;

const INTEGER: &str = "an integer";
const FLOAT: &str = "a floating point";
const BOOLEAN: &str = "a boolean";
const PROBE: &str = "probe";

pub fn check<C: DeserializeOwned>(root: &Value) -> Result<(), String> {
    for leaf in 0.. {
        let mut probed = root.clone();
        let Some((key, value)) = leaves(&mut probed, String::new()).into_iter().nth(leaf) else {
            break;
        };
        let lossy = lossy_types(&value.kind);
        if lossy.is_empty() {
            continue;
        }
        let original = std::mem::replace(value, PROBE.into());
        let expected = probed.try_deserialize::<C>().err().and_then(|error| expected_type(&error));
        match expected.filter(|expected| lossy.contains(expected)) {
            Some(BOOLEAN) => {
                return Err(format!("`{key}` is {original}, but must be true or false"));
            }
            Some(INTEGER) => {
                return Err(format!("`{key}` is {original}, but must be a whole number"));
            }
            Some(_) => return Err(format!("`{key}` is {original}, but must be a number")),
            None => {}
        }
    }
    Ok(())
}

/// Returns all scalar values with their dotted keys, sorted by key.
fn leaves(value: &mut Value, key: String) -> Vec<(String, &mut Value)> {
    if !matches!(value.kind, ValueKind::Table(_) | ValueKind::Array(_)) {
        return vec![(key, value)];
    }
    let dot = if key.is_empty() { "" } else { "." };
    let members: Vec<(String, &mut Value)> = match &mut value.kind {
        ValueKind::Table(table) => {
            table.iter_mut().map(|(name, it)| (format!("{key}{dot}{name}"), it)).collect()
        }
        ValueKind::Array(items) => {
            items.iter_mut().enumerate().map(|(at, it)| (format!("{key}[{at}]"), it)).collect()
        }
        ValueKind::Nil
        | ValueKind::Boolean(_)
        | ValueKind::I64(_)
        | ValueKind::I128(_)
        | ValueKind::U64(_)
        | ValueKind::U128(_)
        | ValueKind::Float(_)
        | ValueKind::String(_) => Vec::new(),
    };
    let mut found: Vec<_> = members.into_iter().flat_map(|(key, it)| leaves(it, key)).collect();
    found.sort_by(|one, other| one.0.cmp(&other.0));
    found
}

/// Returns the target types for which the `config` crate would accept this value with a lossy
/// conversion, such as `1.4` to an integer.
fn lossy_types(kind: &ValueKind) -> &'static [&'static str] {
    const BOOLEAN_WORDS: [&str; 6] = ["true", "on", "yes", "false", "off", "no"];
    match kind {
        ValueKind::Boolean(_) => &[INTEGER, FLOAT],
        ValueKind::String(text) if BOOLEAN_WORDS.contains(&&*text.to_lowercase()) => {
            &[INTEGER, FLOAT]
        }
        ValueKind::Float(number) if number.fract() != 0.0 || *number < 0.0 => &[INTEGER, BOOLEAN],
        ValueKind::I64(0 | 1) | ValueKind::String(_) => &[],
        ValueKind::Float(_) | ValueKind::I64(_) => &[BOOLEAN],
        ValueKind::Nil
        | ValueKind::I128(_)
        | ValueKind::U64(_)
        | ValueKind::U128(_)
        | ValueKind::Table(_)
        | ValueKind::Array(_) => &[],
    }
}

fn expected_type(error: &ConfigError) -> Option<&'static str> {
    if let ConfigError::At { error, .. } = error {
        return expected_type(error);
    }
    let ConfigError::Type { unexpected, expected, .. } = error else { return None };
    unexpected.to_string().contains(PROBE).then_some(*expected)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(serde::Deserialize, Default)]
    #[serde(default)]
    struct Sample {
        count: u32,
        ratio: f64,
        flag: bool,
        name: String,
        inner: Vec<Sample>,
    }

    fn checked(text: &str) -> Result<(), String> {
        let source = config::File::from_str(text, config::FileFormat::Toml);
        check::<Sample>(&config::Config::builder().add_source(source).build().unwrap().cache)
    }

    #[test]
    fn lossy_conversion_is_refused_with_key_name() {
        for (text, refusal) in [
            ("count = true", "`count` is true, but must be a whole number"),
            ("count = 'yes'", "`count` is yes, but must be a whole number"),
            ("count = -2.0", "`count` is -2, but must be a whole number"),
            ("ratio = false", "`ratio` is false, but must be a number"),
            ("flag = 5", "`flag` is 5, but must be true or false"),
            (
                "flag = true\n[[inner]]\ncount = 1.4",
                "`inner[0].count` is 1.4, but must be a whole number",
            ),
        ] {
            assert_eq!(checked(text), Err(refusal.to_owned()));
        }
    }

    #[test]
    fn lossless_conversions_are_accepted() {
        for text in
            ["count = '5'", "count = 5.0", "ratio = 2", "flag = 'on'", "flag = 1", "name = 1.4"]
        {
            assert_eq!(checked(text), Ok(()), "{text}");
        }
    }
}
