//! The outcome that a scenario demands under `expect`; `scenarios/README.md` describes the format.
//!
//! Guarantees: the comparison is exhaustive. An event that is not listed fails the scenario, and so does a
//! service that runs at the end and is not listed. Does not: order the events of different subjects.

use super::scenario::{Event, Layout};
use serde::Deserialize;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Expectation {
    /// The expected events, keyed by service or host name. Each list is complete and in
    /// chronological order.
    events: BTreeMap<String, Vec<Pattern>>,
    /// The services expected to run at the end of the scenario, each with its allowed hosts,
    /// written as `h1|h2`.
    running: BTreeMap<String, String>,
}

/// An expected event, written as `WHAT HOST... [at FROM..TO]`. A host may be a choice such as
/// `h1|h2`.
#[derive(Clone, Debug, Deserialize)]
#[serde(try_from = "String")]
struct Pattern {
    text: String,
    words: Vec<String>,
    seconds: RangeInclusive<u64>,
}

impl Expectation {
    /// Compares a scenario's actual events and final `layout` (the host of each running service)
    /// with this expectation. The error describes the first mismatch.
    pub fn check(&self, events: &[Event], layout: &Layout) -> Result<(), String> {
        let seen = events.iter().filter_map(|event| event.names.first());
        for subject in seen.chain(self.events.keys()).collect::<BTreeSet<_>>() {
            let actual: Vec<&Event> =
                events.iter().filter(|event| event.has_subject(subject)).collect();
            let expected = self.events.get(subject).map_or(&[][..], Vec::as_slice);
            let mut pairs = expected.iter().zip(&actual);
            if expected.len() != actual.len() || !pairs.all(|(one, event)| one.matches(event)) {
                let expected: Vec<&String> = expected.iter().map(|one| &one.text).collect();
                let actual: Vec<String> = actual.into_iter().map(describe).collect();
                return Err(format!("{subject}: expected {expected:?}, got {actual:?}"));
            }
        }
        for service in layout.keys().chain(self.running.keys()) {
            match (self.running.get(service), layout.get(service)) {
                (Some(choice), Some(host)) if allows(choice, host) => {}
                (expected, actual) => {
                    let [expected, actual] =
                        [expected, actual].map(|host| host.map_or("no host", String::as_str));
                    return Err(format!("{service}: expected on {expected}, ends on {actual}"));
                }
            }
        }
        Ok(())
    }
}

impl Pattern {
    fn matches(&self, event: &Event) -> bool {
        self.seconds.contains(&event.second)
            && self.words.len() == words(event).count()
            && self.words.iter().zip(words(event)).all(|(choice, word)| allows(choice, word))
    }
}

impl TryFrom<String> for Pattern {
    type Error = String;

    fn try_from(text: String) -> Result<Pattern, String> {
        let range = |range: &str| {
            let (from, to) = range.split_once("..")?;
            Some(from.parse().ok()?..=to.parse().ok()?)
        };
        let (words, seconds) = match text.split_once(" at ") {
            Some((words, seconds)) => (words, range(seconds)),
            None => (text.as_str(), Some(0..=u64::MAX)),
        };
        let seconds =
            seconds.ok_or_else(|| format!("`{text}`: write the time as `at FROM..TO`"))?;
        let words = words.split_whitespace().map(str::to_owned).collect();
        Ok(Pattern { text, words, seconds })
    }
}

/// Returns the event's kind and hosts, without the service or host that the event is about.
fn words(event: &Event) -> impl Iterator<Item = &str> {
    std::iter::once(&event.what).chain(event.names.iter().skip(1)).map(String::as_str)
}

fn describe(event: &Event) -> String {
    format!("{} at {}", words(event).collect::<Vec<_>>().join(" "), event.second)
}

fn allows(choice: &str, word: &str) -> bool {
    choice.split('|').any(|one| one == word)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, from_value, json};

    fn check(events: Value, layout: Value) -> Result<(), String> {
        let expectation: Expectation = from_value(json!({
            "events": {"h1": ["fenced"], "db": ["started h2|h3 at 30..35"]},
            "running": {"db": "h2|h3"},
        }))
        .unwrap();
        expectation.check(&from_value::<Vec<Event>>(events).unwrap(), &from_value(layout).unwrap())
    }

    #[test]
    fn expectation_fails_on_missing_extra_mistimed_or_misplaced_event() {
        let fenced = json!([29, "fenced", "h1"]);
        let started = |second: u64, host: &str| json!([second, "started", "db", host]);
        let check = |events| check(events, json!({"db": "h2"}));
        assert_eq!(check(json!([fenced, started(30, "h2")])), Ok(()));
        assert_eq!(check(json!([fenced, started(35, "h3")])), Ok(()));
        assert_eq!(
            check(json!([fenced, started(36, "h2")])).unwrap_err(),
            r#"db: expected ["started h2|h3 at 30..35"], got ["started h2 at 36"]"#
        );
        for wrong in [
            json!([fenced, started(29, "h2")]),
            json!([fenced, started(30, "h1")]),
            json!([fenced, [30, "stopped", "db", "h2"]]),
            json!([fenced, [30, "started", "db"]]),
            json!([fenced]),
            json!([started(30, "h2")]),
            json!([fenced, started(30, "h2"), started(31, "h2")]),
            json!([fenced, started(30, "h2"), [40, "fenced", "h3"]]),
        ] {
            assert!(check(wrong.clone()).is_err(), "{wrong}");
        }
    }

    #[test]
    fn final_service_placement_must_match_expectation_exactly() {
        let check =
            |layout| check(json!([[29, "fenced", "h1"], [30, "started", "db", "h2"]]), layout);
        assert_eq!(check(json!({"db": "h3"})), Ok(()));
        assert_eq!(check(json!({"db": "h1"})).unwrap_err(), "db: expected on h2|h3, ends on h1");
        assert_eq!(check(json!({})).unwrap_err(), "db: expected on h2|h3, ends on no host");
        let extra = check(json!({"db": "h2", "web": "h2"}));
        assert_eq!(extra.unwrap_err(), "web: expected on no host, ends on h2");
    }

    #[test]
    fn malformed_time_range_is_rejected() {
        for text in ["fenced at 30", "fenced at 30..", "fenced at soon"] {
            assert!(Pattern::try_from(text.to_owned()).unwrap_err().contains("FROM..TO"), "{text}");
        }
    }
}
