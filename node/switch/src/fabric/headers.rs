//! Parses IP headers: the endpoints of a packet, and whether it opens a connection. Pure.
//!
//! Any input yields a header or none. Of the IPv6 extension headers, only the fragment header is
//! parsed. Traffic behind any other is [`PacketKind::Other`].

use berth_model::Protocol;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

const IPV4_BYTES: usize = 20;
const IPV6_BYTES: usize = 40;
const FRAGMENT_BYTES: usize = 8;
const TCP: u8 = 6;
const UDP: u8 = 17;
const ICMP: u8 = 1;
pub const ICMPV6: u8 = 58;
const FRAGMENT: u8 = 44;
/// Offset of the flags byte in the TCP header. The next constants are bits of that byte.
const TCP_FLAGS_OFFSET: usize = 13;
const SYN: u8 = 0x02;
const ACK: u8 = 0x10;
/// Offsets of the checksum in the TCP and UDP headers.
const TCP_CHECKSUM: usize = 16;
const UDP_CHECKSUM: usize = 6;

/// The parsed headers of an IP packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IpHeader {
    pub from: IpAddr,
    pub to: IpAddr,
    pub kind: PacketKind,
    /// Offset of the IP payload.
    start: usize,
}

/// The role of a packet in its connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PacketKind {
    /// A TCP or UDP packet. `is_syn` marks the first packet of a TCP connection and is always false
    /// for UDP.
    Ports {
        protocol: Protocol,
        from: u16,
        to: u16,
        is_syn: bool,
    },
    /// An ICMP echo request.
    Ping,
    /// An ICMP echo reply or error message.
    Notice,
    /// An IPv6 neighbour or router discovery message.
    Discovery,
    /// A non-initial fragment, which has no transport header.
    LaterFragment,
    Other,
}

/// Selects the source or the destination of a packet.
#[derive(Clone, Copy)]
pub enum PacketEnd {
    From,
    To,
}

impl IpHeader {
    pub fn read(packet: &[u8]) -> Option<IpHeader> {
        let (from, to, protocol, start, is_later_fragment) = match packet.first()? >> 4 {
            4 => ipv4(packet)?,
            6 => ipv6(packet)?,
            _ => return None,
        };
        let kind = if is_later_fragment {
            PacketKind::LaterFragment
        } else {
            kind(protocol, packet.get(start..)?)?
        };
        Some(IpHeader { from, to, kind, start })
    }

    /// Rewrites the source or destination port and updates the checksum as in RFC 1624.
    pub fn rewrite_port(&self, packet: &mut [u8], end: PacketEnd, port: u16) {
        let PacketKind::Ports { protocol, from, to, .. } = self.kind else { return };
        let (old, at) = match end {
            PacketEnd::From => (from, 0),
            PacketEnd::To => (to, 2),
        };
        let Some(payload) = packet.get_mut(self.start..) else { return };
        if let Some(field) = payload.get_mut(at..at + 2) {
            field.copy_from_slice(&port.to_be_bytes());
        }
        let at = match protocol {
            Protocol::Tcp => TCP_CHECKSUM,
            Protocol::Udp => UDP_CHECKSUM,
        };
        let Some(field) = payload.get_mut(at..at + 2) else { return };
        let before = u16::from_be_bytes([field[0], field[1]]);
        // A zero UDP checksum means that the datagram has no checksum.
        if protocol == Protocol::Udp && before == 0 {
            return;
        }
        let sum = u32::from(!before) + u32::from(!old) + u32::from(port);
        let folded = (sum & 0xffff) + (sum >> 16);
        let folded = (folded & 0xffff) + (folded >> 16);
        let [_, _, high, low] = (!folded).to_be_bytes();
        let after = match (protocol, [high, low]) {
            (Protocol::Udp, [0, 0]) => [0xff, 0xff],
            (_, after) => after,
        };
        field.copy_from_slice(&after);
    }
}

/// Source, destination, protocol, payload offset, and whether the payload began in an earlier
/// fragment.
type IpFields = (IpAddr, IpAddr, u8, usize, bool);

fn ipv4(packet: &[u8]) -> Option<IpFields> {
    let header = packet.first_chunk::<IPV4_BYTES>()?;
    let start = usize::from(header[0] & 0x0f) * 4;
    if start < IPV4_BYTES {
        return None;
    }
    let [a, b, c, d] = [header[12], header[13], header[14], header[15]];
    let from = Ipv4Addr::new(a, b, c, d).into();
    let [a, b, c, d] = [header[16], header[17], header[18], header[19]];
    let to = Ipv4Addr::new(a, b, c, d).into();
    let offset = u16::from_be_bytes([header[6], header[7]]) & 0x1fff;
    Some((from, to, header[9], start, offset != 0))
}

fn ipv6(packet: &[u8]) -> Option<IpFields> {
    let header = packet.first_chunk::<IPV6_BYTES>()?;
    let address = |at: usize| {
        let bytes: [u8; 16] = header[at..at + 16].try_into().ok()?;
        Some(IpAddr::from(Ipv6Addr::from(bytes)))
    };
    let (from, to, next) = (address(8)?, address(24)?, header[6]);
    if next != FRAGMENT {
        return Some((from, to, next, IPV6_BYTES, false));
    }
    let fragment = packet[IPV6_BYTES..].first_chunk::<FRAGMENT_BYTES>()?;
    let offset = u16::from_be_bytes([fragment[2], fragment[3]]) >> 3;
    Some((from, to, fragment[0], IPV6_BYTES + FRAGMENT_BYTES, offset != 0))
}

/// Classifies an IP payload. Returns `None` if the transport header is truncated, so that a
/// truncated packet cannot bypass the packet filter.
fn kind(protocol: u8, payload: &[u8]) -> Option<PacketKind> {
    let ports = |protocol: Protocol, is_syn: bool| {
        let &[a, b, c, d] = payload.first_chunk::<4>()?;
        let (from, to) = (u16::from_be_bytes([a, b]), u16::from_be_bytes([c, d]));
        Some(PacketKind::Ports { protocol, from, to, is_syn })
    };
    match protocol {
        TCP => ports(Protocol::Tcp, payload.get(TCP_FLAGS_OFFSET)? & (SYN | ACK) == SYN),
        UDP => ports(Protocol::Udp, false),
        ICMP => Some(if *payload.first()? == 8 { PacketKind::Ping } else { PacketKind::Notice }),
        ICMPV6 => Some(match *payload.first()? {
            128 => PacketKind::Ping,
            133..=137 => PacketKind::Discovery,
            _ => PacketKind::Notice,
        }),
        _ => Some(PacketKind::Other),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use smoltcp::phy::ChecksumCapabilities;
    use smoltcp::wire::{
        IpAddress, IpProtocol, Ipv4Packet, Ipv4Repr, TcpPacket, UdpPacket, UdpRepr,
    };

    const FROM: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 2);
    const TO: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 7);

    fn packet(protocol: IpProtocol, payload: &[u8]) -> Vec<u8> {
        let header = Ipv4Repr {
            src_addr: FROM,
            dst_addr: TO,
            next_header: protocol,
            payload_len: payload.len(),
            hop_limit: 64,
        };
        let mut bytes = vec![0; 20 + payload.len()];
        let mut packet = Ipv4Packet::new_unchecked(bytes.as_mut_slice());
        header.emit(&mut packet, &ChecksumCapabilities::default());
        packet.payload_mut().copy_from_slice(payload);
        bytes
    }

    #[test]
    fn headers_are_parsed_and_truncated_headers_rejected() {
        let mut syn = vec![0; 20];
        syn[..4].copy_from_slice(&[0x12, 0x34, 0, 80]);
        syn[13] = SYN;
        let syn = packet(IpProtocol::Tcp, &syn);
        let header = IpHeader::read(&syn).unwrap();
        let kind =
            |syn| PacketKind::Ports { protocol: Protocol::Tcp, from: 0x1234, to: 80, is_syn: syn };
        assert_eq!((header.from, header.to, header.kind), (FROM.into(), TO.into(), kind(true)));
        for length in 0..34 {
            assert_eq!(IpHeader::read(&syn[..length]), None, "{length}");
        }
        let mut answer = syn.clone();
        answer[33] |= ACK;
        assert_eq!(IpHeader::read(&answer).unwrap().kind, kind(false));
        // A non-initial fragment has no TCP header, regardless of its payload.
        answer[7] = 1;
        assert_eq!(IpHeader::read(&answer).unwrap().kind, PacketKind::LaterFragment);
        assert_eq!(IpHeader::read(&packet(IpProtocol::Icmp, &[8])).unwrap().kind, PacketKind::Ping);
        assert_eq!(
            IpHeader::read(&packet(IpProtocol::Icmp, &[0])).unwrap().kind,
            PacketKind::Notice
        );
    }

    #[test]
    fn port_rewrite_keeps_checksums_valid() {
        let (from, to) = (IpAddress::from(FROM), IpAddress::from(TO));
        for port in [0, 1, 80, 8080, 0xfffe, 0xffff] {
            let mut bytes = vec![0; 10];
            let repr = UdpRepr { src_port: 8080, dst_port: 53 };
            let capabilities = ChecksumCapabilities::default();
            let mut datagram = UdpPacket::new_unchecked(bytes.as_mut_slice());
            repr.emit(&mut datagram, &from, &to, 2, |payload| payload.fill(7), &capabilities);
            let mut sent = packet(IpProtocol::Udp, &bytes);
            for end in [PacketEnd::From, PacketEnd::To] {
                IpHeader::read(&sent).unwrap().rewrite_port(&mut sent, end, port);
                let datagram = UdpPacket::new_unchecked(&sent[20..]);
                assert!(datagram.verify_checksum(&from, &to), "{port}");
            }
            assert_eq!(sent[20..24], [port.to_be_bytes(), port.to_be_bytes()].concat());

            let mut bytes = vec![0; 20];
            let mut segment = TcpPacket::new_unchecked(bytes.as_mut_slice());
            segment.set_src_port(8080);
            segment.set_header_len(20);
            segment.fill_checksum(&from, &to);
            let mut sent = packet(IpProtocol::Tcp, &bytes);
            IpHeader::read(&sent).unwrap().rewrite_port(&mut sent, PacketEnd::From, port);
            assert!(TcpPacket::new_unchecked(&sent[20..]).verify_checksum(&from, &to), "{port}");
        }
    }
}
