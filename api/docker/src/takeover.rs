//! Takes over the connection of an attaching client from the HTTP server. Bytes after the request
//! are stdin, and bytes after the response headers are output.
//!
//! ```text
//!  server ── Takeover, with each request ──► attach, exec ── response ──► HTTP ends ──► RawConnection
//! ```
//!
//! hyper hands over a connection only if the client requests an upgrade. Some clients attach
//! without requesting an upgrade, and expect the same behaviour.

use bytes::Bytes;
use hyper::Request;
use std::io::Cursor;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, Chain, ReadHalf, WriteHalf};
use tokio::sync::{mpsc, oneshot};

/// Attached to each HTTP request, so that the request's handler can take the raw connection over
/// from the HTTP server.
#[derive(Clone)]
pub struct Takeover(mpsc::Sender<TakeoverWaiter>);

/// The channel through which the HTTP server passes the raw connection to the handler that
/// requested a takeover.
pub struct TakeoverWaiter(oneshot::Sender<RawConnection>);

/// A handler's request to take the connection over from the HTTP server, until the connection has
/// been handed over.
pub struct PendingTakeover(oneshot::Receiver<RawConnection>);

/// A connection that was taken over from HTTP.
pub struct RawConnection {
    /// Bytes that the client sent before it received the response.
    pub early: Bytes,
    pub io: Box<dyn Io>,
}

pub trait Io: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Io for T {}

pub type Reader = Chain<Cursor<Bytes>, ReadHalf<Box<dyn Io>>>;
pub type Writer = WriteHalf<Box<dyn Io>>;

/// Creates the takeover channel for one connection. The capacity is 1, because a connection can be
/// taken over only once.
pub fn channel() -> (Takeover, mpsc::Receiver<TakeoverWaiter>) {
    let (takeover, waiters) = mpsc::channel(1);
    (Takeover(takeover), waiters)
}

/// Requests a takeover of the connection of `request`. The next response must be the last response
/// on that connection.
pub fn request_takeover<B>(request: &Request<B>) -> PendingTakeover {
    let (sender, receiver) = oneshot::channel();
    if let Some(Takeover(waiters)) = request.extensions().get::<Takeover>()
        && waiters.try_send(TakeoverWaiter(sender)).is_err()
    {
        tracing::debug!("connection closed before the takeover was requested");
    }
    PendingTakeover(receiver)
}

impl Takeover {
    /// Whether the connection will be taken over after the response is sent.
    pub fn is_requested(&self) -> bool {
        self.0.capacity() == 0
    }
}

impl TakeoverWaiter {
    pub fn hand_over(self, io: impl Io + 'static, early: Bytes) {
        if self.0.send(RawConnection { early, io: Box::new(io) }).is_err() {
            tracing::debug!("connection takeover was abandoned");
        }
    }
}

impl PendingTakeover {
    /// Waits until the HTTP server hands over the raw connection. Returns `None` if the client
    /// disconnected before it received the response.
    pub async fn done(self) -> Option<RawConnection> {
        self.0.await.ok()
    }
}

impl RawConnection {
    pub fn split(self) -> (Reader, Writer) {
        let (reader, writer) = tokio::io::split(self.io);
        (Cursor::new(self.early).chain(reader), writer)
    }
}
