//! A client of both APIs with one credential: the local admin's, or a tenant's token.

use super::Cell;
use super::http::{self, OpenResponse, Response};
use berth_model::FeatureLevel;
use serde_json::{Value, json};
use std::net::SocketAddr;

/// An empty request body.
pub const EMPTY: Value = Value::Null;

#[derive(Clone)]
pub struct Caller {
    docker: SocketAddr,
    api: SocketAddr,
    headers: Vec<(&'static str, String)>,
    /// Secret of the API token that this caller sends. Empty for the local admin, which needs no
    /// token.
    pub secret: String,
}

impl Cell {
    /// Waits until the cell's feature level supports tenants, and returns a caller for the local
    /// admin.
    pub async fn admin(&self) -> Caller {
        self.until(|fleet| fleet.feature_level() >= FeatureLevel::TENANTS).await;
        let headers = vec![("content-type", "application/json".to_owned())];
        Caller { docker: self.docker, api: self.api, headers, secret: String::new() }
    }

    /// Creates an endpoint with `busybox` and a default volume store on any datastore. Returns a
    /// caller that uses the endpoint's admin token, which is named `admin`.
    pub async fn tenant(&self, name: &str) -> Caller {
        let admin = self.admin().await;
        admin.v1("POST /endpoints", json!({"name": name})).await.expect(201);
        let store = format!("PUT /endpoints/{name}/volume-stores/default");
        admin.v1(&store, json!({"class": "*"})).await.expect(200);
        let token =
            json!({"name": "admin", "endpoint": name, "grant": {"kind": "api", "role": "admin"}});
        let tenant = admin.with_token(&admin.v1("POST /tokens", token).await.expect(201));
        tenant.load("busybox:latest").await;
        tenant
    }
}

impl Caller {
    /// Returns a caller that authenticates with `token`, the JSON response to a token creation.
    pub fn with_token(&self, token: &Value) -> Caller {
        let secret = token["secret"].as_str().unwrap().to_owned();
        Caller { secret: secret.clone(), ..self.with("authorization", &format!("Bearer {secret}")) }
    }

    /// Returns a copy of this caller that sends the given header with every request.
    pub fn with(&self, name: &'static str, value: &str) -> Caller {
        let mut caller = self.clone();
        caller.headers.retain(|(other, _)| *other != name);
        caller.headers.push((name, value.to_owned()));
        caller
    }

    /// Sends a Docker API request. `line` is a method and a path without the version. A string body
    /// is sent verbatim.
    pub async fn docker(&self, line: &str, body: Value) -> Response {
        self.send(self.docker, "/v1.50", line, &body).await
    }

    /// Sends a `/v1` request. `line` is a method and a path below `/v1`.
    pub async fn v1(&self, line: &str, body: Value) -> Response {
        self.send(self.api, "/v1", line, &body).await
    }

    pub async fn send(&self, to: SocketAddr, prefix: &str, line: &str, body: &Value) -> Response {
        let (method, path) = line.split_once(' ').unwrap();
        let body = match body {
            Value::Null => String::new(),
            Value::String(text) => text.clone(),
            Value::Bool(_) | Value::Number(_) | Value::Array(_) | Value::Object(_) => {
                body.to_string()
            }
        };
        http::request(to, method, &format!("{prefix}{path}"), &self.headers(), &body).await
    }

    /// Sends a request and returns as soon as the response headers have arrived.
    pub async fn open(&self, to: SocketAddr, method: &str, path: &str) -> OpenResponse {
        OpenResponse::send(to, method, path, &self.headers(), "").await
    }

    fn headers(&self) -> Vec<(&str, &str)> {
        self.headers.iter().map(|(name, value)| (*name, value.as_str())).collect()
    }

    pub async fn load(&self, image: &str) {
        let loaded = self.docker("POST /images/load?quiet=1", json!(image)).await;
        loaded.expect_text(200, "Loaded image");
    }

    /// Creates a container that runs until it is stopped, with the JSON fields of `extra` added to
    /// the request body.
    pub async fn create(&self, name: &str, extra: Value) -> Response {
        let mut body = json!({"Image": "busybox", "Cmd": ["sleep"]});
        for (key, value) in extra.as_object().into_iter().flatten() {
            body[key] = value.clone();
        }
        self.docker(&format!("POST /containers/create?name={name}"), body).await
    }

    pub async fn start(&self, name: &str) -> Response {
        self.docker(&format!("POST /containers/{name}/start"), EMPTY).await
    }

    /// Creates and starts a container, and returns its id.
    pub async fn run(&self, name: &str, extra: Value) -> String {
        let created = self.create(name, extra).await.expect(201);
        self.start(name).await.expect(204);
        created["Id"].as_str().unwrap().to_owned()
    }

    /// Fetches the object at a path below `/v1`.
    pub async fn get(&self, path: &str) -> Value {
        self.v1(&format!("GET {path}"), EMPTY).await.expect(200)
    }

    /// Fetches a list below `/v1` and returns the sorted values of each item's `field`.
    pub async fn list(&self, path: &str, field: &str) -> Vec<String> {
        let list = self.get(path).await;
        let items = list["items"].as_array().unwrap().iter();
        let mut values: Vec<_> = items.map(|it| it[field].as_str().unwrap().to_owned()).collect();
        values.sort();
        values
    }

    pub async fn set_policy(&self, endpoint: &str, patch: Value) -> Response {
        self.v1(&format!("PATCH /endpoints/{endpoint}/policy"), patch).await
    }
}
