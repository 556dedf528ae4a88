//! Requests for every route of both APIs, generated from the OpenAPI document and the Docker route
//! table. A placeholder such as `$container` expands to every way of referring to such an object.

use berth_api::docker::routes::{ROUTES, Served};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::net::SocketAddr;

/// The values to substitute for each placeholder in a request template, such as the name and id for
/// `$container`.
pub type References = BTreeMap<&'static str, Vec<String>>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Request {
    pub is_docker: bool,
    /// The method and the path template.
    pub route: String,
    /// The method, path and query.
    pub line: String,
    pub body: String,
    /// Value of the `Berth-Endpoint` header. The header is omitted if this is empty.
    pub endpoint: String,
}

impl Request {
    /// Concatenates the parts of the request that can contain an object's name or id.
    pub fn text(&self) -> String {
        format!("{} {} {}", self.line, self.endpoint, self.body)
    }

    /// Applies `change` to the parts of the request that can name an object.
    pub fn map(&self, change: impl Fn(&str) -> String) -> Request {
        let [line, body, endpoint] = [&self.line, &self.body, &self.endpoint].map(|it| change(it));
        Request { line, body, endpoint, ..self.clone() }
    }

    /// Returns one request for each combination of placeholder values.
    pub fn expand(&self, references: &References) -> Vec<Request> {
        let text = self.text();
        let Some((name, values)) = references.iter().find(|(name, _)| text.contains(**name)) else {
            assert!(!text.contains('$'), "an unknown placeholder: {text}");
            return vec![self.clone()];
        };
        let fill = |value: &String| {
            let mut request = self.map(|text| text.replace(name, value));
            request.line = self.line.replace(name, &value.replace('/', "%2F"));
            request.expand(references)
        };
        values.iter().flat_map(fill).collect()
    }
}

/// Replaces each path parameter with a placeholder or name chosen by the preceding path segment,
/// such as `$container` after `containers`. Uses `fallback` after an unknown segment.
fn with_placeholders(template: &str, fallback: &'static str) -> String {
    let segments: Vec<&str> = template.split('/').collect();
    let filled = segments.windows(2).map(|pair| match pair[0] {
        _ if !pair[1].starts_with('{') => pair[1],
        "containers" | "container-vms" | "pods" => "$container",
        "images" | "distribution" => "$image",
        "networks" | "container-networks" => "$network",
        "volumes" => "$volume",
        "exec" => "$exec",
        "services" => "$service",
        "tasks" => "$task",
        "secrets" => "$secret",
        "configs" => "$config",
        "rules" => "$rule",
        "placements" => "$reservation",
        "tokens" => "$token",
        "volume-stores" => "$store",
        "volume-schedules" => "$schedule",
        "endpoints" => "$endpoint",
        "clusters" | "policies" => "main",
        "hosts" | "nodes" => "host-1",
        "datastores" => "shared",
        "incidents" | "migrations" | "replicas" => "1",
        _ => fallback,
    });
    filled.map(|segment| format!("/{segment}")).collect()
}

/// Queries and bodies for the Docker routes that need them. `own` is the name of a container and a
/// network that belong to the tenant sending the request.
const DOCKER_INPUTS: &[(&str, &str, &str)] = &[
    ("GET /containers/json", "?all=1&size=1", ""),
    ("GET /containers/json", "?all=1&filters=%7B%22before%22:[%22$container%22]%7D", ""),
    ("GET /containers/json", "?all=1&filters=%7B%22ancestor%22:[%22$image%22]%7D", ""),
    ("GET /containers/json", "?all=1&filters=%7B%22volume%22:[%22$volume%22]%7D", ""),
    ("GET /containers/json", "?all=1&filters=%7B%22network%22:[%22$network%22]%7D", ""),
    ("POST /containers/create", "?name=probe", r#"{"Image": "$image"}"#),
    (
        "POST /containers/create",
        "?name=probe",
        r#"{"Image": "busybox", "HostConfig": {"VolumesFrom": ["$container"]}}"#,
    ),
    (
        "POST /containers/create",
        "?name=probe",
        r#"{"Image": "busybox", "HostConfig": {"Links": ["$container:db"]}}"#,
    ),
    (
        "POST /containers/create",
        "?name=probe",
        r#"{"Image": "busybox", "HostConfig": {"NetworkMode": "$network"}}"#,
    ),
    (
        "POST /containers/create",
        "?name=probe",
        r#"{"Image": "busybox", "HostConfig": {"NetworkMode": "container:$container"}}"#,
    ),
    ("GET /containers/{id}/logs", "?stdout=1", ""),
    ("GET /containers/{id}/stats", "?stream=0", ""),
    ("POST /containers/{id}/resize", "?h=1&w=1", ""),
    ("POST /containers/{id}/update", "", r#"{"PidsLimit": 9}"#),
    ("POST /containers/{id}/rename", "?name=renamed", ""),
    ("POST /containers/{id}/attach", "?logs=1&stdout=1", ""),
    ("GET /containers/{id}/attach/ws", "?logs=1&stdout=1", ""),
    ("DELETE /containers/{id}", "?force=1&v=1", ""),
    ("HEAD /containers/{id}/archive", "?path=/etc", ""),
    ("GET /containers/{id}/archive", "?path=/etc", ""),
    ("PUT /containers/{id}/archive", "?path=/etc", "x"),
    ("POST /containers/{id}/exec", "", r#"{"Cmd": ["true"]}"#),
    ("POST /exec/{id}/start", "", r#"{"Detach": true}"#),
    ("POST /exec/{id}/resize", "?h=1&w=1", ""),
    ("GET /images/json", "?all=1", ""),
    ("GET /images/json", "?filters=%7B%22since%22:[%22$image%22]%7D", ""),
    ("POST /images/create", "?fromImage=registry.test/app&tag=1", ""),
    ("POST /images/{name}/tag", "?repo=tagged", ""),
    ("DELETE /images/{name}", "?force=1", ""),
    ("GET /images/search", "?term=registry.test/app", ""),
    ("POST /images/prune", "?filters=%7B%22dangling%22:[%22false%22]%7D", ""),
    ("GET /images/get", "?names=$image", ""),
    ("POST /images/load", "", "loaded:1"),
    ("POST /berth/files", "", "{}"),
    ("POST /berth/files/move", "?path=/a&path=/b", ""),
    ("POST /auth", "", r#"{"serveraddress": "registry.test", "password": "right"}"#),
    ("POST /commit", "?container=$container&repo=committed", ""),
    ("GET /events", "?since=0&until=$now", ""),
    ("POST /volumes/create", "", r#"{"Name": "created"}"#),
    ("POST /volumes/create", "", r#"{"DriverOpts": {"VolumeStore": "$store"}}"#),
    ("POST /volumes/prune", "?filters=%7B%22all%22:[%22true%22]%7D", ""),
    ("POST /networks/create", "", r#"{"Name": "created"}"#),
    ("POST /networks/{id}/connect", "", r#"{"Container": "own"}"#),
    ("POST /networks/{id}/connect", "", r#"{"Container": "$container"}"#),
    ("POST /networks/{id}/disconnect", "", r#"{"Container": "own"}"#),
    ("POST /networks/{id}/disconnect", "", r#"{"Container": "$container", "Force": true}"#),
    (
        "POST /services/create",
        "",
        r#"{"Name": "created", "Mode": {"Replicated": {"Replicas": 0}},
            "TaskTemplate": {"ContainerSpec": {"Image": "busybox"}}}"#,
    ),
    (
        "POST /services/create",
        "",
        r#"{"Name": "probe",
            "TaskTemplate": {"ContainerSpec": {"Image": "busybox"}, "Networks": [{"Target": "$network"}]}}"#,
    ),
    ("POST /services/{id}/update", "?version=1", "{}"),
    ("POST /services/{id}/update", "?version=1&rollback=previous", "{}"),
    ("GET /services/{id}/logs", "?stdout=1", ""),
    ("GET /tasks", "", ""),
    ("GET /tasks", "?filters=%7B%22service%22:[%22$service%22]%7D", ""),
    ("GET /tasks", "?filters=%7B%22id%22:[%22$task%22]%7D", ""),
    ("GET /tasks/{id}/logs", "?stdout=1", ""),
    ("POST /secrets/create", "", r#"{"Name": "created", "Data": "eA=="}"#),
    ("POST /secrets/{id}/update", "?version=1", r#"{"Data": "eA=="}"#),
    (
        "POST /containers/create",
        "?name=probe",
        r#"{"Image": "busybox", "Labels": {"berth.secrets": "$secret"}}"#,
    ),
    ("POST /configs/create", "", r#"{"Name": "created", "Data": "eA=="}"#),
    ("POST /configs/{id}/update", "?version=1", r#"{"Data": "eA=="}"#),
    (
        "POST /containers/create",
        "?name=probe",
        r#"{"Image": "busybox", "Labels": {"berth.configs": "$config"}}"#,
    ),
];

pub fn docker() -> Vec<Request> {
    let mut requests = Vec::new();
    for (method, template, served) in ROUTES {
        let route = format!("{method} {template}");
        let fallback = if matches!(served, Served::By(_)) { "$any" } else { "$exec" };
        let path = with_placeholders(template, fallback);
        let request = |query: &str, body: &str| Request {
            is_docker: true,
            route: route.clone(),
            line: format!("{method} /v1.50{path}{query}"),
            body: body.to_owned(),
            endpoint: String::new(),
        };
        let inputs = DOCKER_INPUTS.iter().filter(|input| input.0 == route);
        let mut variants: Vec<_> = inputs.map(|(_, query, body)| request(query, body)).collect();
        if variants.is_empty() {
            variants.push(request("", ""));
        }
        variants.push(Request { endpoint: "$header".to_owned(), ..variants[0].clone() });
        requests.extend(variants);
    }
    requests
}

/// Returns requests for every `/v1` operation. Socket addresses in the document's examples are
/// replaced with `unused`.
pub fn v1(unused: SocketAddr) -> Vec<Request> {
    let document = berth_api::v1::document().unwrap();
    let mut requests = Vec::new();
    for (template, operations) in document["paths"].as_object().unwrap() {
        for (method, operation) in operations.as_object().unwrap() {
            let (method, path) = (method.to_uppercase(), with_placeholders(template, "$any"));
            let request = |query: &str, body: &Value| Request {
                is_docker: false,
                route: format!("{method} {template}"),
                line: format!("{method} {path}{query}"),
                body: if body.is_null() { String::new() } else { body.to_string() },
                endpoint: String::new(),
            };
            let content = &operation["requestBody"]["content"]["application/json"];
            let mut example = content["example"].clone();
            replace_addresses(&mut example, unused);
            if let Some(members) = example.as_object_mut() {
                members.remove("endpoint");
            }
            let required = if template.ends_with("/archive") { "?path=/etc" } else { "" };
            requests.push(request(required, &example));
            // Connect and disconnect also name a network of the other tenant for an own container.
            if path.contains("$container") && path.contains("$network") {
                for placeholder in ["$container", "$network"] {
                    requests.push(request("", &example).map(|it| it.replace(placeholder, "own")));
                }
            }

            let parameters = operation["parameters"].as_array().into_iter().flatten();
            for parameter in parameters.filter(|parameter| parameter["in"] == "query") {
                let query = match parameter["name"].as_str().unwrap() {
                    "endpoint" => "?endpoint=$endpoint",
                    "store" => "?store=vault",
                    "host" => "?host=host-1",
                    "cluster" => "?cluster=main",
                    "dry_run" => "?dry_run",
                    _ => continue,
                };
                requests.push(request(query, &example));
            }
            let schema =
                content["schema"]["$ref"].as_str().and_then(|it| document.pointer(&it[1..]));
            if operation["operationId"] == "createContainerVm" {
                for (member, value) in [
                    ("mounts", json!([{"path": "/data", "source": "$volume"}])),
                    ("volumes_from", json!(["$container"])),
                    ("networks", json!([{"network": "$network"}])),
                ] {
                    let mut body = example.clone();
                    body[member] = value;
                    requests.push(request("", &body));
                }
            }
            for member in ["endpoint", "image", "reservation"] {
                if schema.is_some_and(|schema| schema["properties"].get(member).is_some()) {
                    let mut body = example.clone();
                    body[member] = format!("${member}").into();
                    requests.push(request("", &body));
                }
            }
        }
    }
    requests
}

fn replace_addresses(value: &mut Value, with: SocketAddr) {
    match value {
        Value::String(text) if text.parse::<SocketAddr>().is_ok() => *text = with.to_string(),
        Value::Array(items) => items.iter_mut().for_each(|it| replace_addresses(it, with)),
        Value::Object(members) => members.values_mut().for_each(|it| replace_addresses(it, with)),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
    }
}
