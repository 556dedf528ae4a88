//! An HTTP client for the Docker Engine in a builder. Each request has its own connection, which
//! goes through the builder's node and guest agent, not over a network.

use crate::answer::Body;
use crate::error::DockerError;
use berth_api_operations::Context;
use berth_api_operations::View;
use berth_api_operations::builder::{self, Builder, Started};
use berth_api_operations::lease::Lease;
use bytes::Bytes;
use http_body_util::{BodyExt as _, Limited};
use hyper::body::Incoming;
use hyper::header::{CONNECTION, HOST, HeaderName, HeaderValue, UPGRADE};
use hyper::upgrade::Upgraded;
use hyper::{HeaderMap, Method, Request, Response};
use hyper_util::rt::TokioIo;
use serde_json::Value;
use std::fmt::Display;

/// Maximum size of a response that is buffered in full.
pub const RESPONSE_MAX: usize = 16 << 20;

pub struct Engine {
    pub builder: Builder,
    _lease: Lease,
}

impl Engine {
    /// Starts the endpoint's builder if necessary, and returns whether it has booted. It stays up for
    /// as long as the engine exists.
    pub async fn start(context: &Context) -> Result<(Engine, bool), DockerError> {
        let Started { builder, lease, has_booted } = builder::start(context, ping).await?;
        Ok((Engine { builder, _lease: lease }, has_booted))
    }

    pub fn running(context: &Context, view: &View) -> Option<Engine> {
        Builder::running(context, view).map(Engine::of)
    }

    fn of(builder: Builder) -> Engine {
        Engine { builder, _lease: Lease::default() }
    }

    /// Returns the context in which the server acts for the caller that started the build.
    pub fn context(&self) -> &Context {
        &self.builder.context
    }

    /// Sends a request to the builder's engine. An error status is returned as an error with the
    /// engine's message.
    pub async fn send(
        &self,
        (method, target): (Method, &str),
        headers: HeaderMap,
        body: Body,
    ) -> Result<Response<Incoming>, DockerError> {
        let mut request = Request::new(body);
        *request.method_mut() = method;
        *request.uri_mut() = target.parse().map_err(|_| DockerError::bad("invalid parameters"))?;
        *request.headers_mut() = headers;
        request.headers_mut().insert(HOST, HeaderValue::from_static("builder"));
        let io = TokioIo::new(self.builder.connect().await?);
        let (mut sender, connection) =
            hyper::client::conn::http1::handshake(io).await.map_err(connection_error)?;
        tokio::spawn(connection.with_upgrades());
        let response = sender.send_request(request).await.map_err(connection_error)?;
        let status = response.status();
        if status.as_u16() < 400 {
            return Ok(response);
        }
        let text = read(response.into_body()).await?;
        let error: Value = serde_json::from_slice(&text).unwrap_or_default();
        Err(match error["message"].as_str() {
            Some(message) => DockerError::new(status, message),
            None => DockerError::new(status, String::from_utf8_lossy(&text).trim()),
        })
    }

    /// Sends a request without a body and parses the JSON response. An empty response yields
    /// `null`.
    pub async fn json(&self, method: Method, target: &str) -> Result<Value, DockerError> {
        let response = self.send((method, target), HeaderMap::new(), Body::default()).await?;
        let text = read(response.into_body()).await?;
        if text.is_empty() {
            Ok(Value::Null)
        } else {
            serde_json::from_slice(&text).map_err(connection_error)
        }
    }

    /// Opens a connection to the engine and upgrades it to HTTP/2.
    pub async fn upgrade(
        &self,
        target: &str,
        client_headers: &HeaderMap,
    ) -> Result<TokioIo<Upgraded>, DockerError> {
        let mut headers = forwarded(client_headers, "x-docker-expose-session-");
        headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
        headers.insert(UPGRADE, HeaderValue::from_static("h2c"));
        let response = self.send((Method::POST, target), headers, Body::default()).await?;
        Ok(TokioIo::new(hyper::upgrade::on(response).await.map_err(connection_error)?))
    }
}

async fn ping(builder: Builder) -> Result<(), String> {
    Engine::of(builder).json(Method::HEAD, "/_ping").await.map(drop).map_err(|error| error.message)
}

/// Returns only the headers whose names start with `prefix`, so that the client's berth credentials
/// never reach the builder.
pub fn forwarded(headers: &HeaderMap, prefix: &str) -> HeaderMap {
    let has_prefix = |(name, _): &(&HeaderName, _)| name.as_str().starts_with(prefix);
    headers.iter().filter(has_prefix).map(|(name, value)| (name.clone(), value.clone())).collect()
}

pub async fn read(body: Incoming) -> Result<Bytes, DockerError> {
    Ok(Limited::new(body, RESPONSE_MAX).collect().await.map_err(connection_error)?.to_bytes())
}

pub fn query<'a>(pairs: impl IntoIterator<Item = (&'a str, &'a str)>) -> String {
    form_urlencoded::Serializer::new(String::new()).extend_pairs(pairs).finish()
}

pub fn connection_error(error: impl Display) -> DockerError {
    builder::connection_error(error).into()
}
