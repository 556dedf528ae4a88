//! The description of an API operation: one value that routes, validates and documents it.
//!
//! All three are generated from this value. So every route is in the document, and the API honors
//! every documented parameter, body and response.

use super::call::Call;
use super::errors::{Problem, ProblemKind};
use super::parameter::Parameter;
use super::schema::SchemaOf;
use actix_web::HttpResponse;
use berth_api_operations::access::RequiredAccess;
use schemars::{JsonSchema, Schema, SchemaGenerator};
use std::pin::Pin;

pub type HandlerFuture = Pin<Box<dyn Future<Output = Result<HttpResponse, Problem>>>>;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum HttpMethod {
    Get,
    Post,
    Put,
    Patch,
    Delete,
}

impl HttpMethod {
    pub const fn name(self) -> &'static str {
        match self {
            HttpMethod::Get => "GET",
            HttpMethod::Post => "POST",
            HttpMethod::Put => "PUT",
            HttpMethod::Patch => "PATCH",
            HttpMethod::Delete => "DELETE",
        }
    }
}

pub struct Operation {
    pub verb: HttpMethod,
    /// URL path, with parameters in braces.
    pub path: &'static str,
    pub id: &'static str,
    /// Access level that a caller needs.
    pub needs: RequiredAccess,
    pub tag: &'static str,
    pub summary: &'static str,
    /// Parameters, in groups so that operations can share common sets.
    pub parameters: &'static [&'static [Parameter]],
    pub body: Option<Body>,
    pub answers: &'static [ResponseSpec],
    /// Problems in addition to the kinds implied by the parameters and body.
    pub problems: &'static [ProblemKind],
    /// OpenAPI links from ids in a response to other operations.
    pub links: &'static [Link],
    pub handler: fn(Call) -> HandlerFuture,
}

impl Operation {
    /// Whether the request's body is a tar archive, which the handler reads as it arrives.
    pub fn takes_archive(&self) -> bool {
        self.id == "putArchive"
    }

    pub fn is_websocket(&self) -> bool {
        self.answers.iter().any(|answer| answer.status == 101)
    }

    pub fn parameters(&self) -> impl Iterator<Item = &'static Parameter> + use<> {
        self.parameters.iter().copied().flatten()
    }
}

#[derive(Clone, Copy)]
pub struct Body {
    pub schema: SchemaOf,
    pub required: bool,
    /// Example body, as JSON.
    pub example: &'static str,
}

/// One successful response of an operation.
#[derive(Clone, Copy)]
pub struct ResponseSpec {
    pub status: u16,
    pub summary: &'static str,
    pub content: &'static [Content],
    /// True if the response has an `ETag` header.
    pub etag: bool,
}

#[derive(Clone, Copy)]
pub enum Content {
    Json(SchemaOf),
    /// Text of this media type.
    Text(&'static str),
    /// Bytes of this media type.
    Binary(&'static str),
}

/// An OpenAPI link: maps a value in the response with `status` to a path parameter of another
/// operation.
#[derive(Clone, Copy)]
pub struct Link {
    pub status: u16,
    pub to: &'static str,
    pub parameter: &'static str,
    pub from: &'static str,
}

pub const REMOVED: ResponseSpec =
    ResponseSpec { status: 204, summary: "The object was removed.", content: &[], etag: false };
pub const TAR: &str = "application/x-tar";
pub const OCTET_STREAM: &str = "application/octet-stream";
pub const EVENT_STREAM: &str = "text/event-stream";

pub fn schema_of<T: JsonSchema>(generator: &mut SchemaGenerator) -> Schema {
    generator.subschema_for::<T>()
}

/// Wraps an async function as an operation's handler.
macro_rules! handler {
    ($function:path) => {
        |call| Box::pin($function(call))
    };
}
pub(super) use handler;
