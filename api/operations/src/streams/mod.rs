//! Streams to nodes, such as attach, logs, image load and signals. This is the client side of
//! `model::stream`.
//!
//! Guarantees: the peer is the node of the intended host. A stream that ends without the node's
//! completion message is an error.
//!
//! Does not: retry, or interpret the content of a stream.

pub mod reader;

use berth_metrics::api::ApiMetrics;
use berth_model::image::registry::{Distribution, FoundRepository, LayerStep, RegistryErrorKind};
use berth_model::stream::{
    DATA_MAX, ExecRequest, FromNode, MESSAGE_MAX, PROTOCOL_MAX, PROTOCOL_MIN, StreamRefusal,
    StreamRequest, ToNode,
};
use berth_model::{Host, HostId};
use berth_wire::hello::Hello;
use berth_wire::link::{Link, LinkError, LinkReceiver, LinkSender};
use berth_wire::tls::{Role, Tls};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use std::net::SocketAddr;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;
use tokio::time::{Instant, timeout, timeout_at};

/// Timeout for a node's response to a request. Generous, because the node may have to access a
/// disk.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout for a node's response to an exec start. The node responds only once the process runs,
/// and the guest agent starts processes one at a time, so a burst of execs in a busy guest can take
/// longer than [`RESPONSE_TIMEOUT`].
const EXEC_START_TIMEOUT: Duration = Duration::from_secs(300);
/// Maximum number of unconsumed stdin bytes that the source node may send back to this scheduler
/// after a migration. Larger than the amount of stdin that the connections can buffer.
const UNTAKEN_MAX: usize = 128 << 20;

#[derive(Debug, thiserror::Error)]
pub enum StreamError {
    #[error("{0} is not in the cell any more")]
    HostUnknown(HostId),
    #[error("the stream address `{address}` of host {host} is invalid")]
    Address { host: String, address: String },
    #[error("host {host} cannot be reached at {address}: {}", error_chain(source))]
    Unreachable {
        host: String,
        address: SocketAddr,
        #[source]
        source: LinkError,
    },
    #[error("expected host {host} at its address, but {found} responded")]
    OtherHost { host: String, found: String },
    #[error(
        "host {0} runs an earlier release that does not support this operation; upgrade its \
         node"
    )]
    Older(String),
    #[error(transparent)]
    Refused(StreamRefusal),
    #[error("{0}")]
    Failed(String),
    /// An image registry refused or failed the node's request.
    #[error("{reason}")]
    Registry { trouble: RegistryErrorKind, reason: String },
    /// The run has migrated to host `to`, where its output continues at `offset`.
    #[error("the container has moved to another host; try again")]
    Moved { to: HostId, offset: u64 },
    #[error("the connection to host {0} was lost")]
    Cut(String),
    #[error("host {0} did not respond in time")]
    Silent(String),
    #[error("host {0} sent an unexpected message on this stream")]
    Confused(String),
}

impl StreamError {
    /// Whether the host's node cannot be reached. The fleet notices a dead host only after some seconds.
    pub(crate) const fn is_host_down(&self) -> bool {
        matches!(
            self,
            Self::Address { .. }
                | Self::Unreachable { .. }
                | Self::OtherHost { .. }
                | Self::Cut(_)
                | Self::Silent(_)
        )
    }
}

/// Formats an error and its causes on one line, because clients cannot see the source chain.
fn error_chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(error) = source {
        text.push_str(": ");
        text.push_str(&error.to_string());
        source = error.source();
    }
    text
}

/// Opens streams to nodes. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Streams {
    tls: Tls,
    metrics: ApiMetrics,
}

/// A stream that a node has accepted.
#[derive(Debug)]
pub struct NodeStream {
    sender: LinkSender,
    pub(crate) receiver: StreamReceiver,
}

/// The sending half of a node stream.
#[derive(Debug)]
pub struct StreamSender {
    sender: LinkSender,
    host: String,
}

/// The receiving half of a node stream.
#[derive(Debug)]
pub struct StreamReceiver {
    receiver: LinkReceiver,
    host: String,
    ended: bool,
    open: OpenStream,
    confirmation: Option<Confirmation>,
}

/// A check that must pass after the node's completion message for the stream to succeed.
/// The mutex only makes it `Sync`.
struct Confirmation(Mutex<BoxFuture<'static, Result<(), StreamError>>>);

impl std::fmt::Debug for Confirmation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Confirmation")
    }
}

/// Metrics guard: counts a stream as open until dropped, and as failed if the stream ended with an
/// error.
#[derive(Debug)]
struct OpenStream {
    metrics: ApiMetrics,
    kind: &'static str,
    failed: bool,
}

impl OpenStream {
    fn new(metrics: ApiMetrics, kind: &'static str) -> Self {
        metrics.stream_opened(kind);
        Self { metrics, kind, failed: false }
    }
}

impl Drop for OpenStream {
    fn drop(&mut self) {
        self.metrics.stream_closed(self.kind);
        if self.failed {
            self.metrics.stream_failed(self.kind);
        }
    }
}

impl Streams {
    pub fn new(tls: Tls, metrics: ApiMetrics) -> Self {
        Self { tls, metrics }
    }

    /// Sends `request` to a node, then reassembles and decodes the chunked response.
    pub async fn fetch<T: serde::de::DeserializeOwned>(
        &self,
        host: &Host,
        request: StreamRequest,
    ) -> Result<T, StreamError> {
        const RESPONSE_BYTES_MAX: usize = 64 << 20;
        let (_open, mut receiver) = self.open(host, request).await?.split();
        let protocol_error = || StreamError::Confused(host.facts.name.clone());
        let mut response = Vec::new();
        while let Some(chunk) = receiver.next().await? {
            let StreamChunk::Output { data, .. } = chunk else { return Err(protocol_error()) };
            if response.len() + data.len() > RESPONSE_BYTES_MAX {
                return Err(protocol_error());
            }
            response.extend_from_slice(&data);
        }
        berth_wire::codec::decode(&response, RESPONSE_BYTES_MAX).map_err(|_| protocol_error())
    }

    /// Sends `request` to the node of `host`, and returns the stream once the node has accepted it.
    pub async fn open(
        &self,
        host: &Host,
        request: StreamRequest,
    ) -> Result<NodeStream, StreamError> {
        let mut open = OpenStream::new(self.metrics.clone(), request.metric_label());
        match self.dial(host, request).await {
            Ok((sender, receiver)) => {
                let host = host.facts.name.clone();
                let receiver =
                    StreamReceiver { receiver, host, ended: false, open, confirmation: None };
                Ok(NodeStream { sender, receiver })
            }
            Err(error) => {
                open.failed = !matches!(error, StreamError::Moved { .. });
                Err(error)
            }
        }
    }

    /// Whether a connection to the host's node fails.
    pub(crate) async fn is_unreachable(&self, host: &Host) -> bool {
        matches!(self.connect(host, PROTOCOL_MIN).await, Err(StreamError::Unreachable { .. }))
    }

    /// Connects to the node and sends the request.
    async fn send_request(
        &self,
        host: &Host,
        request: StreamRequest,
    ) -> Result<(Link, SocketAddr), StreamError> {
        let (mut link, address) = self.connect(host, request.since()).await?;
        let name = host.facts.name.clone();
        let unreachable = |source| StreamError::Unreachable { host: name, address, source };
        link.send(&ToNode::Request(request)).await.map_err(unreachable)?;
        Ok((link, address))
    }

    /// Connects to a node that has at least this protocol version.
    async fn connect(&self, host: &Host, protocol: u16) -> Result<(Link, SocketAddr), StreamError> {
        let name = &host.facts.name;
        let address = address_of(host).await?;
        let unreachable = |source| StreamError::Unreachable { host: name.clone(), address, source };
        let (mut link, peer) = self.tls.connect(address, Role::Node).await.map_err(unreachable)?;
        if peer.id != host.id.to_string() {
            return Err(StreamError::OtherHost { host: name.clone(), found: peer.id });
        }
        let hello = Hello {
            protocol_min: PROTOCOL_MIN,
            protocol_max: PROTOCOL_MAX,
            build: env!("CARGO_PKG_VERSION").to_owned(),
            features: Vec::new(),
        };
        if link.hello(&hello).await.map_err(unreachable)? < protocol {
            return Err(StreamError::Older(name.clone()));
        }
        link.set_limit(MESSAGE_MAX);
        Ok((link, address))
    }

    async fn dial(
        &self,
        host: &Host,
        request: StreamRequest,
    ) -> Result<(LinkSender, LinkReceiver), StreamError> {
        let name = &host.facts.name;
        let timed_out = |_| StreamError::Silent(name.clone());
        let starts_exec =
            matches!(request, StreamRequest::Exec { ask: ExecRequest::Start { .. }, .. });
        let deadline =
            Instant::now() + if starts_exec { EXEC_START_TIMEOUT } else { RESPONSE_TIMEOUT };
        let sent = timeout(RESPONSE_TIMEOUT, self.send_request(host, request)).await;
        let (mut link, address) = sent.map_err(timed_out)??;
        match timeout_at(deadline, link.receive::<FromNode>()).await.map_err(timed_out)? {
            Ok(Some(FromNode::Accepted)) => Ok(link.split()),
            Ok(Some(FromNode::Refused(refusal))) => Err(StreamError::Refused(refusal)),
            Ok(Some(FromNode::Failed(reason))) => Err(StreamError::Failed(reason)),
            Ok(Some(FromNode::Moved { to, offset })) => Err(StreamError::Moved { to, offset }),
            Ok(Some(
                FromNode::Output { .. }
                | FromNode::Progress { .. }
                | FromNode::Loaded(_)
                | FromNode::Stats(_)
                | FromNode::Exec(_)
                | FromNode::Health(_)
                | FromNode::DiskUse(_)
                | FromNode::NotStarted(_)
                | FromNode::Layer { .. }
                | FromNode::Pulling { .. }
                | FromNode::Pushed { .. }
                | FromNode::Distribution(_)
                | FromNode::Collected { .. }
                | FromNode::RegistryRefused { .. }
                | FromNode::Found(_)
                | FromNode::Untaken(_)
                | FromNode::End,
            )) => Err(StreamError::Confused(name.clone())),
            Ok(None) => Err(StreamError::Cut(name.clone())),
            Err(source) => Err(StreamError::Unreachable { host: name.clone(), address, source }),
        }
    }

    /// Sends a request that has a single immediate response. Returns `None` if the stream ends
    /// without a response.
    pub async fn ask(
        &self,
        host: &Host,
        request: StreamRequest,
    ) -> Result<Option<StreamChunk>, StreamError> {
        let (_sender, mut receiver) = self.open(host, request).await?.split();
        match timeout(RESPONSE_TIMEOUT, receiver.next()).await {
            Ok(answer) => answer,
            Err(_) => Err(StreamError::Silent(host.facts.name.clone())),
        }
    }

    /// Sends a request for a short operation, and waits until the operation completes.
    pub async fn execute(&self, host: &Host, request: StreamRequest) -> Result<(), StreamError> {
        let (_sender, mut receiver) = self.open(host, request).await?.split();
        let done = async {
            while receiver.next().await?.is_some() {}
            Ok(())
        };
        match timeout(RESPONSE_TIMEOUT, done).await {
            Ok(done) => done,
            Err(_) => Err(StreamError::Silent(host.facts.name.clone())),
        }
    }
}

async fn address_of(host: &Host) -> Result<SocketAddr, StreamError> {
    let text = &host.facts.stream_address;
    if let Ok(address) = text.parse() {
        return Ok(address);
    }
    let invalid_address =
        || StreamError::Address { host: host.facts.name.clone(), address: text.clone() };
    let found = tokio::net::lookup_host(text).await;
    found.ok().and_then(|mut all| all.next()).ok_or_else(invalid_address)
}

impl NodeStream {
    /// Makes the stream succeed only if `check` does. It runs once the node has reported completion.
    pub(crate) fn confirmed_by(
        mut self,
        check: impl Future<Output = Result<(), StreamError>> + Send + 'static,
    ) -> NodeStream {
        self.receiver.confirmation = Some(Confirmation(Mutex::new(Box::pin(check))));
        self
    }

    pub fn split(self) -> (StreamSender, StreamReceiver) {
        let host = self.receiver.host.clone();
        (StreamSender { sender: self.sender, host }, self.receiver)
    }
}

impl StreamSender {
    /// Wraps the sending half of a link to `host`.
    pub fn to(host: &str, sender: LinkSender) -> Self {
        Self { sender, host: host.to_owned() }
    }

    /// Sends `data`, split into messages within the protocol's size limit.
    pub async fn data(&mut self, data: &[u8]) -> Result<(), StreamError> {
        for chunk in data.chunks(DATA_MAX) {
            self.send(&ToNode::Data(chunk.to_vec())).await?;
        }
        Ok(())
    }

    pub async fn eof(&mut self) -> Result<(), StreamError> {
        self.send(&ToNode::Eof).await
    }

    /// Closes the sending half. The receiving half stays open.
    pub async fn close(&mut self) -> Result<(), StreamError> {
        self.sender.close().await.map_err(|_| StreamError::Cut(self.host.clone()))
    }

    pub async fn send(&mut self, message: &ToNode) -> Result<(), StreamError> {
        self.sender.send(message).await.map_err(|_| StreamError::Cut(self.host.clone()))
    }
}

/// One message from a node on an open stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StreamChunk {
    Output { stream: berth_model::stream::OutputStream, time_ns: u64, data: Bytes },
    Progress { layer: String, current: berth_model::Bytes, total: berth_model::Bytes },
    Loaded(Box<berth_model::stream::LoadedImage>),
    Stats(Box<berth_model::stream::Sample>),
    Exec(Box<berth_model::ExecState>),
    Health(Box<berth_model::HealthReport>),
    DiskUse(Vec<berth_model::Bytes>),
    NotStarted(berth_model::guest::StartFailure),
    Layer { layer: String, step: LayerStep },
    Pulling { tag: String },
    Pushed { digest: berth_model::BlobDigest, size: berth_model::Bytes },
    Distribution(Box<Distribution>),
    Collected { images: u64, bytes: berth_model::Bytes },
    Found(Vec<FoundRepository>),
}

impl StreamReceiver {
    /// Returns the next chunk, or `None` once the node has reported completion. Cancellation safe.
    pub async fn next(&mut self) -> Result<Option<StreamChunk>, StreamError> {
        if self.ended {
            return self.confirm().await.map(|()| None);
        }
        let next = match self.receiver.receive::<FromNode>().await {
            Ok(Some(FromNode::Output { stream, time_ns, data })) => {
                Ok(Some(StreamChunk::Output { stream, time_ns, data: data.into() }))
            }
            Ok(Some(FromNode::Progress { layer, current, total })) => {
                Ok(Some(StreamChunk::Progress { layer, current, total }))
            }
            Ok(Some(FromNode::Loaded(image))) => Ok(Some(StreamChunk::Loaded(image))),
            Ok(Some(FromNode::Stats(sample))) => Ok(Some(StreamChunk::Stats(sample))),
            Ok(Some(FromNode::Exec(state))) => Ok(Some(StreamChunk::Exec(state))),
            Ok(Some(FromNode::Health(report))) => Ok(Some(StreamChunk::Health(report))),
            Ok(Some(FromNode::DiskUse(sizes))) => Ok(Some(StreamChunk::DiskUse(sizes))),
            Ok(Some(FromNode::NotStarted(failure))) => Ok(Some(StreamChunk::NotStarted(failure))),
            Ok(Some(FromNode::Layer { layer, step })) => {
                Ok(Some(StreamChunk::Layer { layer, step }))
            }
            Ok(Some(FromNode::Pulling { tag })) => Ok(Some(StreamChunk::Pulling { tag })),
            Ok(Some(FromNode::Pushed { digest, size })) => {
                Ok(Some(StreamChunk::Pushed { digest, size }))
            }
            Ok(Some(FromNode::Distribution(found))) => Ok(Some(StreamChunk::Distribution(found))),
            Ok(Some(FromNode::Collected { images, bytes })) => {
                Ok(Some(StreamChunk::Collected { images, bytes }))
            }
            Ok(Some(FromNode::Found(found))) => Ok(Some(StreamChunk::Found(found))),
            Ok(Some(FromNode::RegistryRefused { trouble: kind, reason })) => {
                Err(registry_refused(&self.host, kind, reason))
            }
            Ok(Some(FromNode::End)) => {
                self.ended = true;
                self.confirm().await.map(|()| None)
            }
            Ok(Some(FromNode::Failed(reason))) => Err(StreamError::Failed(reason)),
            Ok(Some(FromNode::Refused(refusal))) => Err(StreamError::Refused(refusal)),
            // `Moved` means that the run migrated, which the metrics do not count as a stream
            // failure.
            Ok(Some(FromNode::Moved { to, offset })) => {
                return Err(StreamError::Moved { to, offset });
            }
            Ok(Some(FromNode::Accepted | FromNode::Untaken(_))) => {
                Err(StreamError::Confused(self.host.clone()))
            }
            Ok(None) | Err(_) => Err(StreamError::Cut(self.host.clone())),
        };
        self.open.failed |= next.is_err();
        next
    }

    async fn confirm(&mut self) -> Result<(), StreamError> {
        let Some(Confirmation(check)) = &mut self.confirmation else { return Ok(()) };
        let result = check.get_mut().unwrap_or_else(PoisonError::into_inner).await;
        self.confirmation = None;
        result
    }

    /// After [`StreamError::Moved`] on an attach or exec, returns the input messages that were sent
    /// to the source node but not delivered to the container. Completes only after the stream's
    /// sending half is closed.
    pub async fn untaken(&mut self) -> Result<Vec<ToNode>, StreamError> {
        let (mut all, mut bytes) = (Vec::new(), 0);
        loop {
            match self.receiver.receive::<FromNode>().await {
                Ok(Some(FromNode::Untaken(message))) if bytes < UNTAKEN_MAX => {
                    bytes += if let ToNode::Data(data) = &*message { data.len().max(1) } else { 1 };
                    all.push(*message);
                }
                Ok(Some(FromNode::End)) => return Ok(all),
                Ok(Some(_)) => return Err(StreamError::Confused(self.host.clone())),
                Ok(None) | Err(_) => return Err(StreamError::Cut(self.host.clone())),
            }
        }
    }
}

/// Builds a registry error. For an unreachable registry, adds advice on fixing the node's network
/// or configuration.
fn registry_refused(host: &str, kind: RegistryErrorKind, reason: String) -> StreamError {
    let reason = match kind {
        RegistryErrorKind::Unreachable => format!(
            "host {host} cannot reach the registry: {reason}; check its network, or set a proxy or \
             a mirror under `registries` in its node's configuration; `docker load` loads images \
             without a registry"
        ),
        RegistryErrorKind::Missing | RegistryErrorKind::Unauthorized | RegistryErrorKind::Other => {
            reason
        }
    };
    StreamError::Registry { trouble: kind, reason }
}
