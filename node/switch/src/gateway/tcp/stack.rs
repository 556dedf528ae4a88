//! The user-space TCP stack of one connection: one smoltcp interface with one socket.

use super::buffer::{self, Buffer};
use super::device::GuestDevice;
use super::{GUEST_TIMEOUT, KEEP_ALIVE, Reset};
use crate::fabric::DropReason;
use crate::gateway::flows::FlowHandle;
use crate::gateway::packets::{self, Flow};
use smoltcp::iface::{Interface, PollResult, SocketHandle, SocketSet};
use smoltcp::socket::tcp::{CongestionControl, RecvError, Socket, State};
use smoltcp::time::Instant as Moment;
use smoltcp::wire::TcpSeqNumber;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Instant;

/// The stack's clock runs this much faster after the handshake. smoltcp's retransmissions and window
/// probes are 1 to 60 s apart. That becomes Linux's 200 ms, and at most less than [`KEEP_ALIVE`].
const CLOCK_SPEED: u32 = 5;
/// Congestion control is on for this long after a retransmission. Otherwise it is off, because slow
/// start only adds round trips on a short path without loss.
const CONGESTION_PERIOD: Duration = Duration::from_secs(5);
/// Maximum number of packets that one poll sends to the guest. Without this limit, a guest that
/// advertises a tiny maximum segment size could stall all other flows.
const PACKETS_PER_POLL_MAX: usize = 256;

pub struct Stack {
    interface: Interface,
    sockets: SocketSet<'static>,
    socket: SocketHandle,
    device: GuestDevice,
    from_guest: Buffer,
    to_guest: Buffer,
    /// The sequence number of the guest's first unread byte.
    read_position: TcpSeqNumber,
    /// The distance from there to the end of the received data, which may have holes.
    unread: usize,
    /// The time on the stack's clock, and the time at which it was last advanced.
    clock: (Duration, Instant),
    retransmitted_at: Option<Instant>,
    /// The guest has closed its direction, and the shutdown was passed to the remote end.
    guest_ended: bool,
    /// The remote end has closed its direction.
    remote_ended: bool,
}

impl Stack {
    pub fn new(handle: &FlowHandle) -> Stack {
        let (device, interface) =
            GuestDevice::with_interface(handle.flows().datapath(), &handle.flow);
        let [from_guest, to_guest] = [(); 2].map(|()| Buffer::new(&handle.allowance.account));
        #[expect(unsafe_code, reason = "the socket borrows from fields of the same struct")]
        // SAFETY: the socket never leaves `sockets`, which is dropped before the buffers.
        let mut socket = unsafe { Socket::new(from_guest.storage(), to_guest.storage()) };
        socket.set_nagle_enabled(false);
        socket.set_congestion_control(CongestionControl::None);
        // Disable delayed ACKs: the timer for the ACK of the guest's FIN would never fire, because
        // the stack's clock stops in TIME-WAIT.
        socket.set_ack_delay(None);
        socket.set_timeout(Some(GUEST_TIMEOUT.into()));
        socket.set_keep_alive(Some((KEEP_ALIVE * CLOCK_SPEED).into()));
        let mut sockets = SocketSet::new(Vec::with_capacity(1));
        let socket = sockets.add(socket);
        Stack {
            interface,
            sockets,
            socket,
            device,
            from_guest,
            to_guest,
            read_position: TcpSeqNumber(0),
            unread: 0,
            clock: (Duration::ZERO, Instant::now()),
            retransmitted_at: None,
            guest_ended: false,
            remote_ended: false,
        }
    }

    /// If this fails, the socket stays closed and the connection counts as reset.
    pub fn listen(&mut self, flow: &Flow) {
        let _closed = self.socket().listen(flow.remote);
    }

    pub fn connect(&mut self, flow: &Flow) {
        let socket = self.sockets.get_mut::<Socket>(self.socket);
        let _closed = socket.connect(self.interface.context(), flow.guest, flow.remote);
    }

    /// Sends a reset to the guest.
    pub fn abort(&mut self) {
        self.socket().abort();
        self.poll();
    }

    pub fn is_connected(&mut self) -> bool {
        self.socket().may_send()
    }

    /// Processes a packet from the guest, without sending data.
    pub fn receive(&mut self, packet: Vec<u8>) {
        let Some(segment) = packets::segment(&packet) else { return };
        let (start, length) = (segment.seq_number(), segment.payload().len());
        if segment.syn() && matches!(self.socket().state(), State::Listen | State::SynSent) {
            self.read_position = start + 1_usize;
        }
        let offset = i64::from(start.0.wrapping_sub(self.read_position.0));
        let end = usize::try_from(offset + length as i64).unwrap_or(0);
        let mut kept = length;
        if length > 0 && end > buffer::EXHAUSTED_SIZE && self.from_guest.is_exhausted() {
            kept = length.saturating_sub(end - buffer::EXHAUSTED_SIZE);
            self.device.datapath().count_drop(DropReason::BufferLimit);
        }
        if kept > 0 && end > 0 && !segment.syn() {
            self.unread = self.unread.max(buffer::SIZE.min(end - (length - kept)));
            self.from_guest.record_written(kept);
        }
        if kept < length {
            self.ingest(packets::cut(&packet, 0..kept, false));
        } else if segment.fin() && length > 0 {
            // smoltcp accepts a FIN even if the data before it exceeds the window, and loses that data.
            self.ingest(packets::cut(&packet, 0..length, false));
            self.ingest(packets::cut(&packet, length..length, true));
        } else {
            self.ingest(Some(packet));
        }
    }

    /// Sends pending packets, and frees unused memory. Returns the maximum delay until the next call.
    pub fn poll(&mut self) -> Duration {
        let now = self.now();
        for _ in 0..PACKETS_PER_POLL_MAX {
            self.control_congestion();
            let Stack { interface, sockets, device, .. } = self;
            if interface.poll_egress(now, device, sockets) == PollResult::None {
                break;
            }
        }
        let (timer, speed) = (self.interface.poll_delay(now, &self.sockets), self.clock_speed());
        let socket = self.sockets.get::<Socket>(self.socket);
        let delays = [
            timer.and_then(|delay| Duration::from(delay).checked_div(speed)),
            (self.unread + socket.recv_queue() == 0).then(|| self.from_guest.shrink()).flatten(),
            (socket.send_queue() == 0).then(|| self.to_guest.shrink()).flatten(),
        ];
        delays.into_iter().flatten().fold(KEEP_ALIVE, Duration::min).max(Duration::from_millis(1))
    }

    pub fn outcome(&mut self) -> Option<Result<(), Reset>> {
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
    pub fn poll_copy<F: AsyncRead + AsyncWrite + Unpin>(
        &mut self,
        context: &mut Context<'_>,
        remote: &mut F,
    ) -> Poll<io::Result<()>> {
        let mut remote = Pin::new(remote);
        let mut progress =
            self.read(|bytes| remote.as_mut().poll_write(context, bytes))?.is_ready();
        if self.has_new_end() && remote.as_mut().poll_shutdown(context)?.is_ready() {
            (self.guest_ended, progress) = (true, true);
        }
        let read = self.write(|buffer| {
            let mut buffer = ReadBuf::new(buffer);
            remote.poll_read(context, &mut buffer).map_ok(|()| buffer.filled().len())
        })?;
        if read == Poll::Ready(0) {
            self.close();
        }
        if progress || read.is_ready() { Poll::Ready(Ok(())) } else { Poll::Pending }
    }

    /// Moves the guest's data to `other`, and then the end of the stream.
    pub fn pass_to(&mut self, other: &mut Stack) {
        let mut copy = |bytes: &[u8]| {
            other.write(|buffer| {
                let length = bytes.len().min(buffer.len());
                buffer[..length].copy_from_slice(&bytes[..length]);
                Poll::Ready(Ok(length))
            })
        };
        while self.read(&mut copy).is_ready() {}
        if self.has_new_end() && other.is_connected() {
            self.guest_ended = true;
            other.close();
        }
    }

    /// Passes the guest's next data to `take`, which returns the length that it has taken.
    fn read(
        &mut self,
        take: impl FnOnce(&[u8]) -> Poll<io::Result<usize>>,
    ) -> Poll<io::Result<usize>> {
        if !self.socket().can_recv() {
            return Poll::Pending;
        }
        let taken = self.socket().recv(|bytes| with_length(take(bytes))).unwrap_or(Poll::Pending);
        if let Poll::Ready(Ok(length)) = taken {
            self.read_position += length;
            self.unread = self.unread.saturating_sub(length);
        }
        taken
    }

    /// Passes free space to `fill`, which returns the length of its data for the guest.
    fn write(
        &mut self,
        fill: impl FnOnce(&mut [u8]) -> Poll<io::Result<usize>>,
    ) -> Poll<io::Result<usize>> {
        let size = if self.to_guest.is_exhausted() { buffer::EXHAUSTED_SIZE } else { buffer::SIZE };
        let room = size.saturating_sub(self.socket().send_queue());
        if room == 0 {
            return Poll::Pending;
        }
        let filled = self.socket().send(|buffer| {
            let room = room.min(buffer.len());
            with_length(fill(&mut buffer[..room]))
        });
        if let Ok(Poll::Ready(Ok(length))) = filled {
            self.to_guest.record_written(length);
        }
        filled.unwrap_or(Poll::Pending)
    }

    /// Whether the guest's data has been read to its end, and the remote end does not know yet.
    fn has_new_end(&mut self) -> bool {
        !self.guest_ended && self.socket().recv(|_| (0, ())) == Err(RecvError::Finished)
    }

    fn close(&mut self) {
        self.remote_ended = true;
        self.socket().close();
    }

    fn ingest(&mut self, packet: Option<Vec<u8>>) {
        let now = self.now();
        self.device.received = packet;
        self.interface.poll_ingress_single(now, &mut self.device, &mut self.sockets);
        if self.is_connected() {
            // Remove the handshake timeout: the guest may now be unresponsive indefinitely, for
            // example while paused.
            self.socket().set_timeout(None);
        }
    }

    fn control_congestion(&mut self) {
        if std::mem::take(&mut self.device.has_retransmitted) {
            if self.retransmitted_at.replace(self.clock.1).is_none() {
                self.socket().set_congestion_control(CongestionControl::Reno);
            }
        } else if self.retransmitted_at.is_some_and(|at| self.clock.1 - at > CONGESTION_PERIOD)
            && self.socket().send_queue() == 0
        {
            self.retransmitted_at = None;
            self.socket().set_congestion_control(CongestionControl::None);
        }
    }

    /// Advances the stack's clock, and returns its time.
    fn now(&mut self) -> Moment {
        let ((time, advanced_at), now) = (self.clock, Instant::now());
        self.clock = (time + (now - advanced_at) * self.clock_speed(), now);
        Moment::ZERO + self.clock.0.into()
    }

    fn clock_speed(&mut self) -> u32 {
        let state = self.socket().state();
        if state == State::TimeWait {
            // Leaving this state would discard data that the remote end has not read yet.
            0
        } else if matches!(state, State::Listen | State::SynSent | State::SynReceived) {
            1
        } else {
            CLOCK_SPEED
        }
    }

    fn socket(&mut self) -> &mut Socket<'static> {
        self.sockets.get_mut(self.socket)
    }
}

fn with_length(moved: Poll<io::Result<usize>>) -> (usize, Poll<io::Result<usize>>) {
    (if let Poll::Ready(Ok(length)) = moved { length } else { 0 }, moved)
}
