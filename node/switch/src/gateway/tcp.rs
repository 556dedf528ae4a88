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

use super::budget::FlowAllowance;
use super::flows::FlowHandle;
use super::kernel_tcp::KernelSocket;
use super::packets::Flow;
use super::{DnsQueries, RemoteEnd, published};
use crate::datapath::Datapath;
use berth_model::NetworkId;
use berth_model::network::MTU;
use rustix::net::sockopt;
use smoltcp::iface::{Config, Interface, PollResult, SocketHandle, SocketSet};
use smoltcp::phy::{Checksum, Device, DeviceCapabilities, Medium, RxToken, TxToken};
use smoltcp::socket::tcp::{RecvError, Socket, SocketBuffer, State};
use smoltcp::time::Instant as Moment;
use smoltcp::wire::{HardwareAddress, IpAddress, IpCidr};
use std::collections::VecDeque;
use std::future::poll_fn;
use std::io;
use std::net::Ipv4Addr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{
    AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, DuplexStream, ReadBuf, duplex,
};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep};

/// Size of the in-memory pipe for a connection whose two ends both terminate in the gateway.
const BETWEEN: usize = 16 << 10;
/// This stack has no congestion control, and sends a whole window in one burst.
const WINDOW_MAX: usize = 256 << 10;
/// Timeout for a guest to complete a handshake.
pub const GUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Keepalive interval towards guests. The probes also query the guest's window and refresh return
/// paths, which expire after a minute.
pub const KEEP_ALIVE: Duration = Duration::from_secs(15);
/// TCP keepalive settings for the remote end: idle time, probe interval and probe count. The
/// guest's own probes cannot detect a dead peer, because the gateway answers them.
const REMOTE_KEEPALIVE_IDLE: Duration = Duration::from_secs(60);
const REMOTE_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);
const REMOTE_KEEPALIVE_PROBES: u32 = 4;
/// Maximum packets sent per poll. Otherwise a guest that requests tiny segments could stall all
/// other flows.
const AT_ONCE_MAX: usize = 256;

/// A guest's TCP connection, terminated in the gateway's user-space stack.
pub struct Connection {
    conversation: FlowHandle,
    stack: Stack,
}

/// The end that opened a connection.
#[derive(Clone, Copy)]
pub enum Initiator {
    Guest,
    Remote,
}

/// The connection ended before both directions had closed.
struct Reset;

/// Relays a TCP connection that the guest opened.
pub async fn serve(conversation: FlowHandle, far: RemoteEnd) {
    match far {
        RemoteEnd::Outside => match TcpStream::connect(conversation.flow.remote).await {
            Ok(stream) => join(conversation, Initiator::Guest, stream).await,
            Err(_) => refuse_syn(conversation),
        },
        RemoteEnd::Published(target) => {
            let kind = conversation.flow.kind;
            let called = published::connect_to_guest(conversation.flows(), kind, &target, None);
            let Some(called) = called else { return refuse_syn(conversation) };
            let mut called = Connection::call(called);
            if !called.is_answered().await {
                return refuse_syn(conversation);
            }
            let mut caller = Connection::answer(conversation);
            let (mut one, mut other) = duplex(BETWEEN);
            let ended = tokio::try_join!(caller.relay(&mut one), called.relay(&mut other));
            if ended.is_err() {
                caller.abort();
                called.abort();
            }
        }
        RemoteEnd::Names(questions) => {
            let (mut one, other) = duplex(BETWEEN);
            // Each future drops its end of the pipe when it finishes, which stops the other future.
            let _ended = tokio::join!(
                async move { Connection::answer(conversation).relay(&mut one).await },
                resolve(questions, other),
            );
        }
    }
}

/// Relays between the guest and a peer of the host, in the kernel's TCP stack if possible.
pub async fn join(mut flow: FlowHandle, initiator: Initiator, mut stream: TcpStream) {
    // An error here means that the peer is gone, which the next read reports too.
    let _gone = stream.set_nodelay(true);
    let _gone = enable_keepalive(&stream);
    if let Some(socket) = KernelSocket::open(&mut flow) {
        return socket.relay(flow, initiator, stream).await;
    }
    let mut connection = match initiator {
        Initiator::Guest => Connection::answer(flow),
        Initiator::Remote => Connection::call(flow),
    };
    if connection.relay(&mut stream).await.is_err() {
        let _gone = stream.set_zero_linger();
    }
}

/// Resets the connection that `packet` belongs to.
pub fn refuse(wires: &Arc<Datapath>, flow: &Flow, packet: Vec<u8>) {
    let mut wire = GuestDevice::new(wires, flow);
    wire.heard.push_back(packet);
    // An interface without sockets answers the packet with a reset.
    interface(&mut wire, flow).poll(Moment::ZERO, &mut wire, &mut SocketSet::new(Vec::new()));
}

fn refuse_syn(mut conversation: FlowHandle) {
    if let Some(call) = conversation.heard() {
        refuse(conversation.flows().wires(), &conversation.flow, call);
    }
}

/// Answers length-prefixed DNS queries until the guest closes the stream.
async fn resolve(questions: DnsQueries, mut stream: DuplexStream) -> io::Result<()> {
    loop {
        let mut query = vec![0; usize::from(stream.read_u16().await?)];
        stream.read_exact(&mut query).await?;
        let Some(answer) = questions.ask(&query, true).await else { return Ok(()) };
        stream.write_u16(u16::try_from(answer.len()).map_err(io::Error::other)?).await?;
        stream.write_all(&answer).await?;
    }
}

impl Connection {
    /// Accepts the guest's connection on behalf of the remote endpoint.
    pub fn answer(conversation: FlowHandle) -> Connection {
        let mut stack = Stack::new(&conversation);
        // If `listen` fails, the socket stays closed and the connection counts as reset.
        let remote = conversation.flow.remote;
        let _closed = stack.socket().listen(remote);
        let mut connection = Connection { conversation, stack };
        connection.take_received();
        connection
    }

    /// Connects to the guest on behalf of the remote endpoint.
    pub fn call(conversation: FlowHandle) -> Connection {
        let mut stack = Stack::new(&conversation);
        let Flow { guest, remote, .. } = conversation.flow;
        let Stack { interface, sockets, socket, .. } = &mut stack;
        let socket = sockets.get_mut::<Socket>(*socket);
        let _closed = socket.connect(interface.context(), guest, remote);
        Connection { conversation, stack }
    }

    /// Relays bytes between the guest and `remote` until both directions have closed.
    async fn relay<F: AsyncRead + AsyncWrite + Unpin>(&mut self, far: &mut F) -> Result<(), Reset> {
        loop {
            let pause = self.stack.turn();
            if let Some(end) = self.stack.end() {
                return end;
            }
            tokio::select! {
                heard = self.conversation.hear() => {
                    let Some(packet) = heard else { return Err(Reset) };
                    self.stack.wire.heard.push_back(packet);
                    self.take_received();
                }
                carried = poll_fn(|context| self.stack.carry(context, far)) => {
                    if carried.is_err() {
                        self.abort();
                        return Err(Reset);
                    }
                }
                () = sleep(pause) => {}
            }
        }
    }

    /// Sends a reset to the guest.
    fn abort(&mut self) {
        self.stack.socket().abort();
        self.stack.turn();
    }

    /// Waits for the guest to accept the connection. Returns `false` if the handshake fails.
    async fn is_answered(&mut self) -> bool {
        loop {
            let pause = self.stack.turn();
            if self.stack.socket().may_send() {
                return true;
            }
            if self.stack.end().is_some() {
                return false;
            }
            tokio::select! {
                heard = self.conversation.hear() => {
                    let Some(packet) = heard else { return false };
                    self.stack.wire.heard.push_back(packet);
                }
                () = sleep(pause) => {}
            }
        }
    }

    fn take_received(&mut self) {
        while let Some(packet) = self.conversation.heard() {
            self.stack.wire.heard.push_back(packet);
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
    wire: GuestDevice,
    began: Instant,
    now: Moment,
    /// The guest has closed its direction, and the shutdown was passed to the remote end.
    guest_ended: bool,
    /// The remote end has closed its direction.
    far_ended: bool,
}

impl Stack {
    fn new(conversation: &FlowHandle) -> Stack {
        let mut wire = GuestDevice::new(conversation.flows().wires(), &conversation.flow);
        let interface = interface(&mut wire, &conversation.flow);
        let FlowAllowance { from_guest, to_guest, .. } = conversation.room;
        let [received, sent] = [from_guest, to_guest].map(|size| vec![0; size.min(WINDOW_MAX)]);
        let mut socket = Socket::new(SocketBuffer::new(received), SocketBuffer::new(sent));
        socket.set_nagle_enabled(false);
        // Acknowledge immediately, because the stack's clock stops in TIME-WAIT. See `poll`.
        socket.set_ack_delay(None);
        socket.set_timeout(Some(GUEST_TIMEOUT.into()));
        socket.set_keep_alive(Some(KEEP_ALIVE.into()));
        let mut sockets = SocketSet::new(Vec::new());
        let socket = sockets.add(socket);
        let (began, now) = (Instant::now(), Moment::ZERO);
        Stack { interface, sockets, socket, wire, began, now, guest_ended: false, far_ended: false }
    }

    fn socket(&mut self) -> &mut Socket<'static> {
        self.sockets.get_mut(self.socket)
    }

    /// Processes received packets and sends pending packets. Returns the maximum delay until the
    /// next call.
    fn turn(&mut self) -> Duration {
        // Stop the clock in TIME-WAIT: leaving that state would discard data that the remote end
        // has not read yet.
        if self.socket().state() != State::TimeWait {
            let passed = self.began.elapsed().as_micros();
            self.now = Moment::from_micros(i64::try_from(passed).unwrap_or(i64::MAX));
        }
        let Stack { interface, sockets, wire, now, .. } = self;
        // Each poll sends one packet.
        for _ in 0..AT_ONCE_MAX {
            if interface.poll(*now, wire, sockets) == PollResult::None {
                break;
            }
        }
        let pause = interface.poll_delay(*now, sockets).map_or(KEEP_ALIVE, Duration::from);
        if self.socket().may_send() {
            // Once connected, the guest may be unresponsive indefinitely, for example while paused.
            self.socket().set_timeout(None);
        }
        pause.max(Duration::from_millis(1))
    }

    fn end(&mut self) -> Option<Result<(), Reset>> {
        let (guest_ended, far_ended) = (self.guest_ended, self.far_ended);
        let socket = self.socket();
        let state = socket.state();
        if !matches!(state, State::Closed | State::TimeWait | State::Listen) {
            return None;
        }
        if guest_ended && far_ended {
            return Some(Ok(()));
        }
        // Both sides have closed, but the remote end has not read the remaining data.
        let is_left = far_ended && socket.recv(|_| (0, ())) != Err(RecvError::InvalidState);
        if is_left { None } else { Some(Err(Reset)) }
    }

    /// Copies available data in both directions. Returns `Ready` on progress or if the remote end
    /// failed.
    fn carry<F: AsyncRead + AsyncWrite + Unpin>(
        &mut self,
        context: &mut Context<'_>,
        far: &mut F,
    ) -> Poll<io::Result<()>> {
        let (mut far, mut carried) = (Pin::new(far), false);
        let socket = self.sockets.get_mut::<Socket>(self.socket);
        if socket.can_recv() {
            let written = socket.recv(|bytes| match far.as_mut().poll_write(context, bytes) {
                Poll::Ready(Ok(length)) => (length, Poll::Ready(Ok(()))),
                Poll::Ready(Err(error)) => (0, Poll::Ready(Err(error))),
                Poll::Pending => (0, Poll::Pending),
            });
            if let Ok(Poll::Ready(written)) = written {
                written?;
                carried = true;
            }
        } else if !self.guest_ended
            && socket.recv(|_| (0, ())) == Err(RecvError::Finished)
            && let Poll::Ready(ended) = far.as_mut().poll_shutdown(context)
        {
            ended?;
            (self.guest_ended, carried) = (true, true);
        }
        if !self.far_ended && socket.can_send() {
            let read = socket.send(|room| {
                let mut room = ReadBuf::new(room);
                match far.as_mut().poll_read(context, &mut room) {
                    Poll::Ready(Ok(())) => {
                        (room.filled().len(), Poll::Ready(Ok(room.filled().len())))
                    }
                    Poll::Ready(Err(error)) => (0, Poll::Ready(Err(error))),
                    Poll::Pending => (0, Poll::Pending),
                }
            });
            if let Ok(Poll::Ready(read)) = read {
                if read? == 0 {
                    self.far_ended = true;
                    socket.close();
                }
                carried = true;
            }
        }
        if carried { Poll::Ready(Ok(())) } else { Poll::Pending }
    }
}

/// Creates an interface that owns the flow's remote address.
fn interface(wire: &mut GuestDevice, flow: &Flow) -> Interface {
    let mut config = Config::new(HardwareAddress::Ip);
    config.random_seed = rand::random();
    let mut interface = Interface::new(config, wire, Moment::ZERO);
    interface.update_ip_addrs(|addresses| {
        let prefix = if flow.remote.is_ipv4() { 32 } else { 128 };
        let address = IpCidr::new(IpAddress::from(flow.remote.ip()), prefix);
        addresses.push(address).expect("there is room for one address");
    });
    interface
}

/// The virtual network device that leads to one guest.
struct GuestDevice {
    wires: Arc<Datapath>,
    network: NetworkId,
    guest: Ipv4Addr,
    heard: VecDeque<Vec<u8>>,
}

/// The receive token of [`GuestDevice`].
struct ReceiveToken(Vec<u8>);

/// The transmit token of [`GuestDevice`].
struct TransmitToken<'a>(&'a GuestDevice);

impl GuestDevice {
    fn new(wires: &Arc<Datapath>, flow: &Flow) -> GuestDevice {
        let (network, guest) = (flow.network, flow.holder());
        GuestDevice { wires: Arc::clone(wires), network, guest, heard: VecDeque::new() }
    }
}

impl Device for GuestDevice {
    type RxToken<'a> = ReceiveToken;
    type TxToken<'a> = TransmitToken<'a>;

    fn receive(&mut self, _: Moment) -> Option<(ReceiveToken, TransmitToken<'_>)> {
        let packet = self.heard.pop_front()?;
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
        self.0.wires.to_guest(self.0.network, self.0.guest, &packet);
        filled
    }
}
