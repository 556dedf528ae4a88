//! Validates JSON against the schemas of the Docker API document. Supports only the subset of
//! Swagger 2.0 that the document uses.
//!
//! Docker Engine returns null for any unset array or object, regardless of the schema. A scalar may
//! be null only where the document has `x-nullable`.

use serde_json::Value;

/// Schema keywords that are not checked as constraints.
const ANNOTATION_KEYWORDS: [&str; 8] = [
    "description",
    "example",
    "default",
    "title",
    "x-go-name",
    "x-omitempty",
    "x-nullable",
    "format",
];

/// Returns every violation of `schema` in `value`, each prefixed with its JSON path.
pub fn faults(document: &Value, schema: &Value, value: &Value) -> Vec<String> {
    let mut check = Check { document, faults: Vec::new() };
    check.value(schema, value, "");
    check.faults
}

struct Check<'a> {
    document: &'a Value,
    faults: Vec<String>,
}

impl Check<'_> {
    fn value(&mut self, schema: &Value, value: &Value, at: &str) {
        let schema = schema.as_object().unwrap();
        if let Some(path) = schema.get("$ref") {
            let pointer = path.as_str().unwrap().strip_prefix('#').unwrap();
            let named = self.document.pointer(pointer).unwrap();
            return self.value(named, value, at);
        }
        let kind = schema.get("type").and_then(Value::as_str).unwrap_or("object");
        let nullable = schema.get("x-nullable") == Some(&Value::Bool(true));
        if value.is_null() {
            if !nullable && !matches!(kind, "object" | "array") {
                self.fault(at, &format!("null is no {kind}"));
            }
            return;
        }
        for (keyword, rule) in schema {
            if !ANNOTATION_KEYWORDS.contains(&keyword.as_str())
                && !self.satisfies(keyword, rule, schema, value, at)
            {
                self.fault(at, &format!("{value} breaks {keyword} {rule}"));
            }
        }
    }

    fn fault(&mut self, at: &str, message: &str) {
        self.faults.push(format!("{}: {message}", if at.is_empty() { "/" } else { at }));
    }

    /// Whether `value` satisfies one schema keyword. Violations in nested members and items are
    /// recorded separately.
    fn satisfies(
        &mut self,
        keyword: &str,
        rule: &Value,
        schema: &serde_json::Map<String, Value>,
        value: &Value,
        at: &str,
    ) -> bool {
        let length = || value.as_array().map_or(0, Vec::len) as u64;
        match keyword {
            "type" => match rule.as_str().unwrap() {
                "string" => value.is_string(),
                "integer" => value.is_i64() || value.is_u64(),
                "number" => value.is_number(),
                "boolean" => value.is_boolean(),
                "array" => value.is_array(),
                "object" => value.is_object(),
                other => panic!("unsupported schema type {other} in the API document"),
            },
            "enum" => rule.as_array().unwrap().contains(value),
            "minimum" => value.as_f64() >= rule.as_f64(),
            "maximum" => value.as_f64() <= rule.as_f64(),
            "minLength" => {
                value.as_str().unwrap_or_default().len() as u64 >= rule.as_u64().unwrap()
            }
            "maxLength" => {
                value.as_str().unwrap_or_default().len() as u64 <= rule.as_u64().unwrap()
            }
            "pattern" => {
                assert_eq!(rule, "^[0-9a-fA-F]{64}$", "unsupported pattern in the API document");
                value.as_str().unwrap_or_default().bytes().all(|byte| byte.is_ascii_hexdigit())
            }
            "minItems" => length() >= rule.as_u64().unwrap(),
            "maxItems" => length() <= rule.as_u64().unwrap(),
            "required" => {
                let names = rule.as_array().unwrap();
                names.iter().all(|name| value.get(name.as_str().unwrap()).is_some())
            }
            "allOf" => {
                for part in rule.as_array().unwrap() {
                    self.value(part, value, at);
                }
                true
            }
            "items" => {
                for (index, item) in value.as_array().into_iter().flatten().enumerate() {
                    self.value(rule, item, &format!("{at}/{index}"));
                }
                true
            }
            "properties" => {
                for (name, schema) in rule.as_object().unwrap() {
                    if let Some(member) = value.get(name) {
                        self.value(schema, member, &format!("{at}/{name}"));
                    }
                }
                true
            }
            "additionalProperties" => {
                let named = schema.get("properties");
                for (name, member) in value.as_object().into_iter().flatten() {
                    if rule.is_object() && named.is_none_or(|named| named.get(name).is_none()) {
                        self.value(rule, member, &format!("{at}/{name}"));
                    }
                }
                true
            }
            other => panic!("unsupported schema keyword {other} in the API document"),
        }
    }
}

/// Panics unless the validator detects deliberately introduced violations.
pub fn self_test() {
    let document = serde_json::json!({"definitions": {"Port": {
        "type": "object",
        "required": ["Type"],
        "properties": {"Type": {"type": "string", "enum": ["tcp"]}, "Port": {"type": "integer"}},
    }}});
    let schema = serde_json::json!({"type": "array", "items": {"$ref": "#/definitions/Port"}});
    let check = |value: Value| faults(&document, &schema, &value);
    assert_eq!(check(serde_json::json!([{"Type": "tcp", "Port": 1}])), Vec::<String>::new());
    assert_eq!(
        check(serde_json::json!([{"Type": "tcp", "Port": null}])),
        ["/0/Port: null is no integer"]
    );
    assert_eq!(check(serde_json::json!([{"Type": "x"}, {}])).len(), 2);
}
