//! Sends frames directly to one interface, bypassing its bridge. It is used for tagged frames,
//! which no bridge may forward, and for broadcasts.

use rustix::net::{AddressFamily, SocketFlags, SocketType, netdevice, socket_with};
use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd};

/// A send-only `AF_PACKET` socket.
pub struct PacketSocket(OwnedFd);

impl PacketSocket {
    /// Opens the socket. Requires CAP_NET_RAW.
    pub fn open() -> io::Result<PacketSocket> {
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let socket = socket_with(AddressFamily::PACKET, SocketType::RAW, flags, None)?;
        let (enabled, length): (libc::c_int, _) = (1, size_of::<libc::c_int>() as libc::socklen_t);
        let (fd, enabled) = (socket.as_raw_fd(), (&raw const enabled).cast());
        // SAFETY: the kernel reads one integer, which outlives the call.
        #[expect(unsafe_code, reason = "rustix does not know this option")]
        let set = unsafe {
            libc::setsockopt(fd, libc::SOL_PACKET, libc::PACKET_VNET_HDR, enabled, length)
        };
        if set == 0 { Ok(PacketSocket(socket)) } else { Err(io::Error::last_os_error()) }
    }

    /// Returns the index of the interface `name`, if it exists.
    pub fn index(&self, name: &str) -> Option<u32> {
        netdevice::name_to_index(&self.0, name).ok()
    }

    /// Sends a frame that starts with a `virtio_net_hdr`. Never waits.
    pub fn send(&self, index: u32, frame: &[u8]) -> io::Result<()> {
        let to = libc::sockaddr_ll {
            sll_family: u16::try_from(libc::AF_PACKET).map_err(io::Error::other)?,
            // With protocol 0, the kernel takes the EtherType from the frame's Ethernet header.
            sll_protocol: 0,
            sll_ifindex: i32::try_from(index).map_err(io::Error::other)?,
            sll_hatype: 0,
            sll_pkttype: 0,
            sll_halen: 0,
            sll_addr: [0; 8],
        };
        let length = libc::socklen_t::try_from(size_of_val(&to)).map_err(io::Error::other)?;
        let (socket, to) = (self.0.as_raw_fd(), (&raw const to).cast());
        // SAFETY: the frame and the address outlive the call, and the lengths passed match them.
        #[expect(unsafe_code, reason = "there is no safe sendto for a link-layer address")]
        let sent =
            unsafe { libc::sendto(socket, frame.as_ptr().cast(), frame.len(), 0, to, length) };
        if sent < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
    }
}
