//! Parses guest packets into flows, and builds datagrams for guests.
//!
//! Every parsed endpoint is valid for a socket. [`super::fragments`] handles reassembly.

use berth_model::NetworkId;
use serde::{Deserialize, Serialize};
use smoltcp::phy::ChecksumCapabilities;
use smoltcp::wire::{
    IPV6_HEADER_LEN, Icmpv4Message, Icmpv4Packet, Icmpv6Message, Icmpv6Packet, IpAddress,
    IpProtocol, Ipv4Packet, Ipv4Repr, Ipv6Packet, Ipv6Repr, TcpPacket, UDP_HEADER_LEN, UdpPacket,
    UdpRepr,
};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::ops::Range;

/// Maximum length of an IP packet.
pub const PACKET_MAX: usize = 0xffff;

/// The protocol of a flow.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum FlowProtocol {
    Tcp,
    Udp,
    /// ICMP echo.
    Echo,
}

/// The two endpoints of a flow, as the guest sees them. Both have the same address family.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Flow {
    pub kind: FlowProtocol,
    pub network: NetworkId,
    /// The guest's endpoint. For a ping, the port is the ICMP identifier.
    pub guest: SocketAddr,
    /// The remote endpoint. For a ping, the port is 0.
    pub remote: SocketAddr,
}

/// A parsed packet: its endpoints and payload.
struct ParsedPacket<'a> {
    from: IpAddr,
    to: IpAddr,
    protocol: IpProtocol,
    content: &'a [u8],
}

impl Flow {
    /// Returns the flow of a reassembled packet from a guest, or `None` if the gateway does not
    /// relay such packets.
    pub fn sent(network: NetworkId, packet: &[u8]) -> Option<Flow> {
        let (kind, guest, remote) = ends(packet)?;
        Some(Flow { kind, network, guest, remote })
    }

    /// Returns the flow of a packet to a guest. The packet may be a first fragment.
    pub fn received(network: NetworkId, packet: &[u8]) -> Option<Flow> {
        let (kind, remote, guest) = ends(packet)?;
        Some(Flow { kind, network, guest, remote })
    }

    /// The guest's IPv4 address, which identifies it on its network. The guest's IPv6 address ends
    /// with the same four bytes.
    pub fn guest_ipv4(&self) -> Ipv4Addr {
        match self.guest.ip() {
            IpAddr::V4(address) => address,
            IpAddr::V6(address) => {
                let [.., a, b, c, d] = address.octets();
                Ipv4Addr::new(a, b, c, d)
            }
        }
    }
}

fn parse(packet: &[u8]) -> Option<ParsedPacket<'_>> {
    match packet.first()? >> 4 {
        4 => {
            let packet = Ipv4Packet::new_checked(packet).ok().filter(|it| it.frag_offset() == 0)?;
            let (from, to) = (packet.src_addr(), packet.dst_addr());
            if to.is_broadcast() || from.is_broadcast() {
                return None;
            }
            let (protocol, content) = (packet.next_header(), packet.payload());
            Some(ParsedPacket { from: from.into(), to: to.into(), protocol, content })
        }
        6 => {
            let packet = Ipv6Packet::new_checked(packet).ok()?;
            let (from, to) = (packet.src_addr().into(), packet.dst_addr().into());
            let (protocol, content) = (packet.next_header(), packet.payload());
            Some(ParsedPacket { from, to, protocol, content })
        }
        _ => None,
    }
}

fn ends(packet: &[u8]) -> Option<(FlowProtocol, SocketAddr, SocketAddr)> {
    let ParsedPacket { from, to, protocol, content } = parse(packet)?;
    let is_unicast = |it: IpAddr| !(it.is_unspecified() || it.is_multicast());
    if !is_unicast(from) || !is_unicast(to) {
        return None;
    }
    let (kind, from_port, to_port) = if protocol == IpProtocol::Tcp || protocol == IpProtocol::Udp {
        let kind = if protocol == IpProtocol::Tcp { FlowProtocol::Tcp } else { FlowProtocol::Udp };
        // TCP and UDP headers both start with the ports. The flow's handler parses the rest.
        let &[a, b, c, d] = content.first_chunk()?;
        (kind, u16::from_be_bytes([a, b]), u16::from_be_bytes([c, d]))
    } else {
        (FlowProtocol::Echo, echo_ident(protocol, content)?, 0)
    };
    if kind != FlowProtocol::Echo && (from_port == 0 || to_port == 0) {
        return None;
    }
    Some((kind, SocketAddr::new(from, from_port), SocketAddr::new(to, to_port)))
}

/// Returns the identifier of an ICMP echo request.
fn echo_ident(protocol: IpProtocol, content: &[u8]) -> Option<u16> {
    if protocol == IpProtocol::Icmp {
        let header = Icmpv4Packet::new_checked(content).ok()?;
        (header.msg_type() == Icmpv4Message::EchoRequest).then(|| header.echo_ident())
    } else if protocol == IpProtocol::Icmpv6 {
        let header = Icmpv6Packet::new_checked(content).ok()?;
        (header.msg_type() == Icmpv6Message::EchoRequest).then(|| header.echo_ident())
    } else {
        None
    }
}

/// Whether `packet` is the initial SYN of a TCP connection.
pub fn is_syn(packet: &[u8]) -> bool {
    segment(packet).is_some_and(|header| header.syn() && !header.ack())
}

/// Returns the TCP segment in an IP packet.
pub fn segment(packet: &[u8]) -> Option<TcpPacket<&[u8]>> {
    let parsed = parse(packet).filter(|parsed| parsed.protocol == IpProtocol::Tcp)?;
    TcpPacket::new_checked(parsed.content).ok()
}

/// Returns a copy of a TCP packet with only a part of its data. Its checksums are not updated.
pub fn cut(packet: &[u8], part: Range<usize>, is_fin: bool) -> Option<Vec<u8>> {
    let (segment, is_ipv4) = (segment(packet)?, packet[0] >> 4 == 4);
    let tcp = match is_ipv4 {
        true => usize::from(Ipv4Packet::new_unchecked(packet).header_len()),
        false => IPV6_HEADER_LEN,
    };
    let headers = &packet[..tcp + usize::from(segment.header_len())];
    let mut copy = [headers, segment.payload().get(part.clone())?].concat();
    let length = copy.len();
    match is_ipv4 {
        true => Ipv4Packet::new_unchecked(&mut copy).set_total_len(length as u16),
        false => Ipv6Packet::new_unchecked(&mut copy).set_payload_len((length - tcp) as u16),
    }
    let mut header = TcpPacket::new_unchecked(&mut copy[tcp..]);
    header.set_seq_number(segment.seq_number() + part.start);
    header.set_fin(is_fin);
    Some(copy)
}

/// Gives an IPv4 TCP packet the addresses and ports of a packet to the guest of `flow`. Its checksums
/// are not updated.
pub fn readdress(packet: &mut [u8], flow: &Flow) -> Option<()> {
    let (SocketAddr::V4(from), SocketAddr::V4(to)) = (flow.remote, flow.guest) else { return None };
    let mut packet = Ipv4Packet::new_checked(packet).ok()?;
    packet.set_src_addr(*from.ip());
    packet.set_dst_addr(*to.ip());
    let mut segment = TcpPacket::new_checked(packet.payload_mut()).ok()?;
    segment.set_src_port(from.port());
    segment.set_dst_port(to.port());
    Some(())
}

/// Returns the payload of an IP packet.
pub fn content(packet: &[u8]) -> Option<&[u8]> {
    Some(parse(packet)?.content)
}

/// Returns the payload of a UDP packet.
pub fn datagram(packet: &[u8]) -> Option<&[u8]> {
    Some(UdpPacket::new_checked(content(packet)?).ok()?.payload())
}

/// Builds a UDP packet to the guest. Returns `None` if it would exceed [`PACKET_MAX`].
pub fn udp(flow: &Flow, content: &[u8]) -> Option<Vec<u8>> {
    let (from, to) = (IpAddress::from(flow.remote.ip()), IpAddress::from(flow.guest.ip()));
    let header = UdpRepr { src_port: flow.remote.port(), dst_port: flow.guest.port() };
    packet(flow, IpProtocol::Udp, UDP_HEADER_LEN + content.len(), |buffer| {
        let fill = |buffer: &mut [u8]| buffer.copy_from_slice(content);
        let mut packet = UdpPacket::new_unchecked(buffer);
        let checksums = ChecksumCapabilities::default();
        header.emit(&mut packet, &from, &to, content.len(), fill, &checksums);
    })
}

/// Builds an IP packet to the guest, with a payload written by `fill`. Returns `None` if it would
/// exceed [`PACKET_MAX`].
pub fn packet(
    flow: &Flow,
    protocol: IpProtocol,
    length: usize,
    fill: impl FnOnce(&mut [u8]),
) -> Option<Vec<u8>> {
    let (next_header, payload_len, hop_limit) = (protocol, length, 64);
    let mut packet = match (flow.remote.ip(), flow.guest.ip()) {
        (IpAddr::V4(src_addr), IpAddr::V4(dst_addr)) => {
            let header = Ipv4Repr { src_addr, dst_addr, next_header, payload_len, hop_limit };
            let mut packet = allocate_packet(header.buffer_len(), length)?;
            let checksums = ChecksumCapabilities::default();
            header.emit(&mut Ipv4Packet::new_unchecked(packet.as_mut_slice()), &checksums);
            packet
        }
        (IpAddr::V6(src_addr), IpAddr::V6(dst_addr)) => {
            let header = Ipv6Repr { src_addr, dst_addr, next_header, payload_len, hop_limit };
            let mut packet = allocate_packet(header.buffer_len(), length)?;
            header.emit(&mut Ipv6Packet::new_unchecked(packet.as_mut_slice()));
            packet
        }
        (IpAddr::V4(_), IpAddr::V6(_)) | (IpAddr::V6(_), IpAddr::V4(_)) => return None,
    };
    let start = packet.len() - length;
    fill(&mut packet[start..]);
    Some(packet)
}

fn allocate_packet(header: usize, content: usize) -> Option<Vec<u8>> {
    let length = header + content;
    (length <= PACKET_MAX).then(|| vec![0; length])
}
