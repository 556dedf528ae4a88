//! The client of a connection: its identity, and whether it is still connected.

use berth_api_operations::access::Connection;
use berth_model::EndpointId;
use berth_wire::presence::Presence;
use berth_wire::unauthenticated::UnauthenticatedPermit;
use std::net::IpAddr;
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};
use tokio::net::TcpStream;
use tokio::sync::OwnedSemaphorePermit;

/// The client of one connection.
#[derive(Debug)]
pub struct Peer {
    pub connection: Connection,
    /// Set for a container that uses its Docker socket.
    pub socket_of: Option<EndpointId>,
    /// Detects a client disconnect while the HTTP server owns the connection.
    presence: Presence,
    /// Permit against the server's connection limit. Held while anything serves this client, even
    /// after the connection is hijacked.
    _connection_permit: Option<OwnedSemaphorePermit>,
    /// Permit against the limit on unauthenticated connections. Held until the first authorized
    /// request.
    unauthenticated_permit: Mutex<Option<UnauthenticatedPermit>>,
    pub address: Option<IpAddr>,
    /// Permit against the connection limit of the first tenant that used this connection.
    tenant_slot: OnceLock<OwnedSemaphorePermit>,
}

impl Peer {
    pub fn new(
        connection: Connection,
        socket: &TcpStream,
        connection_permit: Option<OwnedSemaphorePermit>,
        unauthenticated_permit: Option<UnauthenticatedPermit>,
    ) -> Self {
        let presence = Presence::of(socket);
        let address = socket.peer_addr().ok().map(|address| address.ip());
        Self {
            connection,
            socket_of: None,
            presence,
            _connection_permit: connection_permit,
            unauthenticated_permit: Mutex::new(unauthenticated_permit),
            address,
            tenant_slot: OnceLock::new(),
        }
    }

    pub fn container_of(endpoint: EndpointId) -> Self {
        Self {
            connection: Connection::Anonymous,
            socket_of: Some(endpoint),
            presence: Presence::default(),
            _connection_permit: None,
            unauthenticated_permit: Mutex::new(None),
            address: None,
            tenant_slot: OnceLock::new(),
        }
    }

    /// Counts this connection against a tenant's connection limit, unless the connection is already
    /// counted.
    pub fn count_once<E>(
        &self,
        take: impl FnOnce() -> Result<OwnedSemaphorePermit, E>,
    ) -> Result<(), E> {
        if self.tenant_slot.get().is_none() {
            let slot = take()?;
            self.tenant_slot.get_or_init(|| slot);
        }
        Ok(())
    }

    /// Whether this connection has not yet made an authorized request.
    pub fn is_unauthenticated(&self) -> bool {
        self.unauthenticated().is_some()
    }

    /// Records that the connection has made an authorized request.
    pub fn mark_authorized(&self) {
        self.unauthenticated().take();
    }

    fn unauthenticated(&self) -> MutexGuard<'_, Option<UnauthenticatedPermit>> {
        self.unauthenticated_permit.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Resolves when the client closes its sending side of the connection. While a client waits for
    /// a response of unknown length, such a close means that it has disconnected. Only handlers of
    /// potentially endless responses call this method, so clients of other routes may still
    /// half-close.
    pub async fn hung_up(&self) {
        self.presence.hung_up().await;
    }

    /// Resolves when data can no longer be delivered to the client, which may have half-closed much
    /// earlier.
    pub async fn lost(&self) {
        self.presence.lost().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use berth_wire::unauthenticated::UnauthenticatedLimit;
    use std::task::Poll;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    #[tokio::test]
    async fn client_hangup_is_detected_on_close_but_not_on_incoming_data() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (socket, _) = listener.accept().await.unwrap();
        let peer = Peer::new(Connection::Local, &socket, None, None);
        client.write_all(b"x").await.unwrap();
        socket.readable().await.unwrap();
        let mut hung_up = std::pin::pin!(peer.hung_up());
        let first_poll = std::future::poll_fn(|cx| Poll::Ready(hung_up.as_mut().poll(cx))).await;
        assert!(first_poll.is_pending());
        drop(client);
        hung_up.await;
    }

    #[tokio::test]
    async fn half_closed_client_counts_as_lost_only_after_connection_reset() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (mut socket, _) = listener.accept().await.unwrap();
        let peer = Peer::new(Connection::Local, &socket, None, None);
        client.shutdown().await.unwrap();
        peer.hung_up().await;
        let mut lost = std::pin::pin!(peer.lost());
        socket.write_all(b"x").await.unwrap();
        tokio::select! {
            () = &mut lost => panic!("a half-closed client was reported as lost"),
            received = client.read_u8() => assert_eq!(received.unwrap(), b'x'),
        }
        client.set_zero_linger().unwrap();
        drop(client);
        lost.await;
    }

    #[tokio::test]
    async fn authorized_request_frees_slot_in_unauthenticated_connection_limit() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let _client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (socket, from) = listener.accept().await.unwrap();
        let limit = UnauthenticatedLimit::new(2);
        let peer = Peer::new(Connection::Anonymous, &socket, None, limit.enter(from.ip()));
        assert!(peer.is_unauthenticated() && limit.enter(from.ip()).is_none());
        peer.mark_authorized();
        assert!(!peer.is_unauthenticated() && limit.enter(from.ip()).is_some());
    }
}
