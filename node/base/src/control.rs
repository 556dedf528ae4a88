//! Connections between a host's node, keeper and switch processes: framed messages over a Unix
//! socket, after a Hello handshake.
//!
//! Guarantees:
//! - Only processes of the same user, or of root, are accepted.
//! - A stale socket is replaced, but a socket that a live process serves is not.
//! - Receiving is cancellation-safe.
//!
//! Messages are not encrypted, because no other process can read a Unix socket connection.

use berth_wire::codec::{self, CodecError};
use berth_wire::frame::{FrameDecoder, FrameError, frame};
use berth_wire::hello::{Hello, HelloError, agree};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::fs;
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{UnixListener, UnixStream};

/// The maximum size of a message in bytes.
const MESSAGE_MAX: usize = 16 << 20;
const HELLO_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for sending a message or awaiting a response. A local peer that takes longer is
/// considered stuck.
const SEND_TIMEOUT: Duration = Duration::from_secs(5);

/// A failure of a link between the processes of a host. The link is unusable afterwards.
#[derive(Debug, thiserror::Error)]
pub enum ControlError {
    #[error("cannot connect to socket {}", path.display())]
    Connect {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("cannot listen on socket {}", path.display())]
    Bind {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("socket {} is in use by another process; check for a second instance", .0.display())]
    Taken(PathBuf),
    #[error("peer runs as user {0}, which is neither this process's user nor root")]
    Stranger(u32),
    #[error("connection failed")]
    Io(#[source] io::Error),
    #[error("peer did not {0} in time")]
    TimedOut(&'static str),
    #[error("peer closed the connection before the handshake")]
    ClosedEarly,
    #[error(transparent)]
    Frame(#[from] FrameError),
    #[error(transparent)]
    Codec(#[from] CodecError),
    #[error(transparent)]
    Hello(#[from] HelloError),
}

#[derive(Debug)]
pub struct ControlLink {
    stream: UnixStream,
    decoder: FrameDecoder,
}

/// Listens on `path`, for processes of this user only. Creates the directory if it is missing.
pub async fn bind(path: &Path) -> Result<UnixListener, ControlError> {
    if UnixStream::connect(path).await.is_ok() {
        return Err(ControlError::Taken(path.to_owned()));
    }
    let failed = |source| ControlError::Bind { path: path.to_owned(), source };
    path.parent().map_or(Ok(()), fs::create_dir_all).map_err(failed)?;
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(failed(error)),
        Ok(()) | Err(_) => {}
    }
    let listener = UnixListener::bind(path).map_err(failed)?;
    fs::set_permissions(path, fs::Permissions::from_mode(0o600)).map_err(failed)?;
    Ok(listener)
}

impl ControlLink {
    pub async fn connect(path: &Path, ours: &Hello) -> Result<ControlLink, ControlError> {
        let stream = UnixStream::connect(path)
            .await
            .map_err(|source| ControlError::Connect { path: path.to_owned(), source })?;
        Self::open(stream, ours).await
    }

    /// Checks the peer's user and performs the handshake. Both sides call this first.
    pub async fn open(stream: UnixStream, ours: &Hello) -> Result<ControlLink, ControlError> {
        let peer = stream.peer_cred().map_err(ControlError::Io)?.uid();
        if peer != 0 && peer != rustix::process::geteuid().as_raw() {
            return Err(ControlError::Stranger(peer));
        }
        let mut link = ControlLink { stream, decoder: FrameDecoder::new(MESSAGE_MAX) };
        link.send(ours).await?;
        let theirs = tokio::time::timeout(HELLO_TIMEOUT, link.receive::<Hello>())
            .await
            .map_err(|_| ControlError::TimedOut("complete the handshake"))??
            .ok_or(ControlError::ClosedEarly)?;
        agree(ours, &theirs)?;
        Ok(link)
    }

    pub async fn send<T: Serialize>(&mut self, message: &T) -> Result<(), ControlError> {
        let bytes = frame(&codec::encode(message));
        tokio::time::timeout(SEND_TIMEOUT, self.stream.write_all(&bytes))
            .await
            .map_err(|_| ControlError::TimedOut("read a message"))?
            .map_err(ControlError::Io)
    }

    /// Returns the next message, or `None` if the peer closed the link.
    pub async fn receive<T: DeserializeOwned>(&mut self) -> Result<Option<T>, ControlError> {
        loop {
            if let Some(payload) = self.decoder.next()? {
                return Ok(Some(codec::decode(&payload, MESSAGE_MAX)?));
            }
            let buffer = self.decoder.buffer_mut();
            buffer.reserve(4096);
            if self.stream.read_buf(buffer).await.map_err(ControlError::Io)? == 0 {
                if self.decoder.is_empty() {
                    return Ok(None);
                }
                return Err(ControlError::Io(io::ErrorKind::UnexpectedEof.into()));
            }
        }
    }

    /// Sends `message` and waits for the response, with a timeout.
    pub async fn ask<T: Serialize, A: DeserializeOwned>(
        &mut self,
        message: &T,
    ) -> Result<A, ControlError> {
        self.send(message).await?;
        tokio::time::timeout(SEND_TIMEOUT, self.receive())
            .await
            .map_err(|_| ControlError::TimedOut("answer"))??
            .ok_or(ControlError::ClosedEarly)
    }
}

/// This build's handshake message for protocol version 1.
pub fn hello() -> Hello {
    Hello { protocol_min: 1, protocol_max: 1, build: crate::BUILD.to_owned(), features: vec![] }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[actix_rt::test]
    async fn bind_replaces_stale_socket_but_not_live_socket() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("s.sock");
        let first = bind(&path).await.unwrap();
        assert!(matches!(bind(&path).await, Err(ControlError::Taken(_))));
        drop(first);
        bind(&path).await.unwrap();
    }

    #[actix_rt::test]
    async fn messages_are_delivered_after_handshake() {
        let (left, right) = UnixStream::pair().unwrap();
        let ours = hello();
        let (left, right) =
            tokio::join!(ControlLink::open(left, &ours), ControlLink::open(right, &ours));
        let (mut left, mut right) = (left.unwrap(), right.unwrap());
        left.send(&7_u64).await.unwrap();
        assert_eq!(right.receive::<u64>().await.unwrap(), Some(7));
        drop(left);
        assert_eq!(right.receive::<u64>().await.unwrap(), None);
    }

    #[actix_rt::test]
    async fn incompatible_protocol_versions_are_rejected() {
        let (left, right) = UnixStream::pair().unwrap();
        let newer = Hello { protocol_min: 2, protocol_max: 3, ..hello() };
        let ours = hello();
        let (left, right) =
            tokio::join!(ControlLink::open(left, &ours), ControlLink::open(right, &newer));
        assert!(matches!(left, Err(ControlError::Hello(_))));
        assert!(matches!(right, Err(ControlError::Hello(_))));
    }

    #[tokio::test]
    async fn bind_creates_missing_socket_directory() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("berth/node/keeper.sock");
        let _listener = bind(&path).await.unwrap();
        UnixStream::connect(&path).await.unwrap();
    }
}
