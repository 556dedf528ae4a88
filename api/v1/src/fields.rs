//! The `fields=` parameter: the field names that it accepts, and the projection of a response onto
//! them.

use serde_json::{Map, Value};
use std::collections::BTreeSet;

/// Maximum nesting depth of a field name.
const DEPTH_MAX: usize = 3;

/// Returns every field name of `schema`, with dots between levels. Maps with client-defined keys
/// have no nested names and are always shown in full.
pub fn names(schema: &Value, definitions: &Map<String, Value>) -> Vec<String> {
    let mut names = BTreeSet::new();
    walk(schema, definitions, "", 0, &mut names);
    names.into_iter().collect()
}

fn walk(
    schema: &Value,
    definitions: &Map<String, Value>,
    prefix: &str,
    level: usize,
    names: &mut BTreeSet<String>,
) {
    if level >= DEPTH_MAX {
        return;
    }
    let target = schema["$ref"].as_str().and_then(|reference| reference.rsplit('/').next());
    if let Some(target) = target.and_then(|target| definitions.get(target)) {
        walk(target, definitions, prefix, level, names);
    }
    for keyword in ["oneOf", "anyOf", "allOf"] {
        for one in schema[keyword].as_array().into_iter().flatten() {
            walk(one, definitions, prefix, level, names);
        }
    }
    walk_items(schema, definitions, prefix, level, names);
    for (name, member) in schema["properties"].as_object().into_iter().flatten() {
        let name = if prefix.is_empty() { name.clone() } else { format!("{prefix}.{name}") };
        walk(member, definitions, &name, level + 1, names);
        names.insert(name);
    }
}

/// Fields of array items are named without an index, as in `list.x`.
fn walk_items(
    schema: &Value,
    definitions: &Map<String, Value>,
    prefix: &str,
    level: usize,
    names: &mut BTreeSet<String>,
) {
    if let Some(items) = schema.get("items") {
        walk(items, definitions, prefix, level, names);
    }
}

/// Removes all fields except `names` from `value`.
pub fn cut(value: Value, names: &[&str]) -> Value {
    match value {
        Value::Object(members) => Value::Object(
            members
                .into_iter()
                .filter_map(|(name, member)| project_field(name, member, names))
                .collect(),
        ),
        Value::Array(items) => {
            Value::Array(items.into_iter().map(|item| cut(item, names)).collect())
        }
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => value,
    }
}

fn project_field(name: String, member: Value, names: &[&str]) -> Option<(String, Value)> {
    if names.contains(&name.as_str()) {
        return Some((name, member));
    }
    let nested_names: Vec<&str> = names
        .iter()
        .filter_map(|wanted| wanted.strip_prefix(name.as_str())?.strip_prefix('.'))
        .collect();
    if nested_names.is_empty() {
        return None;
    }
    Some((name, cut(member, &nested_names)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::operation::schema_of;
    use berth_model::view::ContainerVmView;
    use schemars::SchemaGenerator;
    use serde_json::json;

    #[test]
    fn field_names_are_derived_from_view_schema() {
        let mut generator = SchemaGenerator::default();
        let schema = schema_of::<ContainerVmView>(&mut generator);
        let names = names(schema.as_value(), generator.definitions());
        for name in ["id", "labels", "cell", "state.phase", "state.exit_code", "demand.cpu_millis"]
        {
            assert!(names.iter().any(|found| found == name), "{name} in {names:?}");
        }
        assert!(!names.iter().any(|name| name == "meta"), "{names:?}");
    }

    #[test]
    fn projection_keeps_only_named_fields() {
        let value = json!({"id": 1, "a": {"b": 2, "c": 3}, "list": [{"x": 1, "y": 2}]});
        let cut = cut(value, &["id", "a.b", "list.x"]);
        assert_eq!(cut, json!({"id": 1, "a": {"b": 2}, "list": [{"x": 1}]}));
    }
}
