//! Connections that leave HTTP, of clients that attach: what comes after the request is stdin, what
//! goes out after the answer's head is output.
//!
//! ```text
//!  server ── Takeover, with each request ──► attach, exec ── answer ──► HTTP ends ──► Taken
//! ```
//! hyper hands over the connections of those alone who ask for an upgrade. Some clients that attach do
//! not ask, and mean the same.

use bytes::Bytes;
use hyper::Request;
use std::io::Cursor;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, Chain, ReadHalf, WriteHalf};
use tokio::sync::{mpsc, oneshot};

/// Comes with each request of a connection, for whoever answers it.
#[derive(Clone)]
pub struct Takeover(mpsc::Sender<Asker>);

/// Who waits for a connection.
pub struct Asker(oneshot::Sender<Taken>);

/// A connection that was asked for.
pub struct Taking(oneshot::Receiver<Taken>);

/// A connection without HTTP.
pub struct Taken {
    /// What the client sent before it had its answer.
    pub early: Bytes,
    pub io: Box<dyn Io>,
}

pub trait Io: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Io for T {}

pub type Reader = Chain<Cursor<Bytes>, ReadHalf<Box<dyn Io>>>;
pub type Writer = WriteHalf<Box<dyn Io>>;

/// One for each connection. HTTP ends once for each, so that one may ask.
pub fn channel() -> (Takeover, mpsc::Receiver<Asker>) {
    let (takeover, askers) = mpsc::channel(1);
    (Takeover(takeover), askers)
}

/// Asks for the connection of `request`. The answer that follows must be the last one on it.
pub fn ask<B>(request: &Request<B>) -> Taking {
    let (asker, taking) = oneshot::channel();
    if let Some(Takeover(askers)) = request.extensions().get::<Takeover>()
        && askers.try_send(Asker(asker)).is_err()
    {
        tracing::debug!("a connection was gone before it was asked for");
    }
    Taking(taking)
}

impl Takeover {
    /// Whether the connection is taken over once the answer is out.
    pub fn is_asked(&self) -> bool {
        self.0.capacity() == 0
    }
}

impl Asker {
    pub fn give(self, io: impl Io + 'static, early: Bytes) {
        if self.0.send(Taken { early, io: Box::new(io) }).is_err() {
            tracing::debug!("nobody waits for a connection any more");
        }
    }
}

impl Taking {
    /// `None` if the client left before it had its answer.
    pub async fn done(self) -> Option<Taken> {
        self.0.await.ok()
    }
}

impl Taken {
    pub fn split(self) -> (Reader, Writer) {
        let (reader, writer) = tokio::io::split(self.io);
        (Cursor::new(self.early).chain(reader), writer)
    }
}
