//! The tunnel's UDP socket, which moves many datagrams per system call with GSO and GRO.
//!
//! The datagrams on the wire are the same as without batching, so peers need no support for it.
//! A datagram waits only until the task that sent it yields. If the socket is full, it is lost.

use bytes::Bytes;
use nix::errno::Errno;
use nix::sys::socket::sockopt::UdpGroSegment;
use nix::sys::socket::{
    ControlMessage, ControlMessageOwned, MsgFlags, SockaddrStorage, recvmsg, sendmsg, setsockopt,
};
use rustix::net::sockopt;
use std::io::{self, IoSlice, IoSliceMut};
use std::net::SocketAddr;
use std::os::fd::AsRawFd as _;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::io::Interest;
use tokio::net::UdpSocket;

/// The kernel's limits on the datagram count and total size of one GSO send.
const SEGMENTS_MAX: usize = 64;
const BATCH_MAX: usize = 65_507;
/// Socket buffer size, enough for bursts from many hosts. Without privileges, `net.core.rmem_max`
/// and `wmem_max` cap it.
const SOCKET_BUFFER: usize = 4 << 20;

pub struct BatchSocket {
    socket: UdpSocket,
    outgoing: Mutex<Option<Batch<Vec<u8>>>>,
    incoming: Mutex<Option<Batch<Bytes>>>,
    buffer: Mutex<Vec<u8>>,
}

/// Datagrams to or from one peer, stored back to back. All have the same size, except that the last
/// may be shorter.
struct Batch<B> {
    peer: SocketAddr,
    size: usize,
    bytes: B,
}

impl BatchSocket {
    pub async fn bind(address: SocketAddr) -> io::Result<Arc<BatchSocket>> {
        let socket = UdpSocket::bind(address).await?;
        sockopt::set_socket_recv_buffer_size_force(&socket, SOCKET_BUFFER)
            .or_else(|_| sockopt::set_socket_recv_buffer_size(&socket, SOCKET_BUFFER))?;
        sockopt::set_socket_send_buffer_size_force(&socket, SOCKET_BUFFER)
            .or_else(|_| sockopt::set_socket_send_buffer_size(&socket, SOCKET_BUFFER))?;
        if let Err(error) = setsockopt(&socket, UdpGroSegment, &true) {
            tracing::info!(%error, "the tunnel receives without UDP GRO");
        }
        let (outgoing, incoming) = Default::default();
        Ok(Arc::new(BatchSocket { socket, outgoing, incoming, buffer: vec![0; 1 << 16].into() }))
    }

    pub fn address(&self) -> io::Result<SocketAddr> {
        self.socket.local_addr()
    }

    /// Queues a datagram without blocking. `datagram` must not be empty.
    pub fn send(self: &Arc<Self>, datagram: &[u8], peer: SocketAddr) {
        if let Some(batch) = &mut *lock(&self.outgoing)
            && batch.peer == peer
            && datagram.len() <= batch.size
            && batch.bytes.len().is_multiple_of(batch.size)
            && batch.bytes.len() + datagram.len() <= BATCH_MAX.min(batch.size * SEGMENTS_MAX)
        {
            batch.bytes.reserve_exact(BATCH_MAX - batch.bytes.len());
            return batch.bytes.extend_from_slice(datagram);
        }
        self.flush();
        *lock(&self.outgoing) = Some(Batch { peer, size: datagram.len(), bytes: datagram.into() });
        let socket = Arc::downgrade(self);
        actix_rt::spawn(async move { socket.upgrade().iter().for_each(|socket| socket.flush()) });
    }

    /// The next datagram and its sender. Cancellation-safe.
    pub async fn receive(&self) -> io::Result<(Bytes, SocketAddr)> {
        loop {
            if let Some(batch) = lock(&self.incoming).as_mut().filter(|it| !it.bytes.is_empty()) {
                return Ok((batch.bytes.split_to(batch.size.min(batch.bytes.len())), batch.peer));
            }
            let batch = self.socket.async_io(Interest::READABLE, || self.read()).await?;
            let is_burst = batch.bytes.len() > 4 * batch.size;
            *lock(&self.incoming) = Some(batch);
            if is_burst {
                // Yield before returning a new burst of datagrams, so that the tasks that deliver
                // the previous burst can drain their queues.
                tokio::task::yield_now().await;
            }
        }
    }

    fn read(&self) -> io::Result<Batch<Bytes>> {
        let (mut buffer, mut control) = (lock(&self.buffer), nix::cmsg_space!(libc::c_int));
        let (socket, mut parts) = (self.socket.as_raw_fd(), [IoSliceMut::new(&mut buffer)]);
        let message =
            recvmsg::<SockaddrStorage>(socket, &mut parts, Some(&mut control), MsgFlags::empty())?;
        let peer = message.address.and_then(|address| {
            let ipv4 = address.as_sockaddr_in().copied().map(SocketAddr::from);
            ipv4.or_else(|| address.as_sockaddr_in6().copied().map(SocketAddr::from))
        });
        let (length, mut size) = (message.bytes, message.bytes);
        if let Some(ControlMessageOwned::UdpGroSegments(each @ 1..)) = message.cmsgs()?.next() {
            size = each.unsigned_abs() as usize;
        }
        let peer = peer.ok_or(io::ErrorKind::InvalidData)?;
        Ok(Batch { peer, size, bytes: Bytes::copy_from_slice(&buffer[..length]) })
    }

    fn flush(&self) {
        // The lock keeps the batches of several threads in order.
        let mut outgoing = lock(&self.outgoing);
        let Some(Batch { peer, size, bytes }) = outgoing.take() else { return };
        let (socket, peer) = (self.socket.as_raw_fd(), SockaddrStorage::from(peer));
        let send = |bytes: &[u8], control: &[ControlMessage<'_>]| {
            sendmsg(socket, &[IoSlice::new(bytes)], control, MsgFlags::empty(), Some(&peer))
        };
        if bytes.len() > size
            && let Ok(size) = u16::try_from(size)
            && let Ok(_) | Err(Errno::EAGAIN) =
                send(&bytes, &[ControlMessage::UdpGsoSegments(&size)])
        {
            return;
        }
        // Send the datagrams one by one if GSO was not used or failed. It fails if they must be
        // fragmented, or if the interface cannot compute checksums.
        for datagram in bytes.chunks(size) {
            let _lost = send(datagram, &[]);
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[actix_rt::test]
    async fn datagrams_keep_boundaries_and_order_with_and_without_gro() {
        let any = SocketAddr::from(([127, 0, 0, 1], 0));
        let lengths = [vec![1400; 50], vec![90, 1400, 1401, 1], vec![32; 70]].concat();
        let datagrams: Vec<_> =
            (0..).zip(lengths).map(|(mark, length)| vec![mark; length]).collect();
        for gro in [true, false] {
            let (from, to) =
                (BatchSocket::bind(any).await.unwrap(), BatchSocket::bind(any).await.unwrap());
            setsockopt(&to.socket, UdpGroSegment, &gro).unwrap();
            datagrams.iter().for_each(|datagram| from.send(datagram, to.address().unwrap()));
            for (at, datagram) in datagrams.iter().enumerate() {
                let received = tokio::time::timeout(Duration::from_secs(20), to.receive()).await;
                let expected = (datagram.clone().into(), from.address().unwrap());
                assert_eq!(received.unwrap().unwrap(), expected);
                if at == 0 {
                    assert_eq!(lock(&to.incoming).as_ref().unwrap().bytes.is_empty(), !gro);
                }
            }
        }
    }
}
