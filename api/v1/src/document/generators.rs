//! Rewrites schemas into equivalent forms that client generators understand.
//!
//! Each rewritten schema accepts exactly the same values as before. Requests are validated against
//! the original definitions. `cargo xtask suites openapi` runs the generators.

use serde_json::{Map, Value, json};
use std::collections::BTreeSet;

const SCHEMAS: &str = "#/components/schemas/";

/// Rewrites the named schemas of a complete document.
pub fn adapt(document: &mut Value) {
    let mut in_requests = BTreeSet::new();
    for path in document["paths"].as_object().into_iter().flat_map(Map::values) {
        for operation in path.as_object().into_iter().flat_map(Map::values) {
            collect_references(&operation["requestBody"], document, &mut in_requests);
        }
    }
    for (name, schema) in document["components"]["schemas"].as_object_mut().into_iter().flatten() {
        visit(schema, flatten_enumeration);
        visit(schema, nest_required_choice);
        if in_requests.contains(name) {
            visit(schema, describe_default);
        }
    }
}

/// Returns the schema of a response that `fields=` can reduce from `full` to `partial`.
///
/// Validators apply `then`, but generators ignore it. As a plain alternative, `partial` would make
/// every field of the generated type optional.
pub fn full_or_partial(full: &Value, partial: &Value) -> Value {
    let selected = json!({
        "description": "With `fields`, only the selected fields.",
        "type": "object",
        "if": {"type": "object"},
        "then": partial,
    });
    json!({"anyOf": [full, selected]})
}

/// Adds the names of the schemas that `value` refers to, directly or indirectly.
fn collect_references(value: &Value, document: &Value, names: &mut BTreeSet<String>) {
    if let Some(name) = value["$ref"].as_str().and_then(|it| it.strip_prefix(SCHEMAS))
        && names.insert(name.to_owned())
    {
        collect_references(&document["components"]["schemas"][name], document, names);
    }
    let members = value.as_object().into_iter().flat_map(Map::values);
    for inner in members.chain(value.as_array().into_iter().flatten()) {
        collect_references(inner, document, names);
    }
}

/// Applies `rewrite` to the subschemas of `schema`, and then to `schema`.
fn visit(schema: &mut Value, rewrite: fn(&mut Map<String, Value>)) {
    let Some(keywords) = schema.as_object_mut() else { return };
    for (keyword, value) in keywords.iter_mut() {
        let inner: Vec<&mut Value> = match (keyword.as_str(), value) {
            ("properties", Value::Object(fields)) => fields.values_mut().collect(),
            ("oneOf" | "anyOf" | "allOf", Value::Array(all)) => all.iter_mut().collect(),
            ("items" | "additionalProperties", one) => vec![one],
            _ => Vec::new(),
        };
        for one in inner {
            visit(one, rewrite);
        }
    }
    rewrite(keywords);
}

/// Turns alternatives of string constants into one `enum`. openapi-python-client accepts only the
/// first constant of such alternatives.
fn flatten_enumeration(schema: &mut Map<String, Value>) {
    for keyword in ["oneOf", "anyOf"] {
        let Some(Value::Array(all)) = schema.get(keyword) else { continue };
        let Some(groups) = all.iter().map(words).collect::<Option<Vec<_>>>() else { continue };
        let describe = |(one, group): (&Value, &Vec<String>)| {
            let text = one["description"].as_str()?.replace('\n', " ");
            Some(format!("- `{}`: {text}", group.join("`, `")))
        };
        let lines: Vec<String> = all.iter().zip(&groups).filter_map(describe).collect();
        schema.remove(keyword);
        schema.insert("type".to_owned(), json!("string"));
        schema.insert("enum".to_owned(), json!(groups.concat()));
        add_paragraph(schema, &lines.join("\n"));
    }
}

/// Returns the values of a schema that lists strings.
fn words(schema: &Value) -> Option<Vec<String>> {
    let word = |value: &Value| value.as_str().map(str::to_owned);
    match schema.get("const") {
        Some(value) => Some(vec![word(value)?]),
        None => schema["enum"].as_array()?.iter().map(word).collect(),
    }
}

/// Moves "exactly one of these fields" into `allOf`. Beside `properties`, openapi-python-client
/// takes it for a union of untyped values.
fn nest_required_choice(schema: &mut Map<String, Value>) {
    if !schema.contains_key("properties") || schema.contains_key("allOf") {
        return;
    }
    let only_requires =
        |one: &Value| one.as_object().is_some_and(|it| it.keys().all(|key| key == "required"));
    for keyword in ["oneOf", "anyOf"] {
        let choice = schema.get(keyword).and_then(Value::as_array);
        if choice.is_some_and(|all| all.iter().all(only_requires)) {
            let choice = schema.remove(keyword);
            schema.insert("allOf".to_owned(), json!([{keyword: choice}]));
            return;
        }
    }
}

/// Moves `default` into the description. openapi-typescript makes a field with a default required,
/// which is right only for responses.
fn describe_default(schema: &mut Map<String, Value>) {
    if let Some(default) = schema.remove("default").filter(|it| *it != json!({})) {
        add_paragraph(schema, &format!("Default: `{default}`."));
    }
}

fn add_paragraph(schema: &mut Map<String, Value>, paragraph: &str) {
    if paragraph.is_empty() {
        return;
    }
    let text = match schema.get("description").and_then(Value::as_str) {
        Some(before) => format!("{before}\n\n{paragraph}"),
        None => paragraph.to_owned(),
    };
    schema.insert("description".to_owned(), json!(text));
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Adapts a document whose only request body is the schema `Request`.
    fn adapted(schemas: &Value) -> Value {
        let body = json!({"content": {"application/json": {"schema": reference("Request")}}});
        let mut document = json!({
            "paths": {"/": {"post": {"requestBody": body}}},
            "components": {"schemas": schemas},
        });
        adapt(&mut document);
        document["components"]["schemas"].take()
    }

    fn reference(name: &str) -> Value {
        json!({"$ref": format!("{SCHEMAS}{name}")})
    }

    #[test]
    fn string_constants_become_one_enum_with_their_descriptions() {
        let schemas = adapted(&json!({"Mode": {"description": "A mode.", "oneOf": [
            {"type": "string", "enum": ["off", "on"]},
            {"type": "string", "const": "advise", "description": "Only\nadvise."},
        ]}}));
        let description = "A mode.\n\n- `advise`: Only advise.";
        assert_eq!(
            schemas["Mode"],
            json!({"type": "string", "enum": ["off", "on", "advise"], "description": description})
        );
    }

    #[test]
    fn tagged_and_nullable_alternatives_are_unchanged() {
        let schemas = json!({
            "Tagged": {"oneOf": [{"properties": {"kind": {"const": "a"}}, "required": ["kind"]}]},
            "Nullable": {"anyOf": [{"const": "a"}, {"type": "null"}]},
        });
        assert_eq!(adapted(&schemas), schemas);
    }

    #[test]
    fn choice_of_required_fields_moves_into_all_of() {
        let choice = json!([{"required": ["a"]}, {"required": ["b"]}]);
        let schemas = adapted(&json!({"Request": {"properties": {}, "oneOf": choice}}));
        assert_eq!(schemas["Request"], json!({"properties": {}, "allOf": [{"oneOf": choice}]}));
    }

    #[test]
    fn defaults_are_removed_only_from_request_schemas() {
        let counted = json!({"properties": {"default": {"default": 1}}});
        let request = json!({"properties": {"inner": {"items": reference("Inner")}}});
        let schemas = adapted(&json!({"Request": request, "Inner": counted, "View": counted}));
        let described = json!({"properties": {"default": {"description": "Default: `1`."}}});
        assert_eq!((&schemas["Inner"], &schemas["View"]), (&described, &counted));
    }

    #[test]
    fn served_document_is_adapted() {
        let document = crate::table::Table::new().unwrap().document;
        let schemas = &document["components"]["schemas"];
        assert_eq!(schemas["Strategy"]["enum"], json!(["pack", "spread", "balance"]));
        assert!(schemas["PlacementRequest"]["allOf"][0]["oneOf"].is_array());
        assert_eq!(schemas["ContainerVmRequest"]["properties"]["demand"].get("default"), None);
        let hosts = &document["paths"]["/v1/hosts"]["get"]["responses"]["200"];
        let alternatives = &hosts["content"]["application/json"]["schema"]["anyOf"];
        assert_eq!(alternatives[0], reference("HostViewList"));
        assert_eq!(alternatives[1]["then"], reference("SomeHostViewList"));
    }
}
