//! A link: typed, framed messages over mutual TLS, opened by a Hello exchange.
//!
//! Guarantees: `receive` is cancel-safe. It returns `None` after a graceful close by the peer, and
//! an error after an abrupt disconnect. Both sides reject messages over the link's limit. A link
//! fails once the peer's certificate is revoked.
//!
//! Does not: retry, reconnect or queue. A cancelled `send` may have written half a frame, so the
//! link must then be dropped.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncReadExt, AsyncWriteExt, ReadHalf, WriteHalf};
use tokio::net::TcpStream;
use tokio_rustls::TlsStream;

use crate::codec::{self, CodecError};
use crate::frame::{self, FrameBatch, FrameDecoder, FrameError};
use crate::hello::{self, Hello, HelloError};
use crate::identity::IdentityError;
use crate::presence::Presence;
use crate::tls::RevocationCheck;

/// Default maximum message size, in bytes. See [`Link::set_limit`].
pub const DEFAULT_LIMIT: usize = 16 << 20;
/// Maximum size of a Hello message, in bytes. Limits how much is read from a peer before a protocol
/// version is negotiated.
const HELLO_LIMIT: usize = 16 << 10;
const HELLO_TIMEOUT: Duration = Duration::from_secs(10);
/// Minimum free space in the receive buffer before each read from the socket, in bytes.
const READ_CHUNK: usize = 64 << 10;

/// A link failure. The link is unusable afterwards.
#[derive(Debug, thiserror::Error)]
pub enum LinkError {
    #[error("connection failed")]
    Io(#[source] io::Error),
    #[error("handshake failed")]
    Handshake(#[source] io::Error),
    #[error("invalid TLS configuration")]
    Tls(#[source] rustls::Error),
    #[error("peer did not finish its {0} in time")]
    TimedOut(&'static str),
    #[error("the peer's certificate was revoked; it needs a new one")]
    Revoked,
    #[error("peer closed the link before its hello")]
    ClosedEarly,
    #[error("message of {length} bytes exceeds the link's limit of {limit}")]
    TooLong { length: usize, limit: usize },
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error(transparent)]
    Frame(#[from] FrameError),
    #[error(transparent)]
    Codec(#[from] CodecError),
    #[error(transparent)]
    Hello(#[from] HelloError),
}

/// A mutual TLS connection between two berth processes that sends and receives typed messages.
#[derive(Debug)]
pub struct Link {
    sender: LinkSender,
    receiver: LinkReceiver,
}

/// The sending half of a [`Link`].
#[derive(Debug)]
pub struct LinkSender {
    stream: WriteHalf<TlsStream<TcpStream>>,
    limit: usize,
}

/// The receiving half of a [`Link`].
#[derive(Debug)]
pub struct LinkReceiver {
    stream: ReadHalf<TlsStream<TcpStream>>,
    decoder: FrameDecoder,
    limit: usize,
    revocation: RevocationCheck,
    presence: Presence,
}

impl Link {
    pub(crate) fn new(stream: TlsStream<TcpStream>, revocation: RevocationCheck) -> Self {
        let (read, write) = tokio::io::split(stream);
        Self {
            sender: LinkSender { stream: write, limit: DEFAULT_LIMIT },
            receiver: LinkReceiver {
                stream: read,
                decoder: FrameDecoder::new(DEFAULT_LIMIT),
                limit: DEFAULT_LIMIT,
                revocation,
                presence: Presence::default(),
            },
        }
    }

    /// Sets the maximum message size in bytes, for both directions.
    pub fn set_limit(&mut self, limit: usize) {
        self.sender.limit = limit;
        self.receiver.set_limit(limit);
    }

    /// Enables [`Self::hung_up`] to detect that the peer has closed the connection. Costs one more
    /// file descriptor.
    pub fn watch(&mut self, presence: Presence) {
        self.receiver.presence = presence;
    }

    /// See [`LinkReceiver::hung_up`].
    pub async fn hung_up(&self) {
        self.receiver.hung_up().await;
    }

    /// Exchanges Hellos and returns the negotiated protocol version. Both sides must call this
    /// first.
    pub async fn hello(&mut self, ours: &Hello) -> Result<u16, LinkError> {
        Ok(self.exchange_hello(ours).await?.0)
    }

    /// Like [`Self::hello`], but also returns the peer's Hello.
    pub async fn exchange_hello(&mut self, ours: &Hello) -> Result<(u16, Hello), LinkError> {
        let limit = self.receiver.limit;
        self.receiver.set_limit(HELLO_LIMIT);
        let exchange = async {
            self.sender.send(ours).await?;
            self.receiver.receive::<Hello>().await?.ok_or(LinkError::ClosedEarly)
        };
        let theirs = tokio::time::timeout(HELLO_TIMEOUT, exchange)
            .await
            .map_err(|_| LinkError::TimedOut("hello"))??;
        self.receiver.set_limit(limit);
        Ok((hello::agree(ours, &theirs)?, theirs))
    }

    pub async fn send<T: Serialize>(&mut self, message: &T) -> Result<(), LinkError> {
        self.sender.send(message).await
    }

    /// Returns the next message, or `None` if the peer closed the link gracefully.
    pub async fn receive<T: DeserializeOwned>(&mut self) -> Result<Option<T>, LinkError> {
        self.receiver.receive().await
    }

    /// Like [`Self::receive`], but returns the undecoded payload.
    pub async fn receive_bytes(&mut self) -> Result<Option<Bytes>, LinkError> {
        self.receiver.receive_bytes().await
    }

    /// Sends an already encoded message, or raw bytes.
    pub async fn send_bytes(&mut self, payload: &[u8]) -> Result<(), LinkError> {
        self.sender.send_bytes(payload).await
    }

    pub fn split(self) -> (LinkSender, LinkReceiver) {
        (self.sender, self.receiver)
    }

    /// Returns the underlying TLS stream.
    #[cfg(test)]
    pub(crate) fn into_stream(self) -> TlsStream<TcpStream> {
        self.receiver.stream.unsplit(self.sender.stream)
    }

    /// Gracefully closes the sending direction.
    pub async fn close(&mut self) -> Result<(), LinkError> {
        self.sender.close().await
    }
}

impl LinkSender {
    pub async fn send<T: Serialize>(&mut self, message: &T) -> Result<(), LinkError> {
        self.send_bytes(&codec::encode(message)).await
    }

    /// Sends several messages with one write.
    pub async fn send_all<T: Serialize>(&mut self, messages: &[T]) -> Result<(), LinkError> {
        let mut batch = FrameBatch::default();
        messages.iter().for_each(|message| batch.push(message));
        self.send_batch(&batch).await
    }

    pub async fn send_batch(&mut self, batch: &FrameBatch) -> Result<(), LinkError> {
        if batch.longest() > self.limit {
            return Err(LinkError::TooLong { length: batch.longest(), limit: self.limit });
        }
        self.stream.write_all(batch.as_bytes()).await.map_err(LinkError::Io)?;
        self.stream.flush().await.map_err(LinkError::Io)
    }

    /// Sends an already encoded message, or raw bytes.
    pub async fn send_bytes(&mut self, payload: &[u8]) -> Result<(), LinkError> {
        if payload.len() > self.limit {
            return Err(LinkError::TooLong { length: payload.len(), limit: self.limit });
        }
        self.stream.write_all(&frame::frame(payload)).await.map_err(LinkError::Io)?;
        self.stream.flush().await.map_err(LinkError::Io)
    }

    /// Gracefully closes the sending direction. The peer's `receive` then returns `None`.
    pub async fn close(&mut self) -> Result<(), LinkError> {
        self.stream.shutdown().await.map_err(LinkError::Io)
    }
}

impl LinkReceiver {
    /// Sets the maximum size of subsequent messages, in bytes.
    pub fn set_limit(&mut self, limit: usize) {
        self.limit = limit;
        self.decoder.set_limit(limit);
    }

    /// Resolves once the peer has closed its sending direction, even if messages are still unread.
    /// Works only after [`Link::watch`].
    pub async fn hung_up(&self) {
        self.presence.hung_up().await;
    }

    /// Returns the next message, or `None` if the peer closed the link gracefully. Cancel-safe.
    pub async fn receive<T: DeserializeOwned>(&mut self) -> Result<Option<T>, LinkError> {
        match self.receive_bytes().await? {
            Some(payload) => Ok(Some(codec::decode(&payload, self.limit)?)),
            None => Ok(None),
        }
    }

    /// Like [`Self::receive`], but returns the undecoded payload.
    pub async fn receive_bytes(&mut self) -> Result<Option<Bytes>, LinkError> {
        loop {
            if let Some(payload) = self.decoder.next()? {
                return Ok(Some(payload));
            }
            // Read directly into the decoder's buffer, so that cancellation loses no bytes.
            let buffer = self.decoder.buffer_mut();
            buffer.reserve(READ_CHUNK);
            if self.revocation.is_newly_revoked() {
                return Err(LinkError::Revoked);
            }
            let read = tokio::select! {
                biased;
                read = self.stream.read_buf(buffer) => read,
                () = self.revocation.wait_until_revoked() => return Err(LinkError::Revoked),
            };
            let count = read.map_err(LinkError::Io)?;
            if count == 0 {
                if self.decoder.is_empty() {
                    return Ok(None);
                }
                return Err(LinkError::Io(io::ErrorKind::UnexpectedEof.into()));
            }
        }
    }
}
