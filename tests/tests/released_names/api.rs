//! Routes of `/v1` with their parameters, JSON fields and enumerated values.
//!
//! They are read from the OpenAPI document, which is generated from the same table as the router
//! and the request validation. So an alias must appear in the document too.

use berth_tests::cell::fetch;
use serde_json::Value;

use super::list::{self, Items, item};
use super::simulated_cell;

const KIND: &str = "api";

#[test]
fn released_api_routes_parameters_and_fields_still_exist() {
    let cell = simulated_cell("rn-api", 29300);
    let text = fetch(&format!("{}/v1/openapi.json", cell.api(1))).expect("the OpenAPI document");
    let mut document: Value = serde_json::from_str(&text).expect("the document is JSON");
    let before = listed(&document);
    list::record(KIND, &before);
    let released = list::released(KIND);
    list::assert_kept(&released, &[], |item| before.contains(item));

    // As a control, remove a field from the OpenAPI document and verify that the compatibility
    // check fails.
    let fields = document["components"]["schemas"]["HostView"]["properties"].as_object_mut();
    fields.and_then(|fields| fields.remove("state_since_ms")).expect("hosts have this field");
    let after = listed(&document);
    let missing = list::check(&released, |item| after.contains(item)).expect_err("a field is gone");
    assert!(
        missing.contains("PATCH /v1/hosts/{host} response") && missing.contains("state_since_ms"),
        "{missing}"
    );
}

fn listed(document: &Value) -> Items {
    let mut walk = Walk { document, ref_stack: Vec::new(), items: Items::new() };
    for (path, operations) in entries(&document["paths"]) {
        for (method, operation) in entries(operations).filter(|(_, o)| o["responses"].is_object()) {
            let method = method.to_uppercase();
            walk.items.insert(item(path, &method));
            walk.operation(&format!("{method} {path}"), operation);
        }
    }
    walk.items
}

struct Walk<'a> {
    document: &'a Value,
    /// The stack of `$ref`s being followed, which stops the recursion in self-referential schemas.
    ref_stack: Vec<&'a str>,
    items: Items,
}

impl<'a> Walk<'a> {
    fn operation(&mut self, route: &str, operation: &'a Value) {
        for parameter in elements(&operation["parameters"]) {
            let parameter = self.resolve(parameter);
            let scope = format!("{route} {}", text(&parameter["in"]));
            let name = text(&parameter["name"]);
            self.items.insert(item(&scope, &name));
            self.schema(&scope, &name, &parameter["schema"]);
        }
        self.body(&format!("{route} request"), &operation["requestBody"]);
        for (status, response) in entries(&operation["responses"]) {
            let part = if status.starts_with('2') { "response" } else { "error" };
            self.body(&format!("{route} {part}"), response);
        }
    }

    fn body(&mut self, scope: &str, body: &'a Value) {
        for (_, media_type) in entries(&self.resolve(body)["content"]) {
            self.schema(scope, "", &media_type["schema"]);
        }
    }

    /// Adds `path.field` for each field, and `path=value` for each enumerated value.
    fn schema(&mut self, scope: &str, path: &str, schema: &'a Value) {
        if let Some(reference) = schema["$ref"].as_str().filter(|r| !self.ref_stack.contains(r)) {
            self.ref_stack.push(reference);
            self.schema(scope, path, self.resolve(schema));
            self.ref_stack.pop();
        }
        for value in elements(&schema["enum"]).chain(schema.get("const")) {
            self.items.insert(item(scope, &format!("{path}={}", text(value))));
        }
        for (name, field) in entries(&schema["properties"]) {
            let path = if path.is_empty() { name.clone() } else { format!("{path}.{name}") };
            self.items.insert(item(scope, &path));
            self.schema(scope, &path, field);
        }
        let contents = ["items", "additionalProperties"].into_iter().filter_map(|k| schema.get(k));
        let variants = ["oneOf", "anyOf", "allOf"].into_iter().flat_map(|k| elements(&schema[k]));
        for inner in contents.chain(variants) {
            self.schema(scope, path, inner);
        }
    }

    fn resolve(&self, value: &'a Value) -> &'a Value {
        let Some(reference) = value["$ref"].as_str() else { return value };
        let target = self.document.pointer(reference.trim_start_matches('#'));
        target.unwrap_or_else(|| panic!("{reference} is not in the document"))
    }
}

fn entries(object: &Value) -> impl Iterator<Item = (&String, &Value)> {
    object.as_object().into_iter().flatten()
}

fn elements(array: &Value) -> impl Iterator<Item = &Value> {
    array.as_array().into_iter().flatten()
}

fn text(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}
