//! Responses of the Docker endpoint, and the headers that all of them carry.

use super::error::DockerError;
use berth_api_operations::containers::download::Chunks;
use bytes::Bytes;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, Full, StreamBody};
use hyper::body::Frame;
use hyper::header::{self, HeaderName, HeaderValue};
use hyper::{HeaderMap, Response, StatusCode, Version};
use serde_json::Value;
use std::convert::Infallible;
use std::io;
use tokio::sync::mpsc;
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::ReceiverStream;

pub type Body = UnsyncBoxBody<Bytes, io::Error>;
pub type Answer = Response<Body>;

/// Sender for the body of a streamed response. Sending an error aborts the response, so that the
/// client can detect the truncation.
pub type BodySender = mpsc::Sender<Result<Bytes, io::Error>>;

/// Maximum number of chunks of a streamed response that are buffered for the client.
const CHUNKS_MAX: usize = 16;

fn full_body(bytes: impl Into<Bytes>) -> Body {
    Full::new(bytes.into()).map_err(|never: Infallible| match never {}).boxed_unsync()
}

fn answer(status: StatusCode, content_type: Option<&'static str>, body: Body) -> Answer {
    let mut answer = Response::new(body);
    *answer.status_mut() = status;
    if let Some(content_type) = content_type {
        answer.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    }
    answer
}

pub fn json(status: StatusCode, value: &Value) -> Answer {
    json_text(status, value.to_string())
}

/// Like [`json`], for a body that is serialised already.
pub fn json_text(status: StatusCode, mut text: String) -> Answer {
    text.push('\n');
    answer(status, Some("application/json"), full_body(text))
}

pub fn text(status: StatusCode, text: impl Into<Bytes>) -> Answer {
    answer(status, Some("text/plain; charset=utf-8"), full_body(text))
}

/// Returns a response without a body, for status 204 or 304.
pub fn empty(status: StatusCode) -> Answer {
    answer(status, None, full_body(Bytes::new()))
}

/// Returns an error response in Docker's JSON format.
pub fn error(error: &DockerError) -> Answer {
    // Escape the message: clients print it verbatim, and it may quote another user's text.
    let message = berth_model::notation::escape_lines(&error.message);
    let mut answer = json(error.status, &serde_json::json!({"message": message}));
    if error.status == StatusCode::TOO_MANY_REQUESTS
        || error.status == StatusCode::SERVICE_UNAVAILABLE
    {
        answer.headers_mut().insert(header::RETRY_AFTER, HeaderValue::from_static("1"));
    }
    answer
}

/// Returns a response whose headers are sent immediately, and a sender for streaming its body.
pub fn stream(content_type: &'static str) -> (Answer, BodySender) {
    let (sender, receiver) = mpsc::channel(CHUNKS_MAX);
    (chunks(content_type, receiver), sender)
}

/// Returns a response that streams a tar archive.
pub fn tar(archive: Chunks) -> Answer {
    chunks("application/x-tar", archive)
}

pub fn chunks(content_type: &'static str, chunks: Chunks) -> Answer {
    let frames = ReceiverStream::new(chunks).map(|chunk| chunk.map(Frame::data));
    answer(StatusCode::OK, Some(content_type), StreamBody::new(frames).boxed_unsync())
}

/// Returns the response that upgrades the connection to a raw stream.
pub fn upgraded(content_type: &'static str) -> Answer {
    switching("tcp", Some(content_type))
}

/// Returns the raw-stream response for clients that did not request an upgrade. The response is
/// HTTP/1.0 without a content length, so the client reads until the connection closes.
pub fn raw() -> Answer {
    let (mut answer, _) = stream("application/vnd.docker.raw-stream");
    *answer.version_mut() = Version::HTTP_10;
    answer
}

/// Returns the response that upgrades the connection to a websocket. `accept` is the
/// `Sec-WebSocket-Accept` value derived from the client's key.
pub fn websocket(accept: HeaderValue) -> Answer {
    let mut answer = switching("websocket", None);
    answer.headers_mut().insert(header::SEC_WEBSOCKET_ACCEPT, accept);
    answer
}

/// Returns a `101 Switching Protocols` response for `protocol`.
pub fn switching(protocol: &'static str, content_type: Option<&'static str>) -> Answer {
    let mut answer = answer(StatusCode::SWITCHING_PROTOCOLS, content_type, full_body(Bytes::new()));
    let headers = answer.headers_mut();
    headers.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.insert(header::UPGRADE, HeaderValue::from_static(protocol));
    answer
}

/// Adds the headers that Docker Engine sends with every response.
pub fn add_engine_headers(headers: &mut HeaderMap) {
    const HEADERS: [(&str, &str); 4] = [
        ("api-version", berth_docker_notation::version::API_VERSION),
        ("docker-experimental", "false"),
        ("ostype", "linux"),
        ("server", concat!("berth/", env!("CARGO_PKG_VERSION"), " (linux)")),
    ];
    for (name, value) in HEADERS {
        headers.insert(HeaderName::from_static(name), HeaderValue::from_static(value));
    }
}
