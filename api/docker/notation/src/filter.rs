//! `filters` of list endpoints: `{"label":{"a=b":true}}`, or the older `{"label":["a=b"]}`.

use super::{Invalid, time};
use berth_model::Timestamp;
use serde_json::Value;
use std::collections::BTreeMap;

/// Filter values by filter name. An item must match at least one value of every filter.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Filters {
    by_name: BTreeMap<String, Vec<String>>,
}

impl Filters {
    /// Parses the `filters` parameter. Rejects a filter whose name is not in `known`.
    pub fn parse(text: &str, known: &[&str]) -> Result<Self, Invalid> {
        if text.is_empty() {
            return Ok(Self::default());
        }
        let malformed = || Invalid::bad(format!("invalid filter: {text} is not a map of filters"));
        let Ok(Value::Object(names)) = serde_json::from_str(text) else { return Err(malformed()) };
        let mut by_name = BTreeMap::new();
        for (name, values) in names {
            if !known.contains(&name.as_str()) {
                return Err(Invalid::bad(format!(
                    "invalid filter '{name}': supported filters: {}",
                    known.join(", ")
                )));
            }
            let values: Option<Vec<String>> = match values {
                Value::Array(items) => {
                    items.into_iter().map(|item| item.as_str().map(str::to_owned)).collect()
                }
                Value::Object(members) => members
                    .into_iter()
                    .filter(|(_, on)| on != &Value::Bool(false))
                    .map(|(value, on)| on.is_boolean().then_some(value))
                    .collect(),
                Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => None,
            };
            let values = values.ok_or_else(malformed)?;
            if !values.is_empty() {
                by_name.insert(name, values);
            }
        }
        Ok(Self { by_name })
    }

    pub fn add(&mut self, name: &str, value: &str) {
        self.by_name.entry(name.to_owned()).or_default().push(value.to_owned());
    }

    /// Returns the values of filter `name`, or an empty slice if it is not set.
    pub fn values(&self, name: &str) -> &[String] {
        self.by_name.get(name).map_or(&[], Vec::as_slice)
    }

    /// Returns true if filter `name` is not set or one of its values matches.
    pub fn pass(&self, name: &str, matches: impl Fn(&str) -> bool) -> bool {
        let values = self.values(name);
        values.is_empty() || values.iter().any(|value| matches(value))
    }

    /// Returns true if `labels` match every value of the `label` filter and no value of the
    /// `label!` filter. Each value is `key` or `key=value`. This differs from other filters, which
    /// pass if any one value matches.
    pub fn pass_labels(&self, labels: &BTreeMap<String, String>) -> bool {
        let has = |wanted: &String| match wanted.split_once('=') {
            Some((key, value)) => labels.get(key).is_some_and(|found| found == value),
            None => labels.contains_key(wanted),
        };
        self.values("label").iter().all(has) && !self.values("label!").iter().any(has)
    }

    /// Parses the single value of a boolean filter: `true`, `1`, `false` or `0`.
    pub fn boolean(&self, name: &str) -> Result<Option<bool>, Invalid> {
        match self.values(name) {
            [] => Ok(None),
            [one] => match one.as_str() {
                "true" | "1" => Ok(Some(true)),
                "false" | "0" => Ok(Some(false)),
                other => Err(Invalid::bad(format!("invalid filter '{name}={other}'"))),
            },
            [..] => Err(Invalid::bad(format!("invalid filter '{name}': specify one value"))),
        }
    }

    /// Parses the `until` filter of a prune into nanoseconds since 1970. The value `0` is the time
    /// 1970 and does not disable the filter, so it prunes nothing.
    pub fn until(&self, now: Timestamp) -> Result<Option<u64>, Invalid> {
        match self.values("until") {
            [] => Ok(None),
            [one] if one.is_empty() => {
                Err(Invalid::bad("the until filter needs a time or a duration"))
            }
            [one] => Ok(Some(time::parse_past_ns("until", one, now)?.unwrap_or(0))),
            [..] => Err(Invalid::bad("more than one until filter specified")),
        }
    }

    pub fn is_given(&self, name: &str) -> bool {
        self.by_name.contains_key(name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn map_and_list_forms_parse_identically() {
        let new = Filters::parse(r#"{"label":{"a=b":true,"c":true}}"#, &["label"]).unwrap();
        let old = Filters::parse(r#"{"label":["a=b","c"]}"#, &["label"]).unwrap();
        assert_eq!(new, old);
        let labels = |pairs: &[(&str, &str)]| {
            pairs.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect()
        };
        assert!(new.pass_labels(&labels(&[("a", "b"), ("c", "d")])));
        assert!(!new.pass_labels(&labels(&[("a", "b")])));
        assert!(!new.pass_labels(&labels(&[("a", "x"), ("c", "d")])));
    }

    #[test]
    fn unknown_or_malformed_filter_is_refused() {
        let refused = Filters::parse(r#"{"frob":["x"]}"#, &["label"]).unwrap_err();
        assert!(refused.to_string().starts_with("invalid filter 'frob'"), "{refused}");
        assert!(Filters::parse("[]", &["label"]).is_err());
        assert!(Filters::parse(r#"{"label":7}"#, &["label"]).is_err());
    }

    #[test]
    fn unset_filter_matches_everything() {
        let none = Filters::parse("{}", &[]).unwrap();
        assert!(none.pass("id", |_| false) && none.pass_labels(&BTreeMap::new()));
        assert_eq!(none.boolean("dangling"), Ok(None));
    }
}
