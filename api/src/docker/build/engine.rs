//! An HTTP client for the Docker Engine in a builder. Each request has its own connection, which
//! goes through the builder's node and guest agent, not over a network.

use crate::docker::answer::Body;
use crate::docker::call::{Call, View};
use crate::docker::containers::guest_operations;
use crate::docker::error::DockerError;
use crate::docker::lease::Lease;
use crate::streams::{NodeStream, StreamChunk};
use berth_model::builder::BUILDER_NAME;
use berth_model::container::guest_operation::GuestOperation;
use berth_model::{ContainerId, ContainerVm, VmState};
use bytes::Bytes;
use http_body_util::{BodyExt as _, Limited};
use hyper::body::Incoming;
use hyper::header::{CONNECTION, HOST, HeaderName, HeaderValue, UPGRADE};
use hyper::upgrade::Upgraded;
use hyper::{HeaderMap, Method, Request, Response};
use hyper_util::rt::TokioIo;
use serde_json::Value;
use std::fmt::Display;
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};

pub const SOCKET: &str = "/run/builder.sock";
/// Interval between keep-alive pings, well below the builder's idle timeout.
const PING_INTERVAL: Duration = Duration::from_secs(30);
const BUFFER: usize = 256 << 10;
/// Maximum size of a response that is buffered in full.
pub const RESPONSE_MAX: usize = 16 << 20;

pub struct Engine {
    /// A server-internal Docker request, used to act on behalf of the caller that started the
    /// build, on that caller's endpoint.
    pub call: Call,
    pub id: ContainerId,
    _lease: Lease,
}

impl Engine {
    pub fn of(call: &Call, id: ContainerId) -> Engine {
        Engine { call: call.internal(), id, _lease: Lease::default() }
    }

    /// Takes a lease on the builder. While the returned `Engine` exists, the builder is neither
    /// migrated nor stopped as idle, even if a build has no connection to it for minutes. Returns
    /// `None` if the builder is stopping.
    pub async fn reserve(call: &Call, vm: &ContainerVm) -> Result<Option<Engine>, DockerError> {
        let Some(mut lease) = Lease::take(&call.image_prefetcher(), vm).await? else {
            return Ok(None);
        };
        let pinger = Engine::of(call, vm.id);
        lease.run(async move {
            loop {
                tokio::time::sleep(PING_INTERVAL).await;
                // Ignore failed keep-alive pings: if the builder is lost, the build's own requests
                // report the error.
                let _ = pinger.json(Method::HEAD, "/_ping").await;
            }
        });
        Ok(Some(Engine { call: call.internal(), id: vm.id, _lease: lease }))
    }

    pub fn running(call: &Call, view: &View) -> Option<Engine> {
        let vm = view.fleet.container_named(view.endpoint, BUILDER_NAME)?;
        let runs = vm.is_builder() && matches!(vm.state, VmState::Running { .. });
        runs.then(|| Engine::of(call, vm.id))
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
        let io = TokioIo::new(self.connect().await?);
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

    /// Returns a tar archive of a small file in the builder.
    pub async fn pack(&self, path: String) -> Result<Vec<u8>, DockerError> {
        let stream = self.open(GuestOperation::Pack { path }).await?;
        crate::docker::files::store::exchange(stream, futures_util::stream::empty()).await
    }

    async fn open(&self, operation: GuestOperation) -> Result<NodeStream, DockerError> {
        let view = self.call.view().await?;
        let vm = view.fleet.container(self.id);
        let vm = vm.filter(|vm| matches!(vm.state, VmState::Running { .. }));
        let vm = vm.ok_or_else(|| connection_error("it has stopped"))?;
        guest_operations::open(&self.call, &view, vm, operation).await.map_err(connection_error)
    }

    async fn connect(&self) -> Result<DuplexStream, DockerError> {
        let stream = self.open(GuestOperation::Connect { path: SOCKET.to_owned() }).await?;
        let (ours, theirs) = tokio::io::duplex(BUFFER);
        tokio::spawn(relay(stream, theirs));
        Ok(ours)
    }
}

/// Relays bytes between the stream to the builder's Docker Engine and `io`, until either side
/// closes. A half-close is not forwarded, because Docker Engine treats a half-closed connection as
/// closed.
async fn relay(stream: NodeStream, io: DuplexStream) {
    let (mut sender, mut receiver) = stream.split();
    let (mut reader, mut writer) = tokio::io::split(io);
    let up = async {
        let mut buffer = vec![0; BUFFER];
        while let Ok(length @ 1..) = reader.read(&mut buffer).await {
            // Ignore send errors: the builder's Docker Engine may respond before it has read the
            // whole request. The relay then ends when the response has been forwarded.
            let _ = sender.data(&buffer[..length]).await;
        }
    };
    let down = async {
        while let Ok(Some(StreamChunk::Output { data, .. })) = receiver.next().await
            && writer.write_all(&data).await.is_ok()
        {}
    };
    tokio::select! {
        () = up => {}
        () = down => {}
    }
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
    DockerError::internal(format!(
        "the connection to the builder failed: {error}; if it was moved or stopped, build again"
    ))
}
