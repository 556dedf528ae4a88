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
//! - A reset at one end resets the other.
//! - A connection to a dead remote end closes within minutes.

pub(super) mod race;
mod splice;

use super::balancer::Balancer;
use super::budget::FlowAllowance;
use super::flows::FlowHandle;
use super::packets::Flow;
use super::{DnsQueries, RemoteEnd, published};
use crate::datapath::Datapath;
use crate::fabric::services::ServiceTarget;
use berth_model::NetworkId;
use berth_model::network::MTU;
use race::connect_to_service;
use rustix::net::sockopt;
use smoltcp::iface::{Config, Interface, PollResult, SocketHandle, SocketSet};
use smoltcp::phy::{Checksum, Device, DeviceCapabilities, Medium, RxToken, TxToken};
use smoltcp::socket::tcp::{RecvError, Socket, SocketBuffer, State};
use smoltcp::time::Instant as Moment;
use smoltcp::wire::{HardwareAddress, IpAddress, IpCidr};
use splice::splice;
use std::collections::VecDeque;
use std::future::poll_fn;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{
    AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, DuplexStream, ReadBuf, duplex,
};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep};

/// Size of the in-memory pipe between a connection and the DNS resolver.
const PIPE_CAPACITY: usize = 16 << 10;
/// Maximum TCP window. The user-space stack has no congestion control, and sends a whole window in
/// one burst.
const WINDOW_MAX: usize = 256 << 10;
/// Timeout for a guest to complete a handshake.
const GUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval between TCP keepalive probes to a guest. The probes also query the guest's window, and
/// keep a remote guest's host routing the replies to this gateway: that route expires after an idle
/// minute.
const KEEP_ALIVE: Duration = Duration::from_secs(15);
/// TCP keepalive settings for the remote end: idle time, probe interval and probe count. The
/// guest's own probes cannot detect a dead peer, because the gateway answers them.
const REMOTE_KEEPALIVE_IDLE: Duration = Duration::from_secs(60);
const REMOTE_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);
const REMOTE_KEEPALIVE_PROBES: u32 = 4;
/// Maximum number of packets that one poll sends to the guest. Without this limit, a guest that
/// advertises a tiny maximum segment size could stall all other flows.
const PACKETS_PER_POLL_MAX: usize = 256;

/// A guest's TCP connection, terminated in the gateway's user-space stack.
pub struct Connection {
    handle: FlowHandle,
    stack: Stack,
}

/// A guest's reaction to the gateway's SYN.
enum Answer {
    Accepted,
    /// The guest sent a reset, has gone, or did not answer in time.
    Refused,
    /// The guest still has an earlier connection with the same ports, usually in TIME-WAIT. The
    /// stack resets that connection, and repeats its SYN later.
    PortInUse,
}

/// The connection ended before both directions had closed.
struct Reset;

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
    if connection.relay(&mut stream).await.is_err() {
        let _gone = stream.set_zero_linger();
    }
}

/// Resets the connection that `packet` belongs to.
pub fn refuse(datapath: &Arc<Datapath>, flow: &Flow, packet: Vec<u8>) {
    let mut device = GuestDevice::new(datapath, flow);
    device.received.push_back(packet);
    // A smoltcp interface without sockets answers any TCP packet with a reset.
    interface(&mut device, flow).poll(Moment::ZERO, &mut device, &mut SocketSet::new(Vec::new()));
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
        let mut stack = Stack::new(&handle);
        // If `listen` fails, the socket stays closed and the connection counts as reset.
        let remote = handle.flow.remote;
        let _closed = stack.socket().listen(remote);
        let mut connection = Connection { handle, stack };
        connection.take_received();
        connection
    }

    /// Connects to the guest on behalf of the remote endpoint.
    pub fn connect(handle: FlowHandle) -> Connection {
        let mut stack = Stack::new(&handle);
        let Flow { guest, remote, .. } = handle.flow;
        let Stack { interface, sockets, socket, .. } = &mut stack;
        let socket = sockets.get_mut::<Socket>(*socket);
        let _closed = socket.connect(interface.context(), guest, remote);
        Connection { handle, stack }
    }

    /// Relays bytes between the guest and `remote` until both directions have closed.
    async fn relay<F: AsyncRead + AsyncWrite + Unpin>(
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
                    let Some(packet) = received else { return Err(Reset) };
                    self.stack.device.received.push_back(packet);
                    self.take_received();
                }
                progress = poll_fn(|context| self.stack.poll_copy(context, remote)) => {
                    if progress.is_err() {
                        self.abort();
                        return Err(Reset);
                    }
                }
                () = sleep(delay) => {}
            }
        }
    }

    /// Sends a reset to the guest.
    fn abort(&mut self) {
        self.stack.socket().abort();
        self.stack.poll();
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

    /// Sends the SYN, and waits for the guest's next reaction to it. Cancellation-safe.
    async fn answer(&mut self) -> Answer {
        let mut has_received = false;
        loop {
            let delay = self.stack.poll();
            if self.stack.socket().may_send() {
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
                    self.stack.device.received.push_back(packet);
                    has_received = true;
                }
                () = sleep(delay) => {}
            }
        }
    }

    fn take_received(&mut self) {
        while let Some(packet) = self.handle.try_receive() {
            self.stack.device.received.push_back(packet);
        }
    }
}

fn enable_keepalive(stream: &TcpStream) -> rustix::io::Result<()> {
    sockopt::set_tcp_keepidle(stream, REMOTE_KEEPALIVE_IDLE)?;
    sockopt::set_tcp_keepintvl(stream, REMOTE_KEEPALIVE_INTERVAL)?;
    sockopt::set_tcp_keepcnt(stream, REMOTE_KEEPALIVE_PROBES)?;
    sockopt::set_socket_keepalive(stream, true)
}

/// The user-space TCP stack of one connection.
struct Stack {
    interface: Interface,
    sockets: SocketSet<'static>,
    socket: SocketHandle,
    device: GuestDevice,
    started_at: Instant,
    now: Moment,
    /// The guest has closed its direction, and the shutdown was passed to the remote end.
    guest_ended: bool,
    /// The remote end has closed its direction.
    remote_ended: bool,
}

impl Stack {
    fn new(handle: &FlowHandle) -> Stack {
        let mut device = GuestDevice::new(handle.flows().datapath(), &handle.flow);
        let interface = interface(&mut device, &handle.flow);
        let FlowAllowance { from_guest, to_guest, .. } = handle.allowance;
        let [received, sent] = [from_guest, to_guest].map(|size| vec![0; size.min(WINDOW_MAX)]);
        let mut socket = Socket::new(SocketBuffer::new(received), SocketBuffer::new(sent));
        socket.set_nagle_enabled(false);
        // Disable delayed ACKs: the timer for the ACK of the guest's FIN would never fire, because
        // `Stack::poll` stops the stack's clock in TIME-WAIT.
        socket.set_ack_delay(None);
        socket.set_timeout(Some(GUEST_TIMEOUT.into()));
        socket.set_keep_alive(Some(KEEP_ALIVE.into()));
        let mut sockets = SocketSet::new(Vec::new());
        let socket = sockets.add(socket);
        let (started_at, now) = (Instant::now(), Moment::ZERO);
        Stack {
            interface,
            sockets,
            socket,
            device,
            started_at,
            now,
            guest_ended: false,
            remote_ended: false,
        }
    }

    fn socket(&mut self) -> &mut Socket<'static> {
        self.sockets.get_mut(self.socket)
    }

    fn advance_clock(&mut self) {
        // Do not advance the stack's clock in TIME-WAIT: leaving that state would discard data that
        // the remote end has not read yet.
        if self.socket().state() != State::TimeWait {
            let elapsed = self.started_at.elapsed().as_micros();
            self.now = Moment::from_micros(i64::try_from(elapsed).unwrap_or(i64::MAX));
        }
    }

    /// Processes received packets and sends pending packets. Returns the maximum delay until the
    /// next call.
    fn poll(&mut self) -> Duration {
        self.advance_clock();
        let Stack { interface, sockets, device, now, .. } = self;
        // Each call to `interface.poll` sends one packet, so call it repeatedly.
        for _ in 0..PACKETS_PER_POLL_MAX {
            if interface.poll(*now, device, sockets) == PollResult::None {
                break;
            }
        }
        let delay = interface.poll_delay(*now, sockets).map_or(KEEP_ALIVE, Duration::from);
        if self.socket().may_send() {
            // Remove the handshake timeout once connected: the guest may then be unresponsive
            // indefinitely, for example while paused.
            self.socket().set_timeout(None);
        }
        delay.max(Duration::from_millis(1))
    }

    fn outcome(&mut self) -> Option<Result<(), Reset>> {
        let (guest_ended, remote_ended) = (self.guest_ended, self.remote_ended);
        let socket = self.socket();
        let state = socket.state();
        if !matches!(state, State::Closed | State::TimeWait | State::Listen) {
            return None;
        }
        if guest_ended && remote_ended {
            return Some(Ok(()));
        }
        // The socket is closed, but may still buffer data from the guest. If so, keep relaying
        // until the remote end has read that data.
        let has_unread_data =
            remote_ended && socket.recv(|_| (0, ())) != Err(RecvError::InvalidState);
        if has_unread_data { None } else { Some(Err(Reset)) }
    }

    /// Copies available data in both directions. Returns `Ready` on progress or if the remote end
    /// failed.
    fn poll_copy<F: AsyncRead + AsyncWrite + Unpin>(
        &mut self,
        context: &mut Context<'_>,
        remote: &mut F,
    ) -> Poll<io::Result<()>> {
        let (mut remote, mut progress) = (Pin::new(remote), false);
        let socket = self.sockets.get_mut::<Socket>(self.socket);
        if socket.can_recv() {
            let written = socket.recv(|bytes| match remote.as_mut().poll_write(context, bytes) {
                Poll::Ready(Ok(length)) => (length, Poll::Ready(Ok(()))),
                Poll::Ready(Err(error)) => (0, Poll::Ready(Err(error))),
                Poll::Pending => (0, Poll::Pending),
            });
            if let Ok(Poll::Ready(written)) = written {
                written?;
                progress = true;
            }
        } else if !self.guest_ended
            && socket.recv(|_| (0, ())) == Err(RecvError::Finished)
            && let Poll::Ready(ended) = remote.as_mut().poll_shutdown(context)
        {
            ended?;
            (self.guest_ended, progress) = (true, true);
        }
        if !self.remote_ended && socket.can_send() {
            let read = socket.send(|buffer| {
                let mut buffer = ReadBuf::new(buffer);
                match remote.as_mut().poll_read(context, &mut buffer) {
                    Poll::Ready(Ok(())) => {
                        (buffer.filled().len(), Poll::Ready(Ok(buffer.filled().len())))
                    }
                    Poll::Ready(Err(error)) => (0, Poll::Ready(Err(error))),
                    Poll::Pending => (0, Poll::Pending),
                }
            });
            if let Ok(Poll::Ready(read)) = read {
                if read? == 0 {
                    self.remote_ended = true;
                    socket.close();
                }
                progress = true;
            }
        }
        if progress { Poll::Ready(Ok(())) } else { Poll::Pending }
    }
}

/// Creates an interface that owns the flow's remote address.
fn interface(device: &mut GuestDevice, flow: &Flow) -> Interface {
    let mut config = Config::new(HardwareAddress::Ip);
    config.random_seed = rand::random();
    let mut interface = Interface::new(config, device, Moment::ZERO);
    interface.update_ip_addrs(|addresses| {
        let prefix = if flow.remote.is_ipv4() { 32 } else { 128 };
        let address = IpCidr::new(IpAddress::from(flow.remote.ip()), prefix);
        addresses.push(address).expect("there is room for one address");
    });
    interface
}

/// The smoltcp device through which the user-space TCP stack exchanges packets with one guest.
struct GuestDevice {
    datapath: Arc<Datapath>,
    network: NetworkId,
    guest: Ipv4Addr,
    received: VecDeque<Vec<u8>>,
}

/// The receive token of [`GuestDevice`].
struct ReceiveToken(Vec<u8>);

/// The transmit token of [`GuestDevice`].
struct TransmitToken<'a>(&'a GuestDevice);

impl GuestDevice {
    fn new(datapath: &Arc<Datapath>, flow: &Flow) -> GuestDevice {
        let (network, guest) = (flow.network, flow.guest_ipv4());
        GuestDevice { datapath: Arc::clone(datapath), network, guest, received: VecDeque::new() }
    }
}

impl Device for GuestDevice {
    type RxToken<'a> = ReceiveToken;
    type TxToken<'a> = TransmitToken<'a>;

    fn receive(&mut self, _: Moment) -> Option<(ReceiveToken, TransmitToken<'_>)> {
        let packet = self.received.pop_front()?;
        Some((ReceiveToken(packet), TransmitToken(self)))
    }

    fn transmit(&mut self, _: Moment) -> Option<TransmitToken<'_>> {
        Some(TransmitToken(self))
    }

    fn capabilities(&self) -> DeviceCapabilities {
        let mut capabilities = DeviceCapabilities::default();
        capabilities.medium = Medium::Ip;
        capabilities.max_transmission_unit = usize::from(MTU);
        // Skip checksum verification: packets arrive through memory or an authenticated tunnel.
        capabilities.checksum.ipv4 = Checksum::Tx;
        capabilities.checksum.tcp = Checksum::Tx;
        capabilities
    }
}

impl RxToken for ReceiveToken {
    fn consume<R, F: FnOnce(&[u8]) -> R>(self, take: F) -> R {
        take(&self.0)
    }
}

impl TxToken for TransmitToken<'_> {
    fn consume<R, F: FnOnce(&mut [u8]) -> R>(self, length: usize, fill: F) -> R {
        let mut packet = vec![0; length];
        let filled = fill(&mut packet);
        self.0.datapath.to_guest(self.0.network, self.0.guest, &packet);
        filled
    }
}
