//! Detects that the peer of a TCP connection has disconnected, while other tasks read and write the
//! connection.
//!
//! Does not: know more than the kernel (see [`crate::keepalive`]). A peer that vanished while
//! sending into a full connection is detected only after some minutes.

use std::io;
use std::net::TcpStream as StdStream;
use std::os::fd::{AsFd, OwnedFd};
use std::time::Duration;

use tokio::io::Interest;
use tokio::net::TcpStream;

/// Minimum time for which [`unless_gone`] lets a peer's request run, even if the peer has already
/// disconnected.
const GRACE_PERIOD: Duration = Duration::from_secs(10);

/// A duplicate descriptor of a connection's socket, for detecting a disconnect. It keeps the socket
/// open. The default value has no descriptor and never reports a disconnect.
#[derive(Debug, Default)]
pub struct Presence(Option<OwnedFd>);

impl Presence {
    pub fn of(tcp: &TcpStream) -> Self {
        Self(tcp.as_fd().try_clone_to_owned().ok())
    }

    /// Resolves once the peer has closed its sending direction, even if data is still unread.
    pub async fn hung_up(&self) {
        self.closed(Interest::READABLE).await;
    }

    /// Resolves once writes can no longer reach the peer. A half-close by the peer does not count.
    pub async fn lost(&self) {
        self.closed(Interest::WRITABLE).await;
    }

    async fn closed(&self, interest: Interest) {
        if self.watch_socket(interest).await.is_err() {
            // The socket cannot be polled for a disconnect, so this future never resolves. The
            // caller will notice the disconnect when a write fails.
            std::future::pending::<()>().await;
        }
    }

    async fn watch_socket(&self, interest: Interest) -> io::Result<()> {
        let Some(socket) = &self.0 else { return Err(io::ErrorKind::Unsupported.into()) };
        let socket = TcpStream::from_std(StdStream::from(socket.try_clone()?))?;
        loop {
            let ready = socket.ready(interest | Interest::ERROR).await?;
            if ready.is_read_closed() || ready.is_write_closed() || ready.is_error() {
                return Ok(());
            }
            // Return `WouldBlock` from `try_io` to clear tokio's readiness flag, so that the loop
            // sleeps until the socket's next event. Other tasks do the actual reading and writing.
            let would_block = || Err::<(), _>(io::ErrorKind::WouldBlock.into());
            if let Err(error) = socket.try_io(interest, would_block)
                && error.kind() != io::ErrorKind::WouldBlock
            {
                return Err(error);
            }
        }
    }
}

/// Runs `work` on behalf of a peer. `gone` resolves when that peer disconnects. Once `gone` has
/// resolved and `work` has run for at least `GRACE_PERIOD`, cancels `work` and returns `None`.
pub async fn unless_gone<T>(
    work: impl Future<Output = T>,
    gone: impl Future<Output = ()>,
) -> Option<T> {
    let abandoned = async {
        tokio::time::sleep(GRACE_PERIOD).await;
        gone.await;
    };
    tokio::select! {
        biased;
        done = work => Some(done),
        () = abandoned => None,
    }
}
