//! Validates the parameters and the body of a request against its operation.

use super::api::Api;
use super::call::Call;
use super::errors::{Problem, ProblemKind};
use super::operation::{Body, OCTET_STREAM, Operation, TAR};
use super::parameter::{CompiledParameter, ParameterLocation};
use super::schema;
use super::schema::{Node, Numbers, ValidationError};
use actix_web::http::header::CONTENT_TYPE;
use actix_web::{HttpRequest, web};
use berth_api_operations::access::Caller;
use bytes::Bytes;
use percent_encoding::percent_decode_str;
use std::sync::Arc;
use std::time::Duration;

/// An operation with its parameters and body schema compiled for validation.
pub struct Route {
    pub operation: &'static Operation,
    pub parameters: Vec<CompiledParameter>,
    pub body: Option<(Body, Node)>,
}

/// How long a request body may take to arrive.
const BODY_TIMEOUT: Duration = Duration::from_secs(30);

impl Route {
    pub fn parameters_in(
        &self,
        location: ParameterLocation,
    ) -> impl Iterator<Item = &CompiledParameter> {
        self.parameters.iter().filter(move |compiled| compiled.parameter.place == location)
    }
}

/// Reads the request from `caller` and validates its parameters and body against `route`.
pub async fn read_call(
    route: &Arc<Route>,
    api: web::Data<Api>,
    caller: Caller,
    request: HttpRequest,
    payload: web::Payload,
) -> Result<Call, Problem> {
    let values = parameters(route, &request)?;
    let (body, payload) = if route.operation.takes_archive() {
        media_type(&request, OCTET_STREAM).or_else(|_| media_type(&request, TAR))?;
        (Bytes::new(), Some(payload))
    } else if route.operation.is_websocket() && request.head().upgrade() {
        (Bytes::new(), Some(payload))
    } else {
        (body(route, &api, &request, payload).await?, None)
    };
    Ok(Call { api, caller, request, body, payload, values })
}

/// Decodes the path, query and header parameters into `(name, value)` pairs, and validates them
/// against `route`.
pub fn parameters(
    route: &Route,
    request: &HttpRequest,
) -> Result<Vec<(&'static str, String)>, Problem> {
    let mut values = Vec::new();
    path(route, request, &mut values)?;
    query(route, request.query_string(), &mut values)?;
    headers(route, request, &mut values)?;
    let mut required = route.operation.parameters().filter(|parameter| parameter.is_required);
    if let Some(missing) = required.find(|it| !values.iter().any(|(name, _)| *name == it.name)) {
        return Err(Problem::bad(format!("{}: this parameter is required", missing.name)));
    }
    Ok(values)
}

pub fn path(
    route: &Route,
    request: &HttpRequest,
    values: &mut Vec<(&'static str, String)>,
) -> Result<(), Problem> {
    for compiled in route.parameters_in(ParameterLocation::Path) {
        let name = compiled.parameter.name;
        let text = request.match_info().get(name).unwrap_or_default();
        let text = percent_decode_str(text).decode_utf8();
        let text = text.map_err(|_| Problem::not_found(format!("{name}: not valid UTF-8")))?;
        // An object with a syntactically invalid name cannot exist, so report such a path parameter
        // as 404 rather than 400.
        compiled.check(&text).map_err(|problem| Problem::not_found(problem.detail))?;
        values.push((name, text.into_owned()));
    }
    Ok(())
}

fn query(
    route: &Route,
    text: &str,
    values: &mut Vec<(&'static str, String)>,
) -> Result<(), Problem> {
    let first = values.len();
    for (name, value) in form_urlencoded::parse(text.as_bytes()) {
        let Some(compiled) =
            route.parameters_in(ParameterLocation::Query).find(|r| r.parameter.name == name)
        else {
            return Err(unknown(route, &name));
        };
        compiled.check(&value)?;
        let earlier_count = values[first..].iter().filter(|(found, _)| *found == name).count();
        match compiled.may_repeat() {
            None if earlier_count > 0 => {
                return Err(Problem::bad(format!("{name}: specified more than once")));
            }
            Some(max) if earlier_count >= max => {
                return Err(Problem::bad(format!("{name}: specified more than {max} times")));
            }
            Some(_) | None => {}
        }
        values.push((compiled.parameter.name, value.into_owned()));
    }
    Ok(())
}

fn unknown(route: &Route, name: &str) -> Problem {
    let known: Vec<&str> =
        route.parameters_in(ParameterLocation::Query).map(|r| r.parameter.name).collect();
    let name: String = name.chars().take(80).collect();
    Problem::bad(match known.is_empty() {
        true => format!("unknown parameter `{name}`; this operation has no query parameters"),
        false => {
            format!("unknown parameter `{name}`; expected one of: {}", known.join(", "))
        }
    })
}

/// Precondition headers. An operation that does not support such a header rejects it, because
/// ignoring it would be unsafe.
const PRECONDITION_HEADERS: [&str; 2] = ["If-Match", "If-Unmodified-Since"];

fn headers(
    route: &Route,
    request: &HttpRequest,
    values: &mut Vec<(&'static str, String)>,
) -> Result<(), Problem> {
    for compiled in route.parameters_in(ParameterLocation::Header) {
        let name = compiled.parameter.name;
        for (position, value) in request.headers().get_all(name).enumerate() {
            if position > 0 {
                return Err(Problem::bad(format!("{name}: specified more than once")));
            }
            let text = value.to_str();
            let text = text.map_err(|_| Problem::bad(format!("{name}: not visible ASCII")))?;
            compiled.check(text)?;
            values.push((name, text.to_owned()));
        }
    }
    for name in PRECONDITION_HEADERS {
        let known = route
            .parameters_in(ParameterLocation::Header)
            .any(|compiled| compiled.parameter.name == name);
        if !known && request.headers().contains_key(name) {
            return Err(Problem::bad(format!("this operation does not support {name}; omit it")));
        }
    }
    Ok(())
}

pub async fn body(
    route: &Route,
    api: &Api,
    request: &HttpRequest,
    payload: web::Payload,
) -> Result<Bytes, Problem> {
    let max = api.limits.body;
    let too_large =
        || Problem::new(ProblemKind::TooLarge, format!("the body is larger than {max} bytes"));
    let timed_out = |_| {
        Problem::bad(format!("the body did not arrive within {} seconds", BODY_TIMEOUT.as_secs()))
    };
    let read = tokio::time::timeout(BODY_TIMEOUT, payload.to_bytes_limited(max));
    let bytes = match read.await.map_err(timed_out)? {
        Ok(Ok(bytes)) => bytes,
        Ok(Err(error)) => return Err(Problem::bad(format!("the body was cut off: {error}"))),
        Err(_) => return Err(too_large()),
    };
    let Some((body, node)) = &route.body else {
        if bytes.is_empty() {
            return Ok(bytes);
        }
        return Err(Problem::bad("this operation takes no body; omit it"));
    };
    if bytes.is_empty() {
        return match body.required {
            true => Err(Problem::bad("the body is missing; send JSON")),
            false => Ok(bytes),
        };
    }
    media_type(request, "application/json")?;
    checked(node, bytes)
}

/// Validates JSON against a schema, and returns it in the form that its type deserializes.
pub fn checked(node: &schema::Node, bytes: Bytes) -> Result<Bytes, Problem> {
    match schema::check(node, &bytes) {
        Ok(Numbers::Plain) => Ok(bytes),
        Ok(Numbers::Fractional) => schema::plain(&bytes)
            .map(Bytes::from)
            .map_err(|error| Problem::bad(format!("the body is not JSON: {error}"))),
        Err(ValidationError::Syntax(text)) => {
            Err(Problem::bad(format!("the body is not JSON: {text}")))
        }
        Err(ValidationError::Schema { at, what }) if at.is_empty() => {
            Err(Problem::new(ProblemKind::Invalid, format!("invalid body: {what}")))
        }
        Err(ValidationError::Schema { at, what }) => {
            Err(Problem::new(ProblemKind::Invalid, format!("{at}: {what}")).at(at))
        }
    }
}

fn media_type(request: &HttpRequest, expected: &str) -> Result<(), Problem> {
    let unsupported =
        || Problem::new(ProblemKind::MediaType, format!("the body must be {expected}"));
    let value = request.headers().get(CONTENT_TYPE).ok_or_else(unsupported)?;
    let text = value.to_str().map_err(|_| unsupported())?;
    let essence = text.split(';').next().unwrap_or_default().trim();
    if essence.eq_ignore_ascii_case(expected) { Ok(()) } else { Err(unsupported()) }
}
