//! ICMP echo. The gateway answers pings to itself and relays other pings through a host socket.
//!
//! No privileges are needed. Pings to the outside are dropped if `net.ipv4.ping_group_range` does
//! not allow them.

use super::flows::FlowHandle;
use super::packets::{self, Flow};
use super::udp;
use rustix::net::{AddressFamily, SocketFlags, SocketType, ipproto, socket_with};
use smoltcp::wire::{Icmpv4Packet, Icmpv6Packet, IpProtocol};
use std::io;
use std::net::{IpAddr, SocketAddr};
use tokio::net::UdpSocket;

/// ICMP types of echo request and echo reply, for IPv4 and then IPv6.
const ECHO_TYPES: [u8; 4] = [8, 0, 128, 129];
/// Length of the ICMP echo header: type, code, checksum, identifier and sequence number.
const HEADER_LEN: usize = 8;

/// Builds the reply to a ping of the gateway itself.
pub fn answer(flow: &Flow, packet: &[u8]) -> Option<Vec<u8>> {
    reply(flow, packets::content(packet)?)
}

pub async fn serve(handle: FlowHandle) {
    if let Ok(socket) = connect(handle.flow.remote.ip()).await {
        udp::exchange(handle, &socket, packets::content, reply).await;
    }
}

/// Opens a ping socket. The kernel assigns it an ICMP identifier and delivers only replies with
/// that identifier.
async fn connect(remote: IpAddr) -> io::Result<UdpSocket> {
    let (family, protocol) = match remote {
        IpAddr::V4(_) => (AddressFamily::INET, ipproto::ICMP),
        IpAddr::V6(_) => (AddressFamily::INET6, ipproto::ICMPV6),
    };
    let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
    let socket = socket_with(family, SocketType::DGRAM, flags, Some(protocol))?;
    let socket = UdpSocket::from_std(socket.into())?;
    socket.connect(SocketAddr::new(remote, 0)).await?;
    Ok(socket)
}

/// Converts an echo request or reply into an echo reply with the guest's identifier.
fn reply(flow: &Flow, message: &[u8]) -> Option<Vec<u8>> {
    if message.len() < HEADER_LEN || !ECHO_TYPES.contains(&message[0]) {
        return None;
    }
    let (protocol, reply_type) = match flow.remote.ip() {
        IpAddr::V4(_) => (IpProtocol::Icmp, 0),
        IpAddr::V6(_) => (IpProtocol::Icmpv6, 129),
    };
    packets::packet(flow, protocol, message.len(), |buffer| {
        buffer.copy_from_slice(message);
        buffer[..2].copy_from_slice(&[reply_type, 0]);
        buffer[4..6].copy_from_slice(&flow.guest.port().to_be_bytes());
        match (flow.remote.ip(), flow.guest.ip()) {
            (IpAddr::V6(from), IpAddr::V6(to)) => {
                Icmpv6Packet::new_unchecked(buffer).fill_checksum(&from, &to);
            }
            _ => Icmpv4Packet::new_unchecked(buffer).fill_checksum(),
        }
    })
}
