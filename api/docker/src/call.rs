//! The input of a handler: one authorized request.

use super::answer::{self, Answer};
use super::error::DockerError;
use super::peer::Peer;
use super::query::Query;
use super::routes::Endpoint;
use super::upload::Upload;
use super::{admission, json_body};
use berth_api_operations::Context;
use berth_docker_notation::version::ApiVersion;
use berth_model::service::ServiceSpec;
use bytes::Bytes;
use hyper::header::CONTENT_TYPE;
use hyper::{Method, Request, StatusCode};
use serde_json::Value;
use std::sync::Arc;

/// A Docker API request with its authenticated caller and server context.
pub(super) struct Call {
    pub context: Context,
    pub peer: Arc<Peer>,
    pub version: ApiVersion,
    pub query: Query,
    /// Value of the placeholder in the route's path, such as a container name or ID.
    pub name: String,
    pub request: Request<Upload>,
    pub route: Endpoint,
}

impl std::ops::Deref for Call {
    type Target = Context;

    fn deref(&self) -> &Context {
        &self.context
    }
}

/// Returns the response to a request that created the object `name`.
pub(super) fn created(name: String, body: &serde_json::Value) -> Answer {
    let mut answer = answer::json(StatusCode::CREATED, body);
    answer.extensions_mut().insert(admission::Created(name));
    answer
}

impl Call {
    /// Takes the request body, to stream it.
    pub fn take_body(&mut self) -> Upload {
        std::mem::replace(self.request.body_mut(), Upload::empty())
    }

    /// Reads the request body, up to `limit` bytes. For an operation that takes JSON, the result is
    /// one well-formed value.
    pub async fn body(&mut self, limit: usize) -> Result<Bytes, DockerError> {
        let body = self.request.body_mut().read(limit).await?;
        if !json_body::OPERATIONS.contains(&self.route) {
            return Ok(body);
        }
        json_body::check(self.request.headers().get(CONTENT_TYPE), &body)
    }

    /// Like [`Self::body`], but the error for an oversized body names the container's environment
    /// variables and arguments as the likely cause.
    pub async fn body_with_environment(&mut self, limit: usize) -> Result<Bytes, DockerError> {
        self.body(limit).await.map_err(|mut error| {
            if error.status == hyper::StatusCode::PAYLOAD_TOO_LARGE {
                error.message = format!(
                    "environment, arguments and other settings together exceed the limit of {} \
                     KiB; pass large values in a file with `docker cp` or a volume",
                    limit >> 10
                );
            }
            error
        })
    }

    pub fn is_head(&self) -> bool {
        self.request.method() == Method::HEAD
    }
}

pub async fn read_json(call: &mut Call) -> Result<Value, DockerError> {
    let body = call.body(ServiceSpec::TEXT_MAX).await?;
    serde_json::from_slice(&body)
        .map_err(|error| DockerError::bad(format!("invalid JSON: {error}")))
}
