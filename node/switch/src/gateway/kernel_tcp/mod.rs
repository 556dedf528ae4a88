//! Terminates a guest's TCP connection in the host's kernel, and relays it to a host socket.
//!
//! ```text
//! guest ── segments ─► translation ─► socket in a private namespace ── bytes ─► host socket
//! ```
//!
//! The guarantees are those of [`super::tcp`], which needs no privileges. The kernel adds
//! congestion control, selective acknowledgements and offloads.

mod stack;

pub use stack::KernelStack;

use super::flows::FlowHandle;
use super::packets;
use super::tcp::{GUEST_TIMEOUT, Initiator, KEEP_ALIVE};
use futures_util::future::try_join;
use rustix::buffer::spare_capacity;
use rustix::ioctl::{Getter, Opcode, ioctl};
use rustix::net::{RecvFlags, SendFlags, Shutdown, recv, send, shutdown, sockopt};
use stack::{GUEST, Translation};
use std::cell::Cell;
use std::io;
use std::pin::pin;
use std::time::Duration;
use tokio::io::Interest;
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::{Instant, Interval, interval_at, sleep, sleep_until, timeout_at};

/// Time allowed for a closing connection's last TCP segment to pass from the kernel socket through
/// the tap device to the guest.
const LINGER: Duration = Duration::from_secs(1);

/// The kernel socket that will terminate a guest's TCP connection, before the TCP handshake.
pub struct KernelSocket {
    socket: TcpSocket,
    translation: Translation,
}

/// Feeds the guest's packets of one TCP connection to the kernel socket that terminates it.
struct Input {
    flow: FlowHandle,
    translation: Translation,
    probes: Interval,
}

#[derive(PartialEq)]
enum Event {
    Packets,
    /// The guest sent packets, including a TCP reset.
    Reset,
    Tick,
}

/// The reason that a connection did not close cleanly.
enum Failure {
    Reset,
    /// The guest was removed, or another gateway took over the flow. No TCP reset may be sent to
    /// the guest.
    Removed,
}

impl From<io::Error> for Failure {
    fn from(_: io::Error) -> Failure {
        Failure::Reset
    }
}

impl KernelSocket {
    /// Creates the kernel socket for a flow. Returns `None` if the flow has to use the user-space
    /// TCP stack.
    pub fn open(flow: &mut FlowHandle) -> Option<KernelSocket> {
        let stack = flow.flows().kernel_stack(&flow.flow)?;
        flow.allowance.add_file()?;
        let (socket, translation) = stack.socket(flow.flow).ok()?;
        // The kernel doubles the requested buffer sizes, so 3/8 of the flow's memory allowance
        // becomes 3/4. The last quarter is for the buffer in `copy`.
        sockopt::set_socket_recv_buffer_size(&socket, flow.allowance.from_guest / 8 * 3).ok()?;
        sockopt::set_socket_send_buffer_size(&socket, flow.allowance.to_guest / 8 * 3).ok()?;
        sockopt::set_tcp_nodelay(&socket, true).ok()?;
        sockopt::set_socket_linger(&socket, Some(Duration::ZERO)).ok()?;
        Some(KernelSocket { socket, translation })
    }

    /// Relays data between the guest and `remote` until both directions are closed.
    pub async fn relay(self, flow: FlowHandle, initiator: Initiator, remote: TcpStream) {
        let KernelSocket { socket, translation } = self;
        let probes = interval_at(Instant::now() + KEEP_ALIVE, KEEP_ALIVE);
        let mut input = Input { flow, translation, probes };
        let result = match input.handshake(socket, initiator).await {
            Ok(guest) => input.relay(guest, &remote).await,
            Err(failure) => Err(failure),
        };
        if result.is_err() {
            let _gone = remote.set_zero_linger();
        }
        drop((remote, input.flow));
        if !matches!(result, Err(Failure::Removed)) {
            sleep(LINGER).await;
        }
    }
}

impl Input {
    async fn handshake(
        &mut self,
        socket: TcpSocket,
        initiator: Initiator,
    ) -> Result<TcpStream, Failure> {
        let mut connected = pin!(async {
            match initiator {
                Initiator::Guest => socket.listen(1)?.accept().await.map(|(stream, _)| stream),
                Initiator::Remote => socket.connect(GUEST).await,
            }
        });
        let mut deadline = Instant::now() + GUEST_TIMEOUT;
        loop {
            tokio::select! {
                // Poll `connected` first, so that the socket is listening before `next` passes it
                // the guest's SYN.
                biased;
                connected = &mut connected => return Ok(connected?),
                () = sleep_until(deadline) => return Err(Failure::Reset),
                // `accept` never returns if the guest resets the handshake, as a port scan does, so
                // shorten the deadline after a reset.
                event = self.next() => if event? == Event::Reset {
                    deadline = deadline.min(Instant::now() + LINGER);
                },
            }
        }
    }

    async fn relay(&mut self, guest: TcpStream, remote: &TcpStream) -> Result<(), Failure> {
        let (from_guest, to_guest) =
            (self.flow.allowance.from_guest / 4, self.flow.allowance.to_guest / 4);
        let guest_has_ended = Cell::new(false);
        let outward = async {
            copy(&guest, remote, from_guest).await.inspect(|()| guest_has_ended.set(true))
        };
        let mut copying = pin!(try_join(outward, copy(remote, &guest, to_guest)));
        let copied = loop {
            let event = tokio::select! {
                copied = &mut copying => break copied,
                event = self.next() => event?,
            };
            // A TCP reset from the guest normally fails a read, but `copy` may not be reading from
            // the guest. In those cases, check the socket's pending error directly.
            let is_unread =
                event == Event::Tick || (event == Event::Reset && guest_has_ended.get());
            if is_unread && guest.take_error()?.is_some() {
                return Err(Failure::Reset);
            }
        };
        if copied.is_err() {
            // A server may send an error response and then reset the connection, so wait briefly
            // for the guest to acknowledge that response before passing on the reset.
            let deadline = Instant::now() + LINGER;
            while has_unacknowledged_data(&guest)
                && let Ok(event) = timeout_at(deadline, self.next()).await
            {
                event?;
            }
            return Err(Failure::Reset);
        }
        // `peer_addr` succeeds until the guest has acknowledged everything that the socket sent.
        while guest.peer_addr().is_ok() {
            self.next().await?;
        }
        Ok(())
    }

    /// Passes the guest's next packets to the socket, or sends a keepalive probe when one is due.
    /// Cancellation-safe.
    async fn next(&mut self) -> Result<Event, Failure> {
        tokio::select! {
            packet = self.flow.receive() => {
                let first = packet.ok_or(Failure::Removed)?;
                let packets = [first].into_iter().chain(std::iter::from_fn(|| self.flow.try_receive()));
                let mut has_reset = false;
                self.translation.input(packets.inspect(|it| has_reset |= packets::is_reset(it)));
                Ok(if has_reset { Event::Reset } else { Event::Packets })
            }
            _ = self.probes.tick() => {
                self.translation.probe();
                Ok(Event::Tick)
            }
        }
    }
}

fn has_unacknowledged_data(socket: &TcpStream) -> bool {
    const SIOCOUTQ: Opcode = libc::TIOCOUTQ as Opcode;
    // SAFETY: the kernel writes one integer.
    #[expect(unsafe_code, reason = "only an ioctl returns the length of the send queue")]
    let length = unsafe { ioctl(socket, Getter::<SIOCOUTQ, i32>::new()) };
    socket.peer_addr().is_ok() && length.is_ok_and(|length| length > 0)
}

/// Copies data from `from` to `to`, at most `size` bytes at a time. At end of stream, shuts down
/// the write half of `to`.
async fn copy(from: &TcpStream, to: &TcpStream, size: usize) -> io::Result<()> {
    let mut buffer = Vec::with_capacity(size);
    loop {
        buffer.clear();
        let receive = || Ok(recv(from, spare_capacity(&mut buffer), RecvFlags::empty())?);
        from.async_io(Interest::READABLE, receive).await?;
        if buffer.is_empty() {
            return Ok(shutdown(to, Shutdown::Write)?);
        }
        let mut rest = buffer.as_slice();
        while !rest.is_empty() {
            let send = || Ok(send(to, rest, SendFlags::NOSIGNAL)?);
            rest = &rest[to.async_io(Interest::WRITABLE, send).await?..];
        }
    }
}
