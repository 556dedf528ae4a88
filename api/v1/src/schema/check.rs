//! Validates a body against a compiled schema.

use super::node::Node;
use super::walk::{JsonPathSegment, Seed, ValidationState, as_integer};
use serde::de::DeserializeSeed as _;
use serde_json::Value;

/// Why a body is invalid.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ValidationError {
    /// The body is not JSON, or is nested too deeply.
    Syntax(String),
    /// The body is JSON, but the value at path `at` violates the schema.
    Schema { at: String, what: String },
}

/// How the integers in a valid request body are written: as plain digits, or with a fraction or
/// exponent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Numbers {
    Plain,
    /// Some integers are written as `3.0` or `3e0`. JSON Schema accepts these, but not every
    /// deserializer does: see [`plain`].
    Fractional,
}

/// Validates the JSON `body` against the schema `node`.
pub fn check(node: &Node, body: &[u8]) -> Result<Numbers, ValidationError> {
    let state = ValidationState::default();
    let mut json = serde_json::Deserializer::from_slice(body);
    let seed = Seed { node, state: &state, depth: 0 };
    let walked = seed.deserialize(&mut json).and_then(|()| json.end());
    let Err(error) = walked else {
        return Ok(match state.fractional.get() {
            true => Numbers::Fractional,
            false => Numbers::Plain,
        });
    };
    Err(match state.what.into_inner() {
        Some(what) => {
            let mut segments = state.at.into_inner();
            segments.reverse();
            ValidationError::Schema { at: format_path(&segments), what }
        }
        None => ValidationError::Syntax(error.to_string()),
    })
}

/// Rewrites a valid body so that its integers have no fraction or exponent.
pub fn plain(body: &[u8]) -> Result<Vec<u8>, serde_json::Error> {
    let mut value: Value = serde_json::from_slice(body)?;
    normalize_integers(&mut value);
    serde_json::to_vec(&value)
}

fn normalize_integers(value: &mut Value) {
    match value {
        Value::Number(number) => {
            if let Some(integer) = number.as_f64().filter(|_| number.is_f64()).and_then(as_integer)
            {
                *value = Value::from(integer);
            }
        }
        Value::Array(all) => all.iter_mut().for_each(normalize_integers),
        Value::Object(map) => map.values_mut().for_each(normalize_integers),
        Value::Null | Value::Bool(_) | Value::String(_) => {}
    }
}

fn format_path(segments: &[JsonPathSegment]) -> String {
    let mut text = String::new();
    for segment in segments {
        match segment {
            JsonPathSegment::Member(name) => {
                if !text.is_empty() {
                    text.push('.');
                }
                text.push_str(name);
            }
            JsonPathSegment::Item(position) => text.push_str(&format!("[{position}]")),
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::schema::compile;
    use crate::schema::node::Types;
    use berth_model::view::{ContainerVmRequest, PlacementRequest, PolicyRequest, RuleRequest};
    use schemars::{JsonSchema, SchemaGenerator};

    fn validate<T: JsonSchema>(body: &str) -> Result<(), String> {
        let mut generator = SchemaGenerator::default();
        let schema = generator.subschema_for::<T>();
        let definitions = generator.definitions().clone();
        let node = compile(schema.as_value(), &definitions).unwrap();
        check(&node, body.as_bytes()).map(drop).map_err(|validate| match validate {
            ValidationError::Syntax(text) => format!("syntax: {text}"),
            ValidationError::Schema { at, what } => format!("{at}: {what}"),
        })
    }

    #[test]
    fn valid_bodies_pass_validation() {
        let body = r#"{"image":"busybox:1","demand":{"cpu_millis":500},"labels":{"app":"x"}}"#;
        assert_eq!(validate::<ContainerVmRequest>(body), Ok(()));
        let body = r#"{"name":"r","rule":{"scope":"host","kind":"apart"}}"#;
        assert_eq!(validate::<RuleRequest>(body), Ok(()));
        let body = r#"{"batch":[{"demand":{}},{}],"reserve":true,"hold_seconds":null}"#;
        assert_eq!(validate::<PlacementRequest>(body), Ok(()));
        let body = r#"{"admission":{"mode":"off"},"strategy":"pack"}"#;
        assert_eq!(validate::<PolicyRequest>(body), Ok(()));
        assert_eq!(validate::<PolicyRequest>(r#"{"admission":null}"#), Ok(()));
    }

    #[test]
    fn first_violation_is_reported_with_json_path() {
        let placement = |body: &str| validate::<PlacementRequest>(body).unwrap_err();
        assert_eq!(
            placement(r#"{"batch":[{},{"demand":{"cpu_millis":0}}]}"#),
            "batch[1].demand.cpu_millis: expected a number from 1 to 1024000, not 0"
        );
        assert!(
            placement(r#"{"gang":[{"demand":{"cpus":1}}]}"#)
                .starts_with("gang[0].demand: unknown field `cpus`")
        );
        assert_eq!(placement("{}"), ": expected exactly one of request, batch, gang, found 0");
        assert!(placement(r#"{"request":{},"gang":[]}"#).contains("at least 1 items"));
        assert_eq!(
            placement(r#"{"request":{"labels":{"a":1}}}"#),
            "request.labels.a: expected string, found number"
        );
        assert!(placement(r#"{"request":{"labels":{"":"x"}}}"#).starts_with("request.labels"));
        assert_eq!(
            placement(r#"{"request":{},"request":{}}"#),
            "request: the field is given twice"
        );
        assert_eq!(placement(r#"{"request":null}"#), "request: expected object, found null");
        assert!(placement("{").starts_with("syntax:"));
    }

    #[test]
    fn tagged_variants_are_validated_by_tag() {
        let rule = |rule: &str| {
            validate::<RuleRequest>(&format!(r#"{{"name":"r","rule":{rule}}}"#)).unwrap_err()
        };
        assert!(rule(r#"{"kind":"beside"}"#).starts_with("rule.kind: expected one of together"));
        assert!(rule(r#"{"kind":"apart","scope":"rack"}"#).starts_with("rule.scope: expected a"));
        assert_eq!(
            rule(r#"{"kind":"at-most","scope":"host","count":0}"#),
            "rule.count: expected a number from 1 to 1000000, not 0"
        );
        assert!(rule(r#"{"kind":"apart","scope":"host","x":1}"#).contains("unknown field `x`"));
        assert_eq!(rule(r#"{"kind":"apart"}"#), "rule: `scope` is missing");
        assert!(rule(r#"{"kind":"apart","kind":"apart"}"#).contains("`kind` is given twice"));
        assert_eq!(rule("3"), "rule: expected object, found number");
    }

    #[test]
    fn nesting_depth_is_bounded() {
        let deep = format!("{}1{}", "[".repeat(100), "]".repeat(100));
        let node = Node { types: Types::ANY, ..Node::default() };
        let Err(ValidationError::Syntax(text)) = check(&node, deep.as_bytes()) else { panic!() };
        assert!(text.contains("deeper than 32"), "{text}");
        let fits = format!("{}1{}", "[".repeat(32), "]".repeat(32));
        assert_eq!(check(&node, fits.as_bytes()), Ok(Numbers::Plain));
    }

    #[test]
    fn integer_may_be_written_with_fraction_or_exponent() {
        let node = Node { types: Types::ANY, maximum: Some(5), ..Node::default() };
        let body = b"[3.0, 4e0, 5]";
        let list = Node { types: Types::ARRAY, items: Some(Box::new(node)), ..Node::default() };
        assert_eq!(check(&list, body), Ok(Numbers::Fractional));
        assert_eq!(plain(body).unwrap(), b"[3,4,5]");
        assert!(check(&list, b"[6.0]").is_err());
        assert!(check(&list, b"[0.5]").is_err());
    }
}
