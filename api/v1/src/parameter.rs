//! Path, query and header parameters. One definition both validates and documents each.

use super::errors::Problem;
use super::schema::SchemaOf;
use regex_lite::Regex;
use serde_json::{Value, json};

/// One parameter of an operation.
#[derive(Clone, Copy)]
pub struct Parameter {
    pub name: &'static str,
    pub place: ParameterLocation,
    pub shape: ParameterType,
    pub summary: &'static str,
    pub example: Option<&'static str>,
    pub is_required: bool,
}

/// Where a parameter appears in a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ParameterLocation {
    Path,
    Query,
    Header,
}

impl ParameterLocation {
    pub const fn name(self) -> &'static str {
        match self {
            ParameterLocation::Path => "path",
            ParameterLocation::Query => "query",
            ParameterLocation::Header => "header",
        }
    }
}

/// The values that a parameter accepts.
#[derive(Clone, Copy)]
pub enum ParameterType {
    /// A boolean: `true`, `false`, or an empty value, which means true.
    Truth,
    /// A boolean, or a timeout in seconds.
    Wait {
        seconds_max: u64,
    },
    Number {
        least: u64,
        most: u64,
    },
    Word(&'static [&'static str]),
    Text {
        least: usize,
        most: usize,
        pattern: &'static str,
    },
    /// A string parameter that may be repeated up to `times` times.
    Texts {
        least: usize,
        most: usize,
        pattern: &'static str,
        times: usize,
    },
    /// Comma-separated field names of the response schema.
    Fields(SchemaOf),
}

/// Maximum number of names in one `fields` parameter.
const FIELDS_MAX: usize = 64;

impl Parameter {
    pub const fn query(name: &'static str, shape: ParameterType, summary: &'static str) -> Self {
        Self {
            name,
            place: ParameterLocation::Query,
            shape,
            summary,
            example: None,
            is_required: false,
        }
    }

    pub const fn header(name: &'static str, shape: ParameterType, summary: &'static str) -> Self {
        Self {
            name,
            place: ParameterLocation::Header,
            shape,
            summary,
            example: None,
            is_required: false,
        }
    }

    /// Defines a path parameter that takes a name or id. `example` is shown in the OpenAPI
    /// document, and must name an object that `examples/serve.rs` creates.
    pub const fn path(
        name: &'static str,
        pattern: &'static str,
        summary: &'static str,
        example: &'static str,
    ) -> Self {
        let shape = ParameterType::Text { least: 1, most: 255, pattern };
        Self {
            name,
            place: ParameterLocation::Path,
            shape,
            summary,
            example: Some(example),
            is_required: true,
        }
    }

    /// Renders the parameter for the OpenAPI document. `fields` are the valid field names.
    pub fn document(&self, fields: &[String]) -> Value {
        let schema = match self.shape {
            ParameterType::Truth => json!({"type": "boolean"}),
            ParameterType::Wait { seconds_max } => json!({"anyOf": [
                {"type": "boolean"},
                {"type": "integer", "format": "uint64", "minimum": 1, "maximum": seconds_max},
            ]}),
            ParameterType::Number { least, most } => {
                json!({"type": "integer", "format": "uint64", "minimum": least, "maximum": most})
            }
            ParameterType::Word(words) => json!({"type": "string", "enum": words}),
            ParameterType::Text { least, most, pattern } => {
                json!({"type": "string", "minLength": least, "maxLength": most, "pattern": pattern})
            }
            ParameterType::Texts { least, most, pattern, times } => json!({
                "type": "array", "minItems": 1, "maxItems": times,
                "items": {
                    "type": "string", "minLength": least, "maxLength": most, "pattern": pattern,
                },
            }),
            ParameterType::Fields(_) => json!({
                "type": "array", "minItems": 1, "maxItems": FIELDS_MAX,
                "items": {"type": "string", "enum": fields},
            }),
        };
        let mut parameter = json!({
            "name": self.name,
            "in": self.place.name(),
            "required": self.is_required,
            "description": self.summary,
            "schema": schema,
        });
        match self.shape {
            ParameterType::Truth | ParameterType::Wait { .. }
                if self.place == ParameterLocation::Query =>
            {
                parameter["allowEmptyValue"] = json!(true);
            }
            ParameterType::Fields(_) => {
                parameter["style"] = json!("form");
                parameter["explode"] = json!(false);
            }
            ParameterType::Texts { .. } => {
                parameter["style"] = json!("form");
                parameter["explode"] = json!(true);
            }
            ParameterType::Truth
            | ParameterType::Wait { .. }
            | ParameterType::Number { .. }
            | ParameterType::Word(_)
            | ParameterType::Text { .. } => {}
        }
        if let Some(example) = self.example {
            let is_list = matches!(self.shape, ParameterType::Texts { .. });
            parameter["example"] = if is_list { json!([example]) } else { json!(example) };
        }
        parameter
    }
}

/// A parameter with its regex compiled and its valid field names resolved.
pub struct CompiledParameter {
    pub parameter: &'static Parameter,
    pattern: Option<Regex>,
    pub fields: Vec<String>,
}

impl CompiledParameter {
    /// Fails if the pattern is not a valid regex, which the tests would catch.
    pub fn new(parameter: &'static Parameter, fields: Vec<String>) -> Result<Self, String> {
        let pattern = match parameter.shape {
            ParameterType::Text { pattern, .. } | ParameterType::Texts { pattern, .. } => {
                let text = pattern.replace("\\u0000", "\\x00");
                let pattern = Regex::new(&text);
                Some(pattern.map_err(|error| format!("{}: {error}", parameter.name))?)
            }
            ParameterType::Truth
            | ParameterType::Wait { .. }
            | ParameterType::Number { .. }
            | ParameterType::Word(_)
            | ParameterType::Fields(_) => None,
        };
        Ok(Self { parameter, pattern, fields })
    }

    pub fn may_repeat(&self) -> Option<usize> {
        match self.parameter.shape {
            ParameterType::Texts { times, .. } => Some(times),
            ParameterType::Truth
            | ParameterType::Wait { .. }
            | ParameterType::Number { .. }
            | ParameterType::Word(_)
            | ParameterType::Text { .. }
            | ParameterType::Fields(_) => None,
        }
    }

    pub fn check(&self, value: &str) -> Result<(), Problem> {
        let name = self.parameter.name;
        let excerpt: String = value.chars().take(80).collect();
        let invalid =
            |expected: String| Err(Problem::bad(format!("{name}={excerpt}: expected {expected}")));
        let number_in = |least: u64, most: u64| {
            // Reject `+1`, which `str::parse` would accept.
            let digits = !value.is_empty() && value.bytes().all(|byte| byte.is_ascii_digit());
            digits && value.parse().is_ok_and(|number: u64| (least..=most).contains(&number))
        };
        match self.parameter.shape {
            ParameterType::Truth => match value {
                "" | "true" | "false" => Ok(()),
                _ => invalid("true or false".to_owned()),
            },
            ParameterType::Wait { seconds_max } => match value {
                "" | "true" | "false" => Ok(()),
                _ if number_in(1, seconds_max) => Ok(()),
                _ => invalid(format!("true, false, or 1 to {seconds_max} seconds")),
            },
            ParameterType::Number { least, most } if number_in(least, most) => Ok(()),
            ParameterType::Number { least, most } => invalid(format!("{least} to {most}")),
            ParameterType::Word(words) if words.contains(&value) => Ok(()),
            ParameterType::Word(words) => invalid(words.join(" or ")),
            ParameterType::Text { least, most, .. } | ParameterType::Texts { least, most, .. } => {
                let length = value.chars().count();
                if !(least..=most).contains(&length) {
                    return invalid(format!("{least} to {most} characters"));
                }
                match &self.pattern {
                    Some(pattern) if !pattern.is_match(value) => {
                        invalid(format!("a string that matches {pattern}"))
                    }
                    Some(_) | None => Ok(()),
                }
            }
            ParameterType::Fields(_) => {
                let unknown = value.split(',').find(|one| !self.fields.iter().any(|f| f == one));
                match unknown {
                    Some(name) => {
                        let name: String = name.chars().take(80).collect();
                        let known = self.fields.join(", ");
                        invalid(format!("field names, not `{name}`; the fields are: {known}"))
                    }
                    None if value.split(',').count() > FIELDS_MAX => {
                        invalid(format!("at most {FIELDS_MAX} names"))
                    }
                    None => Ok(()),
                }
            }
        }
    }
}

// Parameters that many operations share.

pub const CONSISTENCY: Parameter = Parameter::query(
    "consistency",
    ParameterType::Word(&["linearizable", "stale"]),
    "`linearizable` includes every write acknowledged so far. `stale` returns the replica's local \
     state.",
);

pub const DRY_RUN: Parameter = Parameter::query(
    "dry_run",
    ParameterType::Truth,
    "Return the decision and its explanation without changing anything.",
);

/// Upper bound of the `wait` parameter.
pub const WAIT_SECONDS_MAX: u64 = 300;

pub const WAIT: Parameter = Parameter::query(
    "wait",
    ParameterType::Wait { seconds_max: WAIT_SECONDS_MAX },
    "Wait for the operation to complete, for at most this many seconds. `true` waits up to the \
     server's limit.",
);

pub const FORCE: Parameter =
    Parameter::query("force", ParameterType::Truth, "Kill the container VM if it is running.");

/// One or more entity tags, or `*`.
const TAG: ParameterType =
    ParameterType::Text { least: 1, most: 1024, pattern: "^[!-~]([ -~]*[!-~])?$" };

pub const IF_NONE_MATCH: Parameter = Parameter::header(
    "If-None-Match",
    TAG,
    "ETag of an earlier response. Returns 304 if nothing has changed.",
);

pub const IF_MATCH: Parameter = Parameter::header(
    "If-Match",
    TAG,
    "An ETag, or the object's `modified` value, in quotes. The request fails if the object has \
     changed since.",
);

pub const IDEMPOTENCY_KEY: Parameter = Parameter::header(
    "Idempotency-Key",
    ParameterType::Text { least: 1, most: 255, pattern: "^[!-~]+$" },
    "Requests with the same key take effect once. Keys are remembered for ten minutes.",
);

/// Parameters of every read operation.
pub const READ: &[Parameter] = &[CONSISTENCY, IF_NONE_MATCH];
/// Parameters of every list operation.
pub const LIST: &[Parameter] = &[
    CONSISTENCY,
    IF_NONE_MATCH,
    Parameter::query(
        "limit",
        ParameterType::Number { least: 1, most: LIMIT_MAX },
        "Objects per page. Defaults to 100.",
    ),
    Parameter::query(
        "page",
        ParameterType::Text { least: 1, most: 1024, pattern: "^[A-Za-z0-9_-]+$" },
        "The `next` token of the previous page.",
    ),
    Parameter::query(
        "label",
        ParameterType::Texts {
            least: 1,
            // Maximum length of one `label` filter. Even if all allowed filters are fully
            // percent-encoded, the URL then stays within the HTTP library's 64 KiB limit.
            most: 512,
            pattern: "^[A-Za-z0-9_][A-Za-z0-9_./:-]*(=[^\\u0000]*)?$",
            times: 8,
        },
        "Filter by label, as `name` or `name=value`. All must match.",
    ),
];
pub const WRITE: &[Parameter] = &[IDEMPOTENCY_KEY];
/// Parameters of an operation that changes an existing object.
pub const CHANGE: &[Parameter] = &[IDEMPOTENCY_KEY, IF_MATCH];

/// Search and sort parameters for lists of named objects.
pub const BY_NAME: &[Parameter] = &[
    Parameter::query(
        "search",
        ParameterType::Text { least: 1, most: 255, pattern: "^[^\\u0000]+$" },
        "Filter by a part of the name, ignoring case.",
    ),
    Parameter::query(
        "sort",
        ParameterType::Word(&["id", "name"]),
        "The order of the list. Defaults to `id`.",
    ),
];

/// Sort parameter for lists of numbered objects.
pub const BY_AGE: &[Parameter] = &[Parameter::query(
    "sort",
    ParameterType::Word(&["id", "newest"]),
    "The order of the list. Defaults to `id`, which is oldest first.",
)];

pub const fn fields(of: SchemaOf) -> Parameter {
    Parameter::query(
        "fields",
        ParameterType::Fields(of),
        "Return only these fields. Separate names with commas and nested fields with dots.",
    )
}

/// Defines a query parameter that takes another object's name or id. `example` is shown in the
/// OpenAPI document, and must name an object that `examples/serve.rs` creates.
pub const fn named(name: &'static str, summary: &'static str, example: &'static str) -> Parameter {
    let shape =
        ParameterType::Text { least: 1, most: 255, pattern: berth_model::view::bounds::NAME };
    let parameter = Parameter::query(name, shape, summary);
    Parameter { example: Some(example), ..parameter }
}

pub const LIMIT_MAX: u64 = 1000;

#[cfg(test)]
mod tests {
    use super::*;

    fn check(parameter: &'static Parameter, value: &str) -> bool {
        let fields = vec!["id".to_owned(), "demand.cpu_millis".to_owned()];
        CompiledParameter::new(parameter, fields).unwrap().check(value).is_ok()
    }

    #[test]
    fn parameter_values_are_validated_against_type() {
        for (value, is_valid) in
            [("", true), ("true", true), ("5", true), ("0", false), ("x", false)]
        {
            assert_eq!(check(&WAIT, value), is_valid, "{value}");
        }
        for (value, is_valid) in [("1", true), ("1000", true), ("1001", false), ("+1", false)] {
            assert_eq!(check(&LIST[2], value), is_valid, "{value}");
        }
        for (value, is_valid) in [("a", true), ("a=b=c", true), ("=a", false), ("", false)] {
            assert_eq!(check(&LIST[4], value), is_valid, "{value}");
        }
        static FIELDS: Parameter = fields(super::super::operation::schema_of::<u8>);
        for (value, is_valid) in [("id", true), ("id,demand.cpu_millis", true), ("id,", false)] {
            assert_eq!(check(&FIELDS, value), is_valid, "{value}");
        }
        assert!(
            check(&IF_MATCH, "*") && check(&IF_MATCH, "\"x\", \"y\"") && !check(&IF_MATCH, " ")
        );
    }
}
