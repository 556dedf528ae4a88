//! Sends frames directly to one interface, bypassing its bridge. It is used for tagged frames,
//! which no bridge may forward, and for broadcasts. Also opens the sockets that capture frames.

use rustix::net::{AddressFamily, SocketFlags, SocketType, netdevice, socket_with, sockopt};
use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd};

/// Receive buffer size of a capturing socket.
const CAPTURE_BUFFER: usize = 4 << 20;

/// A send-only `AF_PACKET` socket.
pub struct PacketSocket(OwnedFd);

impl PacketSocket {
    /// Opens the socket. Requires CAP_NET_RAW.
    pub fn open() -> io::Result<PacketSocket> {
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let socket = socket_with(AddressFamily::PACKET, SocketType::RAW, flags, None)?;
        set_option::<libc::c_int>(&socket, libc::SOL_PACKET, libc::PACKET_VNET_HDR, &1)?;
        Ok(PacketSocket(socket))
    }

    /// Opens a socket that receives a copy of each frame that the host sends on an interface, with
    /// a `virtio_net_hdr`.
    pub fn capture(index: u32) -> io::Result<OwnedFd> {
        let PacketSocket(socket) = PacketSocket::open()?;
        sockopt::set_socket_recv_buffer_size_force(&socket, CAPTURE_BUFFER)
            .or_else(|_| sockopt::set_socket_recv_buffer_size(&socket, CAPTURE_BUFFER))?;
        let instruction = |code: u32, jf, k| libc::sock_filter { code: code as u16, jt: 0, jf, k };
        let packet_type = (libc::SKF_AD_OFF + libc::SKF_AD_PKTTYPE).cast_unsigned();
        let mut outgoing_only = [
            instruction(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, packet_type),
            instruction(libc::BPF_JMP | libc::BPF_JEQ, 1, libc::PACKET_OUTGOING.into()),
            instruction(libc::BPF_RET, 0, u32::MAX),
            instruction(libc::BPF_RET, 0, 0),
        ];
        let program = libc::sock_fprog {
            len: outgoing_only.len() as u16,
            filter: outgoing_only.as_mut_ptr(),
        };
        set_option(&socket, libc::SOL_SOCKET, libc::SO_ATTACH_FILTER, &program)?;
        let at = link_address(index, libc::ETH_P_ALL as u16)?;
        let length = libc::socklen_t::try_from(size_of_val(&at)).map_err(io::Error::other)?;
        // SAFETY: the address outlives the call, and the length passed matches it.
        #[expect(unsafe_code, reason = "there is no safe bind for a link-layer address")]
        let bound = unsafe { libc::bind(socket.as_raw_fd(), (&raw const at).cast(), length) };
        if bound == 0 { Ok(socket) } else { Err(io::Error::last_os_error()) }
    }

    /// Returns the index of the interface `name`, if it exists.
    pub fn index(&self, name: &str) -> Option<u32> {
        netdevice::name_to_index(&self.0, name).ok()
    }

    /// Sends a frame that starts with a `virtio_net_hdr`. Never waits.
    pub fn send(&self, index: u32, frame: &[u8]) -> io::Result<()> {
        // With protocol 0, the kernel takes the EtherType from the frame's Ethernet header.
        let to = link_address(index, 0)?;
        let length = libc::socklen_t::try_from(size_of_val(&to)).map_err(io::Error::other)?;
        let (socket, to) = (self.0.as_raw_fd(), (&raw const to).cast());
        // SAFETY: the frame and the address outlive the call, and the lengths passed match them.
        #[expect(unsafe_code, reason = "there is no safe sendto for a link-layer address")]
        let sent =
            unsafe { libc::sendto(socket, frame.as_ptr().cast(), frame.len(), 0, to, length) };
        if sent < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
    }
}

fn link_address(index: u32, protocol: u16) -> io::Result<libc::sockaddr_ll> {
    Ok(libc::sockaddr_ll {
        sll_family: u16::try_from(libc::AF_PACKET).map_err(io::Error::other)?,
        sll_protocol: protocol.to_be(),
        sll_ifindex: i32::try_from(index).map_err(io::Error::other)?,
        sll_hatype: 0,
        sll_pkttype: 0,
        sll_halen: 0,
        sll_addr: [0; 8],
    })
}

fn set_option<T>(socket: &OwnedFd, level: i32, name: i32, value: &T) -> io::Result<()> {
    let (value, length) = (std::ptr::from_ref(value).cast(), size_of::<T>() as libc::socklen_t);
    // SAFETY: the kernel only reads the value, which outlives the call and has this length.
    #[expect(unsafe_code, reason = "rustix does not know these options")]
    let set = unsafe { libc::setsockopt(socket.as_raw_fd(), level, name, value, length) };
    if set == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}
