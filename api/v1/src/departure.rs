//! Notices that a client has closed its connection while its request is being computed.
//!
//! actix-web finishes every handler, which a write of several steps relies on. So only expensive
//! questions watch their connection.

use super::call::Call;
use super::errors::Problem;
use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use tokio::io::Interest;

use tokio::net::TcpStream;

/// A duplicate of a connection's socket, kept in the connection's extensions.
pub struct ClientSocket(OwnedFd);

impl ClientSocket {
    pub fn of(stream: &TcpStream) -> Option<ClientSocket> {
        stream.as_fd().try_clone_to_owned().ok().map(ClientSocket)
    }

    /// Completes once the client has closed its side. Never reads from the socket.
    async fn closed(&self) -> io::Result<()> {
        let socket = TcpStream::from_std(self.0.try_clone()?.into())?;
        while !socket.ready(Interest::READABLE).await?.is_read_closed() {
            // Clear the readiness, and leave any data to the server.
            let _ = socket
                .try_io(Interest::READABLE, || Err::<(), _>(io::ErrorKind::WouldBlock.into()));
        }
        Ok(())
    }
}

impl Call {
    /// Runs `work`, but drops it if the client closes the connection first.
    pub async fn unless_client_leaves<T>(
        &self,
        work: impl Future<Output = Result<T, Problem>>,
    ) -> Result<T, Problem> {
        let Some(socket) = self.request.conn_data::<ClientSocket>() else { return work.await };
        tokio::select! {
            outcome = work => outcome,
            Ok(()) = socket.closed() => Err(Problem::bad(
                "the query was cancelled because the connection was closed; keep it open",
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt as _;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    #[tokio::test]
    async fn only_a_close_counts_and_data_is_left_to_the_server() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (mut server, _) = listener.accept().await.unwrap();
        let socket = ClientSocket::of(&server).unwrap();
        let mut closed = Box::pin(socket.closed());
        assert!((&mut closed).now_or_never().is_none());
        client.write_all(b"next request").await.unwrap();
        server.readable().await.unwrap();
        assert!((&mut closed).now_or_never().is_none());
        drop(client);
        closed.await.unwrap();
        let mut text = String::new();
        server.read_to_string(&mut text).await.unwrap();
        assert_eq!(text, "next request");
    }
}
