//! Validates a response's media type, schema and event names against the Docker API document.

use crate::cell::http;
use crate::schema;
use serde_json::{Value, json};

/// Describes how the response deviates from the API document, or returns `None` if it conforms.
pub fn fault(document: &Value, operation: &str, answer: &http::Response) -> Option<String> {
    let (method, path) = operation.split_once(' ').unwrap();
    let responses = &document["paths"][path][method.to_ascii_lowercase()]["responses"];
    let response = &responses[answer.status.to_string()];
    let schema = &response["schema"];
    let is_json = answer.header("content-type") == Some("application/json");
    // The API document gives text and archive bodies the type `string`.
    let expects_json = schema.is_object() && (is_json || schema["type"] != "string");
    if !expects_json || method == "HEAD" {
        return None;
    }
    if !is_json {
        return Some(format!("no JSON: {}", answer.head));
    }
    let text = answer.text();
    let are_events = operation == "GET /events" && answer.status == 200;
    let lines = if are_events { text.lines().collect() } else { vec![text.trim()] };
    if lines.is_empty() {
        return Some("nothing was told".to_owned());
    }
    let faults = lines.into_iter().flat_map(|line| {
        let value: Value = serde_json::from_str(line).unwrap();
        let unknown = if are_events { unknown_event(document, &value) } else { None };
        schema::faults(document, schema, &value).into_iter().chain(unknown)
    });
    let faults: Vec<String> = faults.collect();
    (!faults.is_empty()).then(|| faults.join("; "))
}

/// Events that Docker Engine emits although the API document omits them.
const UNDOCUMENTED_EVENTS: [&str; 2] = ["archive-path", "extract-to-dir"];

/// Returns an error message if the description of `GET /events` does not list the event's action
/// for its object type.
fn unknown_event(document: &Value, event: &Value) -> Option<String> {
    let description = document["paths"]["/events"]["get"]["description"].as_str().unwrap();
    let (kind, action) = (event["Type"].as_str().unwrap(), event["Action"].as_str().unwrap());
    let type_line = description.lines().find(|line| line.to_ascii_lowercase().starts_with(kind));
    // The action name may be followed by a colon and a command or state.
    let name = action.split(':').next().unwrap();
    let known = type_line.is_some_and(|line| line.contains(&format!("`{name}`")));
    (!known && !UNDOCUMENTED_EVENTS.contains(&name))
        .then(|| format!("{kind} has no event {action}"))
}

/// Panics unless the checks detect a wrong media type and an unknown event.
pub fn self_test(document: &Value) {
    let check = |operation, content| {
        let head = format!("HTTP/1.1 200 OK\r\ncontent-type: {content}\r\n");
        fault(document, operation, &http::Response { status: 200, head, body: b"[]".to_vec() })
    };
    assert_eq!(check("GET /images/json", "application/json"), None);
    assert!(check("GET /images/json", "text/plain").is_some());
    assert_eq!(check("GET /_ping", "text/plain"), None);
    let check = |kind: &str, action: &str| {
        unknown_event(document, &json!({"Type": kind, "Action": action}))
    };
    assert_eq!(check("container", "exec_start: sh -c x"), None);
    assert_eq!(check("container", "archive-path"), None);
    assert!(check("volume", "start").is_some() && check("container", "frob").is_some());
}
