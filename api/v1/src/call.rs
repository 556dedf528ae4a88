//! The input of a handler: one request whose parameters and body were validated against its
//! operation.

use super::api::Api;
use super::errors::{Problem, ProblemKind};
use actix_web::{HttpRequest, web};
use berth_api_operations::OperationError;
use berth_api_operations::access::Caller;
use bytes::Bytes;
use serde::de::DeserializeOwned;
use std::time::Duration;

/// A request that has been authorized and validated for its operation.
pub struct Call {
    pub api: web::Data<Api>,
    pub caller: Caller,
    pub request: HttpRequest,
    pub body: Bytes,
    /// The unread input of an archive upload or a WebSocket.
    pub payload: Option<web::Payload>,
    /// Decoded parameters as `(name, value)`, in order of arrival.
    pub values: Vec<(&'static str, String)>,
}

impl Call {
    /// Returns the first value of parameter `name`.
    pub fn text(&self, name: &str) -> Option<&str> {
        self.values.iter().find(|(found, _)| *found == name).map(|(_, value)| value.as_str())
    }

    pub fn all<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a str> {
        self.values.iter().filter(move |(found, _)| *found == name).map(|(_, value)| value.as_str())
    }

    /// Returns a path parameter. Routing guarantees that the parameter is present.
    pub fn path(&self, name: &str) -> &str {
        self.text(name).unwrap_or_default()
    }

    pub fn flag(&self, name: &str) -> bool {
        matches!(self.text(name), Some("" | "true"))
    }

    pub fn number(&self, name: &str) -> Option<u64> {
        self.text(name).and_then(|text| text.parse().ok())
    }

    /// Returns the timeout that `?wait` requests, or `None` if the client does not wait.
    pub fn wait(&self) -> Option<Duration> {
        let max = self.api.limits.wait;
        match self.text("wait") {
            None | Some("false") => None,
            Some("" | "true") => Some(max),
            Some(_) => self.number("wait").map(|seconds| Duration::from_secs(seconds).min(max)),
        }
    }

    /// Returns true if the client accepts a stale read of this replica's local state.
    pub fn is_stale(&self) -> bool {
        self.text("consistency") == Some("stale")
    }

    /// Converts the error of an operation.
    pub fn problem(&self, error: OperationError) -> Problem {
        Problem::of(&super::api::newest(&self.api), error)
    }

    /// Deserializes the body, which has already passed schema validation.
    pub fn body<T: DeserializeOwned>(&self) -> Result<T, Problem> {
        serde_json::from_slice(&self.body)
            .map_err(|error| Problem::new(ProblemKind::Invalid, format!("invalid body: {error}")))
    }

    /// Like [`Call::body`], but returns the default value for an empty body.
    pub fn body_or_default<T: DeserializeOwned + Default>(&self) -> Result<T, Problem> {
        if self.body.is_empty() { Ok(T::default()) } else { self.body() }
    }
}
