//! System calls for network interfaces, addresses and routes.

use super::check;
use rustix::fd::{AsFd, AsRawFd as _, OwnedFd};
use rustix::net::{AddressFamily, SocketFlags, SocketType, socket_with};
use std::ffi::{c_int, c_ulong};
use std::io::{Error, Result};
use std::net::{Ipv4Addr, Ipv6Addr};

const SIOCDELRT: c_ulong = 0x890c;
/// Route flags: `RTF_UP` and `RTF_GATEWAY`.
const UP: u16 = 1;
const GATEWAY: u16 = 2;

/// The kernel's `struct ifreq`, the argument of the network interface ioctls.
#[repr(C)]
pub struct InterfaceRequest {
    name: [u8; 16],
    value: [u8; 24],
}

impl InterfaceRequest {
    /// Creates a `struct ifreq` for `interface`, with all other fields zeroed. Returns `None` if
    /// the name is too long.
    pub fn new(interface: &str) -> Option<InterfaceRequest> {
        let mut request = InterfaceRequest { name: [0; 16], value: [0; 24] };
        let name = interface.as_bytes();
        if name.len() > 15 {
            return None;
        }
        request.name[..name.len()].copy_from_slice(name);
        Some(request)
    }

    /// Stores an IPv4 socket address in the union of this `struct ifreq`.
    pub fn address(mut self, address: Ipv4Addr) -> InterfaceRequest {
        self.value[..16].copy_from_slice(&socket_address(address));
        self
    }

    /// Stores an Ethernet address in the union of this `struct ifreq`.
    pub fn hardware_address(mut self, address: [u8; 6]) -> InterfaceRequest {
        self.value[..2].copy_from_slice(&libc::ARPHRD_ETHER.to_ne_bytes());
        self.value[2..8].copy_from_slice(&address);
        self
    }

    /// Stores a new interface name, truncated to 15 bytes, in the union of this `struct ifreq`.
    pub fn name(mut self, name: &str) -> InterfaceRequest {
        let length = name.len().min(15);
        self.value[..length].copy_from_slice(&name.as_bytes()[..length]);
        self
    }

    /// Stores the interface's flags or its MTU in the union of this `struct ifreq`.
    pub fn number(mut self, number: u32) -> InterfaceRequest {
        self.value[..4].copy_from_slice(&number.to_ne_bytes());
        self
    }
}

/// Issues one of the `SIOCSIF*` ioctls.
pub fn set_interface(socket: &impl AsFd, call: c_ulong, request: &InterfaceRequest) -> Result<()> {
    // SAFETY: these ioctls read a whole `struct ifreq`, which is 40 bytes on 64-bit Linux.
    check(unsafe { libc::ioctl(socket.as_fd().as_raw_fd(), call, request) }).map(drop)
}

/// Creates the VLAN interface `vlan<tag>` on `device`.
pub fn add_vlan(socket: &impl AsFd, device: &str, tag: u8) -> Result<()> {
    const ADD: c_int = 0;
    const SET_NAME_TYPE: c_int = 6;
    /// The kernel's VLAN naming scheme that names an interface after its tag only, such as `vlan5`,
    /// and not after the parent device.
    const BY_TAG: c_int = 2;
    // Set the kernel's VLAN naming scheme before adding each VLAN, because a container with
    // `CAP_NET_ADMIN` may have changed the scheme.
    change_vlan(socket, SET_NAME_TYPE, device, BY_TAG)?;
    change_vlan(socket, ADD, device, tag.into())
}

pub fn remove_vlan(socket: &impl AsFd, interface: &str) -> Result<()> {
    const REMOVE: c_int = 1;
    change_vlan(socket, REMOVE, interface, 0)
}

fn change_vlan(socket: &impl AsFd, command: c_int, interface: &str, value: c_int) -> Result<()> {
    const SIOCSIFVLAN: c_ulong = 0x8983;
    /// `struct vlan_ioctl_args`.
    #[repr(C)]
    struct VlanIoctlArgs {
        command: c_int,
        interface: [u8; 24],
        value: c_int,
        rest: [u8; 20],
        priority: i16,
    }
    const {
        assert!(
            size_of::<VlanIoctlArgs>() == 56 && std::mem::offset_of!(VlanIoctlArgs, value) == 28
        )
    };
    let mut change =
        VlanIoctlArgs { command, interface: [0; 24], value, rest: [0; 20], priority: 0 };
    let length = interface.len().min(15);
    change.interface[..length].copy_from_slice(&interface.as_bytes()[..length]);
    // SAFETY: the kernel reads a whole `struct vlan_ioctl_args`, and writes back no more than that.
    check(unsafe { libc::ioctl(socket.as_fd().as_raw_fd(), SIOCSIFVLAN, &mut change) }).map(drop)
}

pub fn unshare_network() -> Result<()> {
    // SAFETY: touches neither memory nor descriptors of this process.
    check(unsafe { libc::unshare(libc::CLONE_NEWNET) }).map(drop)
}

/// A routing socket for the current network namespace.
pub fn netlink() -> Result<OwnedFd> {
    Ok(socket_with(AddressFamily::NETLINK, SocketType::RAW, SocketFlags::CLOEXEC, None)?)
}

/// Moves an interface from the namespace of `netlink` to `namespace`.
pub fn move_interface(netlink: &OwnedFd, interface: &str, namespace: &impl AsFd) -> Result<()> {
    let name = InterfaceRequest::new(interface).ok_or(std::io::ErrorKind::InvalidInput)?.name;
    // The `RTM_SETLINK` message body is a zeroed `struct ifinfomsg`, followed by the attributes.
    let body = [
        vec![0; 16],
        attribute(libc::IFLA_IFNAME, &name),
        attribute(libc::IFLA_NET_NS_FD, &namespace.as_fd().as_raw_fd().to_ne_bytes()),
    ];
    request(netlink, libc::RTM_SETLINK, 0, &body.concat())
}

/// Encodes a netlink attribute.
pub fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    let mut bytes = [&(4 + value.len() as u16).to_ne_bytes(), &kind.to_ne_bytes(), value].concat();
    bytes.resize(bytes.len().next_multiple_of(4), 0);
    bytes
}

/// Sends a netlink request and waits for its acknowledgement.
pub fn request(netlink: &OwnedFd, kind: u16, flags: c_int, body: &[u8]) -> Result<()> {
    let flags = (flags | libc::NLM_F_REQUEST | libc::NLM_F_ACK) as u16;
    let length = (16 + body.len() as u32).to_ne_bytes();
    let message = [&length[..], &kind.to_ne_bytes(), &flags.to_ne_bytes(), &[0; 8], body];
    rustix::io::write(netlink, &message.concat())?;
    let mut reply = [0; 256];
    rustix::io::read(netlink, &mut reply)?;
    match i32::from_ne_bytes([reply[16], reply[17], reply[18], reply[19]]) {
        0 => Ok(()),
        error => Err(Error::from_raw_os_error(-error)),
    }
}

/// Adds a default route via `gateway`.
pub fn add_default_route(socket: &impl AsFd, gateway: Ipv4Addr) -> Result<()> {
    change_default_route(socket, libc::SIOCADDRT as c_ulong, gateway)
}

pub fn remove_default_route(socket: &impl AsFd, gateway: Ipv4Addr) -> Result<()> {
    change_default_route(socket, SIOCDELRT, gateway)
}

fn change_default_route(socket: &impl AsFd, call: c_ulong, gateway: Ipv4Addr) -> Result<()> {
    /// `struct rtentry` of 64-bit Linux.
    #[repr(C)]
    struct Route {
        pad1: c_ulong,
        destination: [u8; 16],
        gateway: [u8; 16],
        mask: [u8; 16],
        flags: u16,
        rest: [u64; 8],
    }
    let any = socket_address(Ipv4Addr::UNSPECIFIED);
    let route = Route {
        pad1: 0,
        destination: any,
        gateway: socket_address(gateway),
        mask: any,
        flags: UP | GATEWAY,
        rest: [0; 8],
    };
    const { assert!(size_of::<Route>() == 128 && std::mem::offset_of!(Route, rest) == 64) };
    // SAFETY: the kernel reads a `struct rtentry` of 120 bytes. All fields after the flags are
    // zero, including the device pointer.
    check(unsafe { libc::ioctl(socket.as_fd().as_raw_fd(), call, &route) }).map(drop)
}

/// A `struct sockaddr_in` without a port.
fn socket_address(address: Ipv4Addr) -> [u8; 16] {
    let mut bytes = [0; 16];
    bytes[..2].copy_from_slice(&(libc::AF_INET as u16).to_ne_bytes());
    bytes[4..8].copy_from_slice(&address.octets());
    bytes
}

/// Adds an IPv6 address to the interface with this index. `socket` must be an IPv6 socket.
pub fn add_address6(
    socket: &impl AsFd,
    interface: u32,
    (address, prefix): (Ipv6Addr, u8),
) -> Result<()> {
    /// `struct in6_ifreq`.
    #[repr(C)]
    struct Address {
        address: [u8; 16],
        prefix: u32,
        interface: u32,
    }
    let request = Address { address: address.octets(), prefix: prefix.into(), interface };
    let call = libc::SIOCSIFADDR as c_ulong;
    // SAFETY: the kernel reads a whole `struct in6_ifreq`.
    check(unsafe { libc::ioctl(socket.as_fd().as_raw_fd(), call, &request) }).map(drop)
}

/// Adds an IPv6 default route via `gateway` on the interface with this index. `socket` must be an
/// IPv6 socket.
pub fn add_default_route6(socket: &impl AsFd, interface: u32, gateway: Ipv6Addr) -> Result<()> {
    change_default_route6(socket, libc::SIOCADDRT as c_ulong, interface, gateway)
}

pub fn remove_default_route6(socket: &impl AsFd, interface: u32, gateway: Ipv6Addr) -> Result<()> {
    change_default_route6(socket, SIOCDELRT, interface, gateway)
}

fn change_default_route6(
    socket: &impl AsFd,
    call: c_ulong,
    interface: u32,
    gateway: Ipv6Addr,
) -> Result<()> {
    /// `struct in6_rtmsg` of 64-bit Linux.
    #[repr(C)]
    struct Route {
        destination: [u8; 16],
        source: [u8; 16],
        gateway: [u8; 16],
        kind: u32,
        prefixes: [u16; 2],
        metric: u32,
        info: c_ulong,
        flags: u32,
        interface: u32,
    }
    const { assert!(size_of::<Route>() == 80 && std::mem::offset_of!(Route, info) == 64) };
    let route = Route {
        destination: [0; 16],
        source: [0; 16],
        gateway: gateway.octets(),
        kind: 0,
        prefixes: [0; 2],
        metric: 0,
        info: 0,
        flags: (UP | GATEWAY).into(),
        interface,
    };
    // SAFETY: the kernel reads a whole `struct in6_rtmsg`.
    check(unsafe { libc::ioctl(socket.as_fd().as_raw_fd(), call, &route) }).map(drop)
}

/// Restricts the socket to sending and receiving on `interface` (`SO_BINDTODEVICE`).
pub fn bind_to_interface(socket: &impl AsFd, interface: &str) -> Result<()> {
    let socket = socket.as_fd().as_raw_fd();
    let (level, option) = (libc::SOL_SOCKET, libc::SO_BINDTODEVICE);
    let length = u32::try_from(interface.len()).map_err(Error::other)?;
    // SAFETY: the kernel reads `length` bytes of the name.
    let bound =
        unsafe { libc::setsockopt(socket, level, option, interface.as_ptr().cast(), length) };
    check(bound).map(drop)
}

/// Sends a raw Ethernet frame on the interface with this index.
pub fn send_frame(interface: u32, frame: &[u8]) -> Result<()> {
    let socket = socket_with(AddressFamily::PACKET, SocketType::RAW, SocketFlags::CLOEXEC, None)?;
    /// `struct sockaddr_ll`, with only the fields that are needed here.
    #[repr(C)]
    struct SockaddrLl {
        family: u16,
        protocol: u16,
        interface: u32,
        rest: [u8; 12],
    }
    const LENGTH: u32 = 20;
    const { assert!(size_of::<SockaddrLl>() == LENGTH as usize) };
    let out = SockaddrLl { family: libc::AF_PACKET as u16, protocol: 0, interface, rest: [0; 12] };
    let (socket, start) = (socket.as_raw_fd(), frame.as_ptr().cast());
    // SAFETY: the kernel reads the frame and the address, whose lengths are given.
    let sent = unsafe {
        let to = (&raw const out).cast();
        libc::sendto(socket, start, frame.len(), libc::MSG_DONTWAIT, to, LENGTH)
    };
    if sent < 0 { Err(Error::last_os_error()) } else { Ok(()) }
}
