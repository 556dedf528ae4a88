//! Checks that the OpenAPI document matches the routes, and that every request schema can be used
//! for validation.

use super::*;
use crate::table::{Table, operations};

#[test]
fn document_lists_exactly_the_routed_operations() {
    let table = Table::new().unwrap();
    let paths = table.document["paths"].as_object().unwrap();
    let mut documented = BTreeSet::new();
    for (path, methods) in paths {
        for (method, operation) in methods.as_object().unwrap() {
            let id = operation["operationId"].as_str().unwrap();
            documented.insert((path.clone(), method.clone(), id.to_owned()));
        }
    }
    let routed: BTreeSet<_> = operations()
        .map(|operation| {
            let method = operation.verb.name().to_lowercase();
            (operation.path.to_owned(), method, operation.id.to_owned())
        })
        .collect();
    assert_eq!(documented, routed);
    let ids: BTreeSet<&str> = operations().map(|operation| operation.id).collect();
    assert_eq!(ids.len(), operations().count(), "duplicate operation ID");
}

#[test]
fn path_placeholders_match_declared_path_parameters() {
    for operation in operations() {
        let in_path: BTreeSet<&str> = operation
            .path
            .split('/')
            .filter_map(|part| part.strip_prefix('{')?.strip_suffix('}'))
            .collect();
        let declared: BTreeSet<&str> = operation
            .parameters()
            .filter(|parameter| parameter.place == ParameterLocation::Path)
            .map(|parameter| parameter.name)
            .collect();
        assert_eq!(in_path, declared, "{}", operation.id);
    }
}

#[test]
fn request_examples_pass_schema_validation() {
    let document = Document::new(operations());
    for operation in operations() {
        let Some(body) = &operation.body else { continue };
        let schema = document.refer(body.schema);
        let node = crate::schema::compile(&schema, document.definitions()).unwrap();
        let checked = crate::schema::check(&node, body.example.as_bytes());
        assert!(checked.is_ok(), "{}: {checked:?}", operation.id);
    }
}

#[test]
fn links_target_existing_operations_and_parameters() {
    for link in operations().flat_map(|operation| operation.links) {
        let target = operations().find(|operation| operation.id == link.to);
        let target = target.unwrap_or_else(|| panic!("no operation {}", link.to));
        assert!(has_parameter(target, link.parameter), "{} takes {}", link.to, link.parameter);
    }
}

#[test]
fn request_schemas_are_bounded_and_reject_unknown_fields() {
    let document = Document::new(operations());
    let definitions = document.definitions();
    let mut violations = Vec::new();
    for operation in operations() {
        let Some(body) = &operation.body else { continue };
        unbounded(&document.refer(body.schema), definitions, operation.id, &mut violations);
    }
    assert!(violations.is_empty(), "{violations:#?}");
}

/// Collects the schemas that lack a bound: integers, strings, arrays, maps, and objects that accept
/// unknown fields.
fn unbounded(
    schema: &Value,
    definitions: &Map<String, Value>,
    at: &str,
    violations: &mut Vec<String>,
) {
    if let Some(name) = schema["$ref"].as_str().and_then(|r| r.rsplit('/').next()) {
        return unbounded(&definitions[name], definitions, name, violations);
    }
    for keyword in ["oneOf", "anyOf"] {
        for one in schema[keyword].as_array().into_iter().flatten() {
            unbounded(one, definitions, at, violations);
        }
    }
    let is = |name: &str| {
        schema["type"] == name
            || schema["type"].as_array().is_some_and(|all| all.iter().any(|one| one == name))
    };
    let mut require = |keyword: &str| {
        if schema.get(keyword).is_none() {
            violations.push(format!("{at}: no {keyword}"));
        }
    };
    if is("integer") {
        require("minimum");
        require("maximum");
    }
    if is("string") && schema.get("enum").is_none() && schema.get("const").is_none() {
        require("maxLength");
    }
    if is("array") {
        require("maxItems");
    }
    if is("object") && schema.get("properties").is_none() {
        require("maxProperties");
        require("propertyNames");
    }
    if is("object") && schema.get("properties").is_some() {
        require("additionalProperties");
    }
    if let Some(items) = schema.get("items") {
        unbounded(items, definitions, &format!("{at}[]"), violations);
    }
    for (name, member) in schema["properties"].as_object().into_iter().flatten() {
        unbounded(member, definitions, &format!("{at}.{name}"), violations);
    }
}
