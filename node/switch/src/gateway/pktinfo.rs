//! Non-blocking UDP on a wildcard address. Records the local address that a client sent to and
//! replies from it, because clients ignore replies from any other address.

use std::io;
use std::mem::{MaybeUninit, zeroed};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV4, SocketAddrV6};
use std::os::fd::{AsFd, AsRawFd as _};

/// The address of the client that sent a datagram, and the local address that received it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct DatagramAddresses {
    pub client: SocketAddr,
    pub address: IpAddr,
}

/// An aligned buffer for one control message with addresses.
#[repr(C, align(8))]
struct ControlBuffer([u8; 64]);

/// Makes a wildcard socket report the destination address of each datagram.
#[expect(unsafe_code, reason = "rustix does not know this option")]
pub fn enable_pktinfo(socket: impl AsFd, address: IpAddr) -> io::Result<()> {
    let (level, option) = match address {
        IpAddr::V4(_) => (libc::IPPROTO_IP, libc::IP_PKTINFO),
        IpAddr::V6(_) => (libc::IPPROTO_IPV6, libc::IPV6_RECVPKTINFO),
    };
    let (socket, enabled): (_, libc::c_int) = (socket.as_fd().as_raw_fd(), 1);
    let length = size_of::<libc::c_int>() as libc::socklen_t;
    // SAFETY: the kernel reads one integer, which outlives the call.
    let set =
        unsafe { libc::setsockopt(socket, level, option, (&raw const enabled).cast(), length) };
    if set == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Receives a datagram. Returns its length, its sender and the local address that it was sent to.
#[expect(unsafe_code, reason = "rustix does not read this control message")]
pub fn receive(socket: impl AsFd, buffer: &mut [u8]) -> io::Result<(usize, DatagramAddresses)> {
    let mut name = MaybeUninit::<libc::sockaddr_storage>::zeroed();
    let mut control = ControlBuffer([0; 64]);
    let mut iovec = libc::iovec { iov_base: buffer.as_mut_ptr().cast(), iov_len: buffer.len() };
    // SAFETY: `msghdr` holds only integers and pointers, so all zeros is a valid value.
    let mut message: libc::msghdr = unsafe { zeroed() };
    message.msg_name = name.as_mut_ptr().cast();
    message.msg_namelen = size_of::<libc::sockaddr_storage>() as libc::socklen_t;
    (message.msg_iov, message.msg_iovlen) = (&raw mut iovec, 1);
    message.msg_control = control.0.as_mut_ptr().cast();
    message.msg_controllen = size_of::<ControlBuffer>() as _;
    // SAFETY: every buffer that `message` points to outlives the call and has the stated length.
    let length = unsafe { libc::recvmsg(socket.as_fd().as_raw_fd(), &raw mut message, 0) };
    let length = usize::try_from(length).map_err(|_| io::Error::last_os_error())?;
    // SAFETY: `sockaddr_storage` is valid when zeroed, and the kernel wrote an address into it.
    let name = unsafe { name.assume_init() };
    let found = client(&name).zip(address(&message));
    let (client, address) = found.ok_or(io::ErrorKind::InvalidData)?;
    Ok((length, DatagramAddresses { client, address }))
}

/// Sends a reply to a client from the local address that the client sent to.
#[expect(unsafe_code, reason = "rustix does not write this control message")]
pub fn send_reply(socket: impl AsFd, content: &[u8], to: DatagramAddresses) -> io::Result<()> {
    let mut name = MaybeUninit::<libc::sockaddr_storage>::zeroed();
    // SAFETY: `sockaddr_storage` has the size and alignment for any socket address.
    let name_length = unsafe { write_client(to.client, name.as_mut_ptr()) };
    let mut control = ControlBuffer([0; 64]);
    let mut iovec =
        libc::iovec { iov_base: content.as_ptr().cast_mut().cast(), iov_len: content.len() };
    // SAFETY: `msghdr` holds only integers and pointers, so all zeros is a valid value.
    let mut message: libc::msghdr = unsafe { zeroed() };
    (message.msg_name, message.msg_namelen) = (name.as_mut_ptr().cast(), name_length);
    (message.msg_iov, message.msg_iovlen) = (&raw mut iovec, 1);
    message.msg_control = control.0.as_mut_ptr().cast();
    // Interface index 0 lets the kernel choose the interface.
    let (level, kind, info) = match to.address {
        IpAddr::V4(address) => {
            let info = [[0; 4], address.octets(), [0; 4]].concat();
            (libc::IPPROTO_IP, libc::IP_PKTINFO, info)
        }
        IpAddr::V6(address) => {
            let info = [&address.octets()[..], &[0; 4]].concat();
            (libc::IPPROTO_IPV6, libc::IPV6_PKTINFO, info)
        }
    };
    let info_length = info.len() as libc::c_uint;
    // SAFETY: one control message with at most 20 bytes of data fits in the 64-byte buffer, and its
    // header is at the buffer's start. Every buffer that `message` points to outlives the call.
    let sent = unsafe {
        message.msg_controllen = libc::CMSG_SPACE(info_length) as _;
        let header = libc::CMSG_FIRSTHDR(&raw const message);
        (*header).cmsg_level = level;
        (*header).cmsg_type = kind;
        (*header).cmsg_len = libc::CMSG_LEN(info_length) as _;
        libc::CMSG_DATA(header).copy_from_nonoverlapping(info.as_ptr(), info.len());
        libc::sendmsg(socket.as_fd().as_raw_fd(), &raw const message, libc::MSG_NOSIGNAL)
    };
    if sent < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

#[expect(unsafe_code, reason = "socket addresses are cast according to their family")]
fn client(name: &libc::sockaddr_storage) -> Option<SocketAddr> {
    let name_at = &raw const *name;
    match libc::c_int::from(name.ss_family) {
        libc::AF_INET => {
            // SAFETY: the family identifies the address type, and `sockaddr_storage` fits any type.
            let name = unsafe { &*name_at.cast::<libc::sockaddr_in>() };
            let address = Ipv4Addr::from(name.sin_addr.s_addr.to_ne_bytes());
            Some(SocketAddrV4::new(address, u16::from_be(name.sin_port)).into())
        }
        libc::AF_INET6 => {
            // SAFETY: the family identifies the address type, and `sockaddr_storage` fits any type.
            let name = unsafe { &*name_at.cast::<libc::sockaddr_in6>() };
            let (address, port) = (name.sin6_addr.s6_addr, u16::from_be(name.sin6_port));
            Some(SocketAddrV6::new(address.into(), port, 0, name.sin6_scope_id).into())
        }
        _ => None,
    }
}

/// Writes `client` as a socket address and returns the address length.
///
/// # Safety
/// `storage` must be zeroed and valid for writes.
#[expect(unsafe_code, reason = "socket addresses are cast according to their family")]
unsafe fn write_client(
    client: SocketAddr,
    storage: *mut libc::sockaddr_storage,
) -> libc::socklen_t {
    match client {
        SocketAddr::V4(client) => {
            // SAFETY: `storage` fits any socket address, and all zeros is a valid `sockaddr_in`.
            let name = unsafe { &mut *storage.cast::<libc::sockaddr_in>() };
            name.sin_family = libc::AF_INET as libc::sa_family_t;
            name.sin_port = client.port().to_be();
            name.sin_addr.s_addr = u32::from_ne_bytes(client.ip().octets());
            size_of::<libc::sockaddr_in>() as libc::socklen_t
        }
        SocketAddr::V6(client) => {
            // SAFETY: `storage` fits any socket address, and all zeros is a valid `sockaddr_in6`.
            let name = unsafe { &mut *storage.cast::<libc::sockaddr_in6>() };
            name.sin6_family = libc::AF_INET6 as libc::sa_family_t;
            name.sin6_port = client.port().to_be();
            name.sin6_addr.s6_addr = client.ip().octets();
            name.sin6_scope_id = client.scope_id();
            size_of::<libc::sockaddr_in6>() as libc::socklen_t
        }
    }
}

/// Returns the datagram's local address from its pktinfo control message.
#[expect(unsafe_code, reason = "control messages are read in place")]
fn address(message: &libc::msghdr) -> Option<IpAddr> {
    let mut octets = [0; 16];
    // SAFETY: the kernel wrote complete control messages and their total length. Both `in_pktinfo`
    // and `in6_pktinfo` contain the bytes that are read.
    unsafe {
        let header = libc::CMSG_FIRSTHDR(message);
        let kind = header.as_ref().map(|header| (header.cmsg_level, header.cmsg_type));
        if kind == Some((libc::IPPROTO_IP, libc::IP_PKTINFO)) {
            // `ipi_spec_dst`, the source address for replies, follows the interface index.
            octets.as_mut_ptr().copy_from_nonoverlapping(libc::CMSG_DATA(header).add(4), 4);
            let [a, b, c, d, ..] = octets;
            Some(Ipv4Addr::new(a, b, c, d).into())
        } else if kind == Some((libc::IPPROTO_IPV6, libc::IPV6_PKTINFO)) {
            octets.as_mut_ptr().copy_from_nonoverlapping(libc::CMSG_DATA(header), 16);
            Some(Ipv6Addr::from(octets).into())
        } else {
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::UdpSocket;

    #[test]
    fn reply_comes_from_address_that_client_used() {
        for (any, destination) in [("0.0.0.0", ["127.0.0.1", "127.0.0.2"]), ("::", ["::1", "::1"])]
        {
            let any: IpAddr = any.parse().unwrap();
            let server = UdpSocket::bind((any, 0)).unwrap();
            enable_pktinfo(&server, any).unwrap();
            let port = server.local_addr().unwrap().port();
            for destination in destination {
                let address: IpAddr = destination.parse().unwrap();
                let client = UdpSocket::bind((any, 0)).unwrap();
                client.connect((address, port)).unwrap();
                client.send(b"question").unwrap();
                let mut buffer = [0; 16];
                let (length, destination) = receive(&server, &mut buffer).unwrap();
                assert_eq!(
                    (&buffer[..length], destination.address),
                    (b"question".as_slice(), address)
                );
                assert_eq!(destination.client, client.local_addr().unwrap());
                send_reply(&server, b"answer", destination).unwrap();
                // The connected client socket receives only from the address that it sent to, so
                // this also checks the reply's source address.
                let length = client.recv(&mut buffer).unwrap();
                assert_eq!(&buffer[..length], b"answer");
            }
        }
    }
}
