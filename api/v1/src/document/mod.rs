//! The OpenAPI 3.1 document, generated from the table of operations and the schemas of the views.
//!
//! It contains exactly the routed operations. Each operation lists its statuses, each problem
//! response lists its possible codes, and every integer has bounds.

mod generators;

use super::call::Call;
use super::errors::{PROBLEM_JSON, Problem, ProblemKind};
use super::operation::{
    Body, Content, EVENT_STREAM, HttpMethod, Link, OCTET_STREAM, Operation, ResponseSpec, handler,
    schema_of,
};
use super::parameter::{ParameterLocation, ParameterType};
use super::route::Route;
use super::schema::SchemaOf;
use actix_web::HttpResponse;
use berth_api_operations::access::RequiredAccess;
use berth_model::Access;
use berth_model::view::ProblemView;
use schemars::generate::SchemaSettings;
use schemars::{Schema, SchemaGenerator, json_schema};
use serde_json::{Map, Value, json};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

pub const OPERATIONS: &[Operation] = &[Operation {
    verb: HttpMethod::Get,
    path: "/v1/openapi.json",
    id: "getDocument",
    needs: RequiredAccess::Endpoint(Access::Viewer),
    tag: "document",
    summary: "Get this document.",
    parameters: &[],
    body: None,
    answers: &[ResponseSpec {
        status: 200,
        summary: "An OpenAPI 3.1 document.",
        content: &[Content::Json(any_object)],
        etag: false,
    }],
    problems: &[],
    links: &[],
    handler: handler!(get),
}];

fn any_object(_: &mut SchemaGenerator) -> Schema {
    json_schema!({"type": "object"})
}

async fn get(call: Call) -> Result<HttpResponse, Problem> {
    let text = call.api.document.clone();
    Ok(HttpResponse::Ok().content_type("application/json").body(text))
}

/// Builds the OpenAPI document. Holds the schemas of all request and response bodies.
pub struct Document {
    /// The schema generator. All schemas are registered at construction, so later calls only
    /// produce `$ref`s.
    generator: RefCell<SchemaGenerator>,
    definitions: Map<String, Value>,
    /// Schemas of responses that the `fields=` parameter reduces to selected fields, so that no
    /// field is required. Each is created on first reference.
    partials: RefCell<Map<String, Value>>,
    problems: RefCell<Map<String, Value>>,
}

impl Document {
    pub fn new(operations: impl Iterator<Item = &'static Operation>) -> Self {
        let settings = SchemaSettings::draft2020_12().with(|settings| {
            settings.definitions_path = "/components/schemas".into();
            settings.meta_schema = None;
        });
        let mut generator = settings.into_generator();
        schema_of::<ProblemView>(&mut generator);
        // Messages of streams, to which no operation refers.
        schema_of::<berth_model::view::PullProgressView>(&mut generator);
        for operation in operations {
            if let Some(body) = &operation.body {
                (body.schema)(&mut generator);
            }
            for content in operation.answers.iter().flat_map(|answer| answer.content) {
                if let Content::Json(schema) = content {
                    schema(&mut generator);
                }
            }
            for parameter in operation.parameters() {
                if let ParameterType::Fields(schema) = parameter.shape {
                    schema(&mut generator);
                }
            }
        }
        let mut definitions = generator.definitions().clone();
        for schema in definitions.values_mut() {
            add_integer_bounds(schema);
        }
        let (partials, problems) = Default::default();
        Self { generator: generator.into(), definitions, partials, problems }
    }

    /// Returns all named schemas.
    pub fn definitions(&self) -> &Map<String, Value> {
        &self.definitions
    }

    /// Returns the schema, usually a `$ref`, by which the document refers to a type.
    pub fn refer(&self, schema: SchemaOf) -> Value {
        let mut value = schema(&mut self.generator.borrow_mut()).to_value();
        add_integer_bounds(&mut value);
        value
    }

    /// Builds the complete OpenAPI document.
    pub fn finish(&self, routes: &[Arc<Route>]) -> Value {
        let mut paths: BTreeMap<&str, Map<String, Value>> = BTreeMap::new();
        let mut tags = BTreeSet::new();
        for route in routes {
            let operation = route.operation;
            tags.insert(operation.tag);
            let entry = paths.entry(operation.path).or_default();
            entry.insert(operation.verb.name().to_lowercase(), self.operation(route));
        }
        let mut schemas = self.definitions.clone();
        schemas.extend(self.partials.take());
        let mut document = json!({
            "openapi": "3.1.0",
            "jsonSchemaDialect": "https://json-schema.org/draft/2020-12/schema",
            "info": {
                "title": "berth placement API",
                "version": env!("CARGO_PKG_VERSION"),
                "summary": "Manage container VMs and their placement.",
                "license": {"name": "Apache-2.0", "identifier": "Apache-2.0"},
            },
            "servers": [{"url": "/"}],
            "security": [{}, {"token": []}, {"certificate": []}],
            "tags": tags.into_iter().map(|name| json!({"name": name})).collect::<Vec<Value>>(),
            "paths": paths,
            "components": {
                "schemas": schemas,
                "responses": self.problems.take(),
                "securitySchemes": {
                    "token": {
                        "type": "http",
                        "scheme": "bearer",
                        "description": "A token from `POST /v1/tokens`. Programs on the \
                            scheduler's own machine do not need one.",
                    },
                    "certificate": {
                        "type": "mutualTLS",
                        "description": "A client certificate of the cell, instead of a token.",
                    },
                },
            },
        });
        generators::adapt(&mut document);
        document
    }

    fn operation(&self, route: &Route) -> Value {
        let operation = route.operation;
        let parameters: Vec<Value> =
            route.parameters.iter().map(|r| r.parameter.document(&r.fields)).collect();
        let mut rendered = json!({
            "operationId": operation.id,
            "tags": [operation.tag],
            "summary": operation.summary,
            "responses": self.responses(operation),
        });
        match operation.needs {
            RequiredAccess::Nothing => rendered["security"] = json!([]),
            RequiredAccess::Cell(access) | RequiredAccess::Endpoint(access) => {
                rendered["x-role"] = json!(access.name());
            }
        }
        if !parameters.is_empty() {
            rendered["parameters"] = Value::Array(parameters);
        }
        if let Some(body) = &operation.body {
            rendered["requestBody"] = self.body(body);
        }
        if operation.takes_archive() {
            rendered["requestBody"] = json!({
                "description": "A tar archive. `application/x-tar` is accepted too.",
                "required": true,
                // openapi-python-client supports no other binary media type.
                "content": {OCTET_STREAM: binary()},
            });
        }
        rendered
    }

    /// Returns a copy of `schema` in which no field is required, for responses reduced by
    /// `fields=`. Each `$ref` in the copy points to a copy of the same form.
    fn partial(&self, schema: &Value) -> Value {
        match schema {
            Value::Object(keywords) => {
                let mut rendered = Map::new();
                for (keyword, value) in keywords {
                    match (keyword.as_str(), value) {
                        ("required", Value::Array(_)) => {}
                        ("$ref", Value::String(reference)) => {
                            let name = reference.rsplit('/').next().unwrap_or_default();
                            let partial_name = format!("Some{name}");
                            self.define_partial(name, &partial_name);
                            let reference = format!("#/components/schemas/{partial_name}");
                            rendered.insert("$ref".to_owned(), json!(reference));
                        }
                        // Once an enum's tag field is optional, a value may match several variants,
                        // so `oneOf` becomes `anyOf`.
                        ("oneOf", value) => {
                            rendered.insert("anyOf".to_owned(), self.partial(value));
                        }
                        (keyword, value) => {
                            rendered.insert(keyword.to_owned(), self.partial(value));
                        }
                    }
                }
                Value::Object(rendered)
            }
            Value::Array(all) => all.iter().map(|one| self.partial(one)).collect(),
            Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => schema.clone(),
        }
    }

    fn define_partial(&self, name: &str, partial_name: &str) {
        let Some(full_schema) = self.definitions.get(name) else { return };
        // Insert a placeholder first, so that converting a schema that refers to itself does not
        // recurse forever.
        let existing = self.partials.borrow_mut().insert(partial_name.to_owned(), Value::Null);
        let rendered = existing.unwrap_or_else(|| self.partial(full_schema));
        self.partials.borrow_mut().insert(partial_name.to_owned(), rendered);
    }

    fn body(&self, body: &Body) -> Value {
        // The example always parses: a test validates every request body example against its
        // schema.
        let example: Value = serde_json::from_str(body.example).unwrap_or_default();
        json!({
            "required": body.required,
            "content": {
                "application/json": {"schema": self.refer(body.schema), "example": example},
            },
        })
    }

    fn responses(&self, operation: &Operation) -> Value {
        let mut responses = Map::new();
        let (is_projected, is_read) =
            (has_parameter(operation, "fields"), has_parameter(operation, "consistency"));
        for answer in operation.answers {
            let mut rendered = self.answer(answer, is_projected, is_read);
            let links: Map<String, Value> = operation
                .links
                .iter()
                .filter(|link| link.status == answer.status)
                .map(link)
                .collect();
            if !links.is_empty() {
                rendered["links"] = Value::Object(links);
            }
            responses.insert(answer.status.to_string(), rendered);
        }
        if has_parameter(operation, "If-None-Match") {
            let headers = headers(true, true);
            let rendered = json!({"description": "Not modified.", "headers": headers});
            responses.insert("304".to_owned(), rendered);
        }
        let mut by_status: BTreeMap<u16, Vec<ProblemKind>> = BTreeMap::new();
        for kind in problems(operation) {
            by_status.entry(kind.status()).or_default().push(kind);
        }
        for (status, kinds) in by_status {
            let name = self.problem(status, &kinds);
            let rendered = json!({"$ref": format!("#/components/responses/{name}")});
            responses.insert(status.to_string(), rendered);
        }
        Value::Object(responses)
    }

    /// Registers a problem response and returns its name. Operations with identical problems share
    /// the response.
    fn problem(&self, status: u16, kinds: &[ProblemKind]) -> String {
        let codes: Vec<String> = kinds.iter().map(|kind| kind.code().replace('-', "_")).collect();
        let name = format!("Problem{status}_{}", codes.join("."));
        let mut problems = self.problems.borrow_mut();
        problems.entry(name.clone()).or_insert_with(|| problem(status, kinds));
        name
    }

    /// Describes a successful response. If `is_projected`, the body may lack any field that
    /// `fields=` did not select.
    fn answer(&self, answer: &ResponseSpec, is_projected: bool, is_read: bool) -> Value {
        let headers = headers(answer.etag, is_read);
        let mut rendered = json!({"description": answer.summary, "headers": headers});
        let content: Map<String, Value> = answer
            .content
            .iter()
            .map(|content| match content {
                Content::Json(schema) => {
                    let full_schema = self.refer(*schema);
                    let schema = match is_projected {
                        false => full_schema,
                        true => {
                            generators::full_or_partial(&full_schema, &self.partial(&full_schema))
                        }
                    };
                    ("application/json".to_owned(), json!({"schema": schema}))
                }
                Content::Binary(media) => ((*media).to_owned(), binary()),
                Content::Text(OCTET_STREAM) => (OCTET_STREAM.to_owned(), binary()),
                Content::Text(EVENT_STREAM) => (EVENT_STREAM.to_owned(), event()),
                Content::Text(media) => {
                    ((*media).to_owned(), json!({"schema": {"type": "string"}}))
                }
            })
            .collect();
        if !content.is_empty() {
            rendered["content"] = Value::Object(content);
        }
        rendered
    }
}

fn event() -> Value {
    let text = json!({"type": "string"});
    json!({"schema": {
        "description": "Each server-sent event. `data` is JSON.",
        "type": "object",
        "properties": {"event": text, "id": text, "data": text},
        "required": ["event", "data"],
    }})
}

fn binary() -> Value {
    json!({"schema": {"type": "string", "format": "binary"}})
}

fn has_parameter(operation: &Operation, name: &str) -> bool {
    operation.parameters().any(|parameter| parameter.name == name)
}

/// Returns an operation's possible problems: the declared kinds plus the kinds implied by its
/// access, parameters and body.
fn problems(operation: &Operation) -> BTreeSet<ProblemKind> {
    let mut kinds = BTreeSet::from([
        ProblemKind::BadRequest,
        ProblemKind::TooLarge,
        ProblemKind::TooMany,
        ProblemKind::Internal,
        ProblemKind::NoLeader,
        ProblemKind::Ending,
        ProblemKind::TimedOut,
    ]);
    if operation.needs != RequiredAccess::Nothing {
        kinds.extend([ProblemKind::Unauthenticated, ProblemKind::Forbidden]);
    }
    if operation.parameters().any(|parameter| parameter.place == ParameterLocation::Path) {
        kinds.insert(ProblemKind::NotFound);
    }
    if operation.body.is_some() {
        kinds.extend([ProblemKind::MediaType, ProblemKind::Invalid]);
    }
    if operation.takes_archive() {
        kinds.insert(ProblemKind::MediaType);
    }
    if has_parameter(operation, "Idempotency-Key") {
        kinds.extend([ProblemKind::KeyReused, ProblemKind::Unconfirmed, ProblemKind::RollCall]);
    }
    if has_parameter(operation, "If-Match") {
        kinds.insert(ProblemKind::ConditionFailed);
    }
    if has_parameter(operation, "page") {
        kinds.extend([ProblemKind::UnknownToken, ProblemKind::Gone]);
    }
    kinds.extend(operation.problems);
    // A name in the path, the query or the body may match in several endpoints, or be a prefix of
    // several IDs. Only the cell's own objects have unique names.
    let unique =
        ["cluster", "datastore", "endpoint", "host", "incident", "label", "replica", "user"];
    let is_in_path = operation
        .parameters()
        .any(|it| it.place == ParameterLocation::Path && !unique.contains(&it.name));
    if is_in_path || operation.problems.contains(&ProblemKind::NotFound) {
        kinds.insert(ProblemKind::Ambiguous);
    }
    kinds
}

fn headers(etag: bool, is_read: bool) -> Value {
    let mut headers = json!({
        "X-Request-Id": {
            "description": "Request id. It appears in every log line that the request causes.",
            "required": true,
            "schema": {"type": "string", "pattern": "^request-[0-9a-f]{32}$"},
        },
    });
    if is_read {
        let number = |description: &str| {
            json!({
                "description": description,
                "schema": {
                    "type": "integer", "format": "uint64", "minimum": 0, "maximum": u64::MAX,
                },
            })
        };
        headers["Berth-Applied-Index"] = number("Last log index that this replica has applied.");
        headers["Berth-Age-Ms"] =
            number("Upper bound on the staleness of the response, in milliseconds.");
    }
    if etag {
        headers["ETag"] = json!({
            "description":
                "Revision of the response. Use it in If-None-Match, or in If-Match of an update.",
            "schema": {"type": "string", "pattern": r#"^"[0-9a-f]{44}"$"#},
        });
    }
    headers
}

fn problem(status: u16, kinds: &[ProblemKind]) -> Value {
    let codes: Vec<&str> = kinds.iter().map(|kind| kind.code()).collect();
    let titles: Vec<String> =
        kinds.iter().map(|kind| format!("`{}`: {}.", kind.code(), kind.title())).collect();
    let mut headers = headers(false, false);
    if kinds.iter().any(|kind| kind.is_retryable()) {
        headers["Retry-After"] = json!({
            "description": "Seconds.",
            "schema": {"type": "integer", "minimum": 1, "maximum": 60},
        });
    }
    json!({
        "description": titles.join(" "),
        "headers": headers,
        "content": {
            PROBLEM_JSON: {
                "schema": {
                    "allOf": [{"$ref": "#/components/schemas/ProblemView"}],
                    "properties": {"status": {"const": status}, "code": {"enum": codes}},
                },
            },
        },
    })
}

fn link(link: &Link) -> (String, Value) {
    let rendered = json!({"operationId": link.to, "parameters": {link.parameter: link.from}});
    (link.to.to_owned(), rendered)
}

/// Adds the missing `minimum` and `maximum` to integer schemas, according to their `format`.
fn add_integer_bounds(schema: &mut Value) {
    match schema {
        Value::Object(keywords) => {
            let max = match keywords.get("format").and_then(Value::as_str) {
                Some("uint8") => Some(u64::from(u8::MAX)),
                Some("uint16") => Some(u64::from(u16::MAX)),
                Some("uint32") => Some(u64::from(u32::MAX)),
                Some("uint64") => Some(u64::MAX),
                Some("int16") => Some(i16::MAX as u64),
                Some("int32") => Some(i32::MAX as u64),
                Some(_) | None => None,
            };
            if let Some(max) = max {
                keywords.entry("maximum").or_insert_with(|| json!(max));
            }
            let min = match keywords.get("format").and_then(Value::as_str) {
                Some("int16") => Some(i64::from(i16::MIN)),
                Some("int32") => Some(i64::from(i32::MIN)),
                Some(_) | None => None,
            };
            if let Some(min) = min {
                keywords.entry("minimum").or_insert_with(|| json!(min));
            }
            keywords.values_mut().for_each(add_integer_bounds);
        }
        Value::Array(all) => all.iter_mut().for_each(add_integer_bounds),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
    }
}

#[cfg(test)]
mod tests;
