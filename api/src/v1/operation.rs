//! The description of an API operation: one value that routes, validates and documents it.
//!
//! All three are generated from this value. So every route is in the document, and the API honors
//! every documented parameter, body and response.

use super::call::Call;
use super::errors::{Problem, ProblemKind};
use super::parameter::Parameter;
use crate::access::RequiredAccess;
use actix_web::HttpResponse;
use schemars::{JsonSchema, Schema, SchemaGenerator};
use std::pin::Pin;

pub type HandlerFuture = Pin<Box<dyn Future<Output = Result<HttpResponse, Problem>>>>;
/// Adds a type to the document, and says how to refer to it.
pub type SchemaOf = fn(&mut SchemaGenerator) -> Schema;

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
    /// With its parameters in braces.
    pub path: &'static str,
    pub id: &'static str,
    /// Who may ask for it.
    pub needs: RequiredAccess,
    pub tag: &'static str,
    pub summary: &'static str,
    /// In groups, so that lists share theirs.
    pub parameters: &'static [&'static [Parameter]],
    pub body: Option<Body>,
    pub answers: &'static [ResponseSpec],
    /// Beside those that follow from parameters and body.
    pub problems: &'static [ProblemKind],
    /// Where an answer's ids lead.
    pub links: &'static [Link],
    pub handler: fn(Call) -> HandlerFuture,
}

impl Operation {
    pub fn parameters(&self) -> impl Iterator<Item = &'static Parameter> + use<> {
        self.parameters.iter().copied().flatten()
    }
}

#[derive(Clone, Copy)]
pub struct Body {
    pub schema: SchemaOf,
    pub required: bool,
    /// JSON.
    pub example: &'static str,
}

/// One successful response of an operation.
#[derive(Clone, Copy)]
pub struct ResponseSpec {
    pub status: u16,
    pub summary: &'static str,
    pub content: &'static [Content],
    /// Whether it names the state of what it shows.
    pub etag: bool,
}

#[derive(Clone, Copy)]
pub enum Content {
    Json(SchemaOf),
    /// Text of this media type.
    Text(&'static str),
}

/// From an answer's status and a place in its body to the path parameter of another operation.
#[derive(Clone, Copy)]
pub struct Link {
    pub status: u16,
    pub to: &'static str,
    pub parameter: &'static str,
    pub from: &'static str,
}

pub fn schema_of<T: JsonSchema>(generator: &mut SchemaGenerator) -> Schema {
    generator.subschema_for::<T>()
}

/// An operation's handler out of an async function.
macro_rules! handler {
    ($function:path) => {
        |call| Box::pin($function(call))
    };
}
pub(super) use handler;
