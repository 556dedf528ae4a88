//! Terminates guest TCP connections and relays them to a host socket or another guest.
//!
//! ```text
//! guest ── packets ─► Stack: one interface, one socket ── bytes ─► remote end
//! ```
//!
//! Guarantees:
//! - A guest's SYN is answered only after the remote end has accepted.
//! - Each direction closes independently.
//! - A slow reader applies backpressure to the writer.
//! - An idle connection has no buffer memory.
//! - A reset at one end resets the other.
//! - A connection to a dead remote end closes within minutes.

pub(super) mod buffer;
mod device;
pub(super) mod race;
mod splice;
mod stack;
pub(super) mod translation;

use super::balancer::Balancer;
use super::flows::FlowHandle;
use super::packets::Flow;
use super::{DnsQueries, RemoteEnd, published};
use crate::datapath::Datapath;
use crate::fabric::services::ServiceTarget;
use device::GuestDevice;
use race::{Handshake, connect_to_service};
use rustix::net::sockopt;
use smoltcp::iface::SocketSet;
use smoltcp::time::Instant as Moment;
use splice::splice;
use stack::Stack;
use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{
    AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, DuplexStream, duplex,
};
use tokio::net::TcpStream;
use tokio::time::sleep;

/// Size of the in-memory pipe between a connection and the DNS resolver.
const PIPE_CAPACITY: usize = 16 << 10;
/// Interval between TCP keepalive probes to a guest. They keep a remote guest's host routing the
/// replies to this gateway: that route expires after an idle minute.
pub(super) const KEEP_ALIVE: Duration = Duration::from_secs(15);
/// Timeout for a guest to complete a handshake.
const GUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// TCP keepalive settings for the remote end: idle time, probe interval and probe count. The
/// guest's own probes cannot detect a dead peer, because the gateway answers them.
const REMOTE_KEEPALIVE_IDLE: Duration = Duration::from_secs(60);
const REMOTE_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);
const REMOTE_KEEPALIVE_PROBES: u32 = 4;

/// A guest's TCP connection, terminated in the gateway's user-space stack.
pub struct Connection {
    handle: FlowHandle,
    /// Boxed, because a future keeps a copy of each argument that it moves.
    stack: Box<Stack>,
}

/// A guest's reaction to the gateway's SYN.
enum Answer {
    Accepted,
    /// The guest sent a reset, has gone, or did not answer in time.
    Refused,
    /// The guest still has an earlier connection with the same ports, usually in TIME-WAIT. The
    /// gateway resets that connection, and repeats its SYN later.
    PortInUse,
}

/// The connection ended before both directions had closed.
pub(super) struct Reset;

/// Relays a TCP connection that the guest opened.
pub async fn serve(handle: FlowHandle, remote: RemoteEnd) {
    match remote {
        RemoteEnd::Outside => match TcpStream::connect(handle.flow.remote).await {
            Ok(stream) => relay_to_host_socket(Connection::accept(handle), stream).await,
            Err(_) => refuse_syn(handle),
        },
        RemoteEnd::Published(target) => {
            let kind = handle.flow.kind;
            let callee = published::connect_to_guest(handle.flows(), kind, &target, None);
            let Some(callee) = callee else { return refuse_syn(handle) };
            let mut callee = Connection::connect(callee);
            if !callee.wait_connected().await {
                return refuse_syn(handle);
            }
            splice(Connection::accept(handle), callee).await;
        }
        RemoteEnd::Service(balancer, target) if target.virtual_ip.is_some() => {
            translation::serve(handle, balancer, target).await;
        }
        RemoteEnd::Service(balancer, target) => {
            match connect_to_service(&balancer, target, None).await {
                Some(callee) => splice(Connection::accept(handle), callee).await,
                None => refuse_syn(handle),
            }
        }
        RemoteEnd::Dns(queries) => {
            let (mut one, other) = duplex(PIPE_CAPACITY);
            // Join the TCP relay and the DNS resolver. Whichever finishes first drops its end of
            // the pipe, which stops the other.
            let _ended = tokio::join!(
                async move { Connection::accept(handle).relay(&mut one).await },
                resolve(queries, other),
            );
        }
    }
}

/// Relays an outside client's connection to a backend of a service, or resets it.
pub async fn relay_to_service(
    balancer: Arc<Balancer>,
    target: ServiceTarget,
    stream: TcpStream,
    client: SocketAddr,
) {
    match connect_to_service(&balancer, target, Some(client)).await {
        Some(connection) => relay_to_host_socket(connection, stream).await,
        None => {
            let _gone = stream.set_zero_linger();
        }
    }
}

/// Relays between the guest and the host socket `stream`.
pub async fn relay_to_host_socket(mut connection: Connection, mut stream: TcpStream) {
    // An error here means that the peer is gone, which the next read reports too.
    let _gone = stream.set_nodelay(true);
    let _gone = enable_keepalive(&stream);
    connection.handle.mark_relayed();
    if connection.relay(&mut stream).await.is_err() {
        let _gone = stream.set_zero_linger();
    }
}

/// Resets the connection that `packet` belongs to.
pub fn refuse(datapath: &Arc<Datapath>, flow: &Flow, packet: Vec<u8>) {
    let (mut device, mut interface) = GuestDevice::with_interface(datapath, flow);
    device.received = Some(packet);
    // A smoltcp interface without sockets answers any TCP packet with a reset.
    interface.poll(Moment::ZERO, &mut device, &mut SocketSet::new(Vec::new()));
}

fn refuse_syn(mut handle: FlowHandle) {
    if let Some(syn) = handle.try_receive() {
        refuse(handle.flows().datapath(), &handle.flow, syn);
    }
}

/// Answers length-prefixed DNS queries until the guest closes the stream.
async fn resolve(queries: DnsQueries, mut stream: DuplexStream) -> io::Result<()> {
    loop {
        let mut query = vec![0; usize::from(stream.read_u16().await?)];
        stream.read_exact(&mut query).await?;
        let Some(answer) = queries.resolve(&query, true).await else { return Ok(()) };
        stream.write_u16(u16::try_from(answer.len()).map_err(io::Error::other)?).await?;
        stream.write_all(&answer).await?;
    }
}

impl Connection {
    /// Accepts the guest's connection on behalf of the remote endpoint.
    pub fn accept(handle: FlowHandle) -> Connection {
        let mut stack = Box::new(Stack::new(&handle));
        stack.listen(&handle.flow);
        let mut connection = Connection { handle, stack };
        connection.take_received();
        connection
    }

    /// Connects to the guest on behalf of the remote endpoint.
    pub fn connect(handle: FlowHandle) -> Connection {
        let mut stack = Box::new(Stack::new(&handle));
        stack.connect(&handle.flow);
        Connection { handle, stack }
    }

    /// Relays bytes between the guest and `remote` until both directions have closed.
    pub(super) async fn relay<F: AsyncRead + AsyncWrite + Unpin>(
        &mut self,
        remote: &mut F,
    ) -> Result<(), Reset> {
        loop {
            let delay = self.stack.poll();
            if let Some(outcome) = self.stack.outcome() {
                return outcome;
            }
            tokio::select! {
                received = self.handle.receive() => {
                    let Some(packet) = received else {
                        if self.handle.is_released {
                            self.stack.abort();
                        }
                        return Err(Reset);
                    };
                    self.stack.receive(packet);
                    self.take_received();
                }
                progress = poll_fn(|context| self.stack.poll_copy(context, remote)) => {
                    if progress.is_err() {
                        self.stack.abort();
                        return Err(Reset);
                    }
                }
                () = sleep(delay) => {}
            }
        }
    }

    /// Waits for the guest to accept the connection. Returns `false` if the handshake fails.
    async fn wait_connected(&mut self) -> bool {
        loop {
            match self.answer().await {
                Answer::Accepted => return true,
                Answer::Refused => return false,
                Answer::PortInUse => {}
            }
        }
    }

    fn take_received(&mut self) {
        while let Some(packet) = self.handle.try_receive() {
            self.stack.receive(packet);
        }
    }
}

impl Handshake for Connection {
    async fn answer(&mut self) -> Answer {
        let mut has_received = false;
        loop {
            let delay = self.stack.poll();
            if self.stack.is_connected() {
                return Answer::Accepted;
            }
            if self.stack.outcome().is_some() {
                return Answer::Refused;
            }
            if has_received {
                return Answer::PortInUse;
            }
            tokio::select! {
                received = self.handle.receive() => {
                    let Some(packet) = received else { return Answer::Refused };
                    self.stack.receive(packet);
                    has_received = true;
                }
                () = sleep(delay) => {}
            }
        }
    }

    fn abort(&mut self) {
        self.stack.abort();
    }
}

fn enable_keepalive(stream: &TcpStream) -> rustix::io::Result<()> {
    sockopt::set_tcp_keepidle(stream, REMOTE_KEEPALIVE_IDLE)?;
    sockopt::set_tcp_keepintvl(stream, REMOTE_KEEPALIVE_INTERVAL)?;
    sockopt::set_tcp_keepcnt(stream, REMOTE_KEEPALIVE_PROBES)?;
    sockopt::set_socket_keepalive(stream, true)
}
