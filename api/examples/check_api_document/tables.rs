//! Compares berth's tables of routes, query parameters and body fields with the Docker API
//! document.

use crate::calls::INVALID_CALLS;
use berth_api::docker::routes::ROUTES;
use berth_api::translate::fields::{BODIES, Field, QUERIES};
use serde_json::Value;
use std::collections::BTreeSet;

/// Parameters that Docker Engine reads although the document omits them.
const UNDOCUMENTED: [(&str, &str); 3] = [
    ("GET /containers/{id}/logs", "details"),
    // Clients older than API 1.41 use this name for the `reference` filter.
    ("GET /images/json", "filter"),
    ("GET /images/{name}/json", "platform"),
];

/// Two routes that the document omits although BuildKit clients use them, and berth's extensions.
const EXTRA_ROUTES: [&str; 9] = [
    "POST /grpc",
    "POST /build/cancel",
    "GET /berth/files",
    "POST /berth/files",
    "DELETE /berth/files",
    "GET /berth/files/archive",
    "POST /berth/files/move",
    "GET /berth/files/uses",
    "POST /berth/pods/{id}/engine",
];

pub fn check_routes(document: &Value) {
    let mut in_document = BTreeSet::new();
    for (path, operations) in document["paths"].as_object().expect("paths") {
        for (method, operation) in operations.as_object().expect("operations") {
            if operation.is_object() {
                in_document.insert(format!("{} {path}", method.to_ascii_uppercase()));
            }
        }
    }
    in_document.extend(EXTRA_ROUTES.map(str::to_owned));
    let routes: BTreeSet<String> =
        ROUTES.iter().map(|(method, path, _)| format!("{method} {path}")).collect();
    assert_eq!(routes, in_document);
}

pub fn check_queries(document: &Value) {
    for (operation, rows) in QUERIES.iter().filter(|it| !EXTRA_ROUTES.contains(&it.0)) {
        let in_query = parameters(document, operation).filter(|it| it["in"] == "query");
        let undocumented = UNDOCUMENTED.iter().filter(|(of, _)| of == operation);
        let names = in_query.map(|it| it["name"].as_str().unwrap());
        let names = names.chain(undocumented.map(|(_, name)| *name));
        compare(operation, rows, &names.map(str::to_owned).collect());
    }
}

pub fn check_bodies(document: &Value) {
    for (path, rows) in BODIES {
        let operation = format!("POST {path}");
        let body = parameters(document, &operation).find(|it| it["in"] == "body").unwrap();
        let mut fields = BTreeSet::new();
        walk(document, &body["schema"], "", &[], &mut fields);
        compare(&operation, rows, &fields);
    }
}

/// Checks that every Docker API operation with a body or a non-boolean query parameter has a test
/// case that sends an invalid value.
pub fn check_wrong_values_are_tried(document: &Value) {
    for (operation, _) in QUERIES {
        let takes_values = parameters(document, operation)
            .any(|it| it["in"] == "body" || it["in"] == "query" && it["type"] != "boolean");
        let tried = INVALID_CALLS.iter().any(|(tried, ..)| tried == operation);
        assert!(tried || !takes_values, "{operation} is never called with an invalid value");
    }
}

fn parameters<'a>(document: &'a Value, operation: &str) -> std::slice::Iter<'a, Value> {
    let (method, path) = operation.split_once(' ').unwrap();
    let parameters = &document["paths"][path][method.to_ascii_lowercase()]["parameters"];
    parameters.as_array().map(Vec::as_slice).unwrap_or_default().iter()
}

fn compare(operation: &str, rows: &[Field], documented: &BTreeSet<String>) {
    let rows: BTreeSet<String> = rows.iter().map(|row| row.0.to_owned()).collect();
    let missing: Vec<_> = documented.difference(&rows).collect();
    let undocumented: Vec<_> = rows.difference(documented).collect();
    assert!(missing.is_empty(), "{operation}: missing from the test table: {missing:?}");
    assert!(
        undocumented.is_empty(),
        "{operation}: missing from the API document: {undocumented:?}"
    );
}

/// Collects every field path below `schema`, in the notation of [`Field`].
fn walk(document: &Value, schema: &Value, path: &str, seen: &[&str], found: &mut BTreeSet<String>) {
    if let Some(reference) = schema["$ref"].as_str() {
        let name = reference.rsplit('/').next().expect("a reference has a last part");
        assert!(
            !seen.contains(&name),
            "schema {name} is recursive, so the traversal would not terminate"
        );
        let seen: Vec<&str> = seen.iter().copied().chain([name]).collect();
        return walk(document, &document["definitions"][name], path, &seen, found);
    }
    for part in schema["allOf"].as_array().into_iter().flatten() {
        walk(document, part, path, seen, found);
    }
    for (name, property) in schema["properties"].as_object().into_iter().flatten() {
        let child_path = if path.is_empty() { name.clone() } else { format!("{path}.{name}") };
        found.insert(child_path.clone());
        walk(document, property, &child_path, seen, found);
    }
    if schema["items"].is_object() {
        walk(document, &schema["items"], &format!("{path}[]"), seen, found);
    }
    // Descend into a map only if its values are objects, and not if they are lists, as in port
    // bindings. `PortBinding` has named fields, but berth's table of request fields lists only the
    // map, because refusing the map also refuses its contents.
    if schema["additionalProperties"]["$ref"].is_string() {
        walk(document, &schema["additionalProperties"], &format!("{path}{{}}"), seen, found);
    }
}
