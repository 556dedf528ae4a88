//! Detects whether the peer of a TCP connection is still there, while other tasks read and write
//! the connection.
//!
//! Does not: know more than the kernel (see [`crate::keepalive`]). A peer that vanished while
//! sending into a full connection is detected only after some minutes.

use std::io;
use std::net::TcpStream as StdStream;
use std::os::fd::{AsFd, OwnedFd};
use std::time::Duration;

use tokio::io::Interest;
use tokio::net::TcpStream;

/// Work that takes longer is given up once nobody is there who wants it.
const GRACE_PERIOD: Duration = Duration::from_secs(10);

/// A second handle of a connection's socket, which holds it open. Without one, nothing is heard.
#[derive(Debug, Default)]
pub struct Presence(Option<OwnedFd>);

impl Presence {
    pub fn of(tcp: &TcpStream) -> Self {
        Self(tcp.as_fd().try_clone_to_owned().ok())
    }

    /// Resolves once the peer has closed its side, whatever waits to be read.
    pub async fn hung_up(&self) {
        self.closed(Interest::READABLE).await;
    }

    /// Resolves once nothing reaches the peer any more, who may have closed its side long before.
    pub async fn lost(&self) {
        self.closed(Interest::WRITABLE).await;
    }

    async fn closed(&self, way: Interest) {
        if self.watch_socket(way).await.is_err() {
            // The socket cannot be watched; a write that fails will tell instead.
            std::future::pending::<()>().await;
        }
    }

    async fn watch_socket(&self, way: Interest) -> io::Result<()> {
        let Some(socket) = &self.0 else { return Err(io::ErrorKind::Unsupported.into()) };
        let socket = TcpStream::from_std(StdStream::from(socket.try_clone()?))?;
        loop {
            let ready = socket.ready(way | Interest::ERROR).await?;
            if ready.is_read_closed() || ready.is_write_closed() || ready.is_error() {
                return Ok(());
            }
            // Others read and write; look again only when something new comes.
            let nothing = || Err::<(), _>(io::ErrorKind::WouldBlock.into());
            if let Err(error) = socket.try_io(way, nothing)
                && error.kind() != io::ErrorKind::WouldBlock
            {
                return Err(error);
            }
        }
    }
}

/// What comes of `work` that is done for a peer; `None` if it takes long and the peer is `gone`.
pub async fn unless_gone<T>(
    work: impl Future<Output = T>,
    gone: impl Future<Output = ()>,
) -> Option<T> {
    let given_up = async {
        tokio::time::sleep(GRACE_PERIOD).await;
        gone.await;
    };
    tokio::select! {
        biased;
        done = work => Some(done),
        () = given_up => None,
    }
}
