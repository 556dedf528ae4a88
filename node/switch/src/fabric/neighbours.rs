//! IPv6 on berth's own networks. Each IPv6 address ends in the IPv4 address of the same NIC. The
//! switch answers neighbour solicitations itself. Pure.
//!
//! No guest receives another guest's neighbour, router or prefix advertisements. Multicast is not
//! forwarded, because only neighbour discovery needs it.

use super::headers::{ICMPV6, IpHeader, PacketKind};
use super::{DropReason, frames};
use berth_model::network::{Network, Nic};
use smoltcp::phy::ChecksumCapabilities;
use smoltcp::wire::{
    EthernetAddress, Icmpv6Packet, Icmpv6Repr, IpProtocol, Ipv6Packet, Ipv6Repr,
    NdiscNeighborFlags, NdiscRepr,
};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// Offsets of the IPv6 next header field, the ICMPv6 type and the target address of a neighbour
/// solicitation.
const NEXT_HEADER_OFFSET: usize = 6;
const ICMP_TYPE_OFFSET: usize = 40;
const TARGET_OFFSET: usize = 48;
const SOLICITATION: u8 = 135;
/// The hop limit that neighbour discovery requires. A packet that crossed a router has a lower
/// value.
const HOP_LIMIT: u8 = 255;

/// Returns the sender's IPv4 address, which is embedded in the packet's IPv6 source address.
/// Rejects neighbour discovery messages, and extension headers that could hide such messages.
pub fn source6(network: &Network, packet: &[u8]) -> Result<Ipv4Addr, DropReason> {
    let subnet = network.subnet6.ok_or(DropReason::Receiver)?;
    let header = IpHeader::read(packet).ok_or(DropReason::Malformed)?;
    match header.kind {
        PacketKind::Ports { .. }
        | PacketKind::Ping
        | PacketKind::Notice
        | PacketKind::LaterFragment => {}
        PacketKind::Discovery | PacketKind::Other => return Err(DropReason::Receiver),
    }
    match header.from {
        IpAddr::V6(from) => subnet.embedded_ipv4(from).ok_or(DropReason::Address),
        IpAddr::V4(_) => Err(DropReason::Malformed),
    }
}

/// Whether an IPv6 packet is a neighbour or router discovery message.
pub fn is_discovery(packet: &[u8]) -> bool {
    IpHeader::read(packet).is_some_and(|header| header.kind == PacketKind::Discovery)
}

/// Builds the reply to a NIC's neighbour solicitation, as a frame tagged for that NIC.
pub fn answer_solicitation(
    nic: &Nic,
    network: &Network,
    packet: &[u8],
    mac_of: impl Fn(Ipv4Addr) -> Option<[u8; 6]>,
) -> Result<Vec<u8>, DropReason> {
    let subnet = network.subnet6.ok_or(DropReason::Receiver)?;
    let header = Ipv6Packet::new_checked(packet).map_err(|_| DropReason::Malformed)?;
    if (packet.get(NEXT_HEADER_OFFSET), packet.get(ICMP_TYPE_OFFSET))
        != (Some(&ICMPV6), Some(&SOLICITATION))
    {
        return Err(DropReason::Receiver);
    }
    let target = packet.get(TARGET_OFFSET..).and_then(|rest| rest.first_chunk::<16>());
    let target = Ipv6Addr::from(*target.ok_or(DropReason::Malformed)?);
    if header.hop_limit() != HOP_LIMIT {
        return Err(DropReason::Malformed);
    }
    // The source address check below also drops duplicate address detection probes from `::`, which
    // need no reply because no two NICs share an address.
    let requester = header.src_addr();
    if subnet.embedded_ipv4(requester) != Some(nic.address) && !requester.is_unicast_link_local() {
        return Err(DropReason::Address);
    }
    let wanted = subnet.embedded_ipv4(target).filter(|wanted| *wanted != nic.address);
    let mac = EthernetAddress(wanted.and_then(mac_of).ok_or(DropReason::Receiver)?);
    let advertisement = Icmpv6Repr::Ndisc(NdiscRepr::NeighborAdvert {
        flags: NdiscNeighborFlags::SOLICITED | NdiscNeighborFlags::OVERRIDE,
        target_addr: target,
        lladdr: Some(mac.into()),
    });
    let ip_header = Ipv6Repr {
        src_addr: target,
        dst_addr: requester,
        next_header: IpProtocol::Icmpv6,
        payload_len: advertisement.buffer_len(),
        hop_limit: HOP_LIMIT,
    };
    let mut bytes = vec![0; ip_header.buffer_len() + advertisement.buffer_len()];
    let mut answer = Ipv6Packet::new_unchecked(bytes.as_mut_slice());
    ip_header.emit(&mut answer);
    let mut message = Icmpv6Packet::new_unchecked(answer.payload_mut());
    advertisement.emit(&target, &requester, &mut message, &ChecksumCapabilities::default());
    Ok(frames::tagged(&frames::framed(&bytes, mac.0, nic.mac), nic.slot))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fabric::tests::{address, directory_network, nic};
    use berth_model::network::mac_of;

    fn network() -> Network {
        Network { subnet6: Some("fd00:1::/64".parse().unwrap()), ..directory_network(1, None) }
    }

    fn of(last: u8) -> Ipv6Addr {
        network().subnet6.unwrap().of(address(last))
    }

    /// Builds a packet in the format of a neighbour solicitation, with ICMPv6 type `kind`.
    fn solicitation(from: Ipv6Addr, target: Ipv6Addr, kind: u8) -> Vec<u8> {
        let group = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 1, 0xff00, 1);
        let mut packet = vec![0x60, 0, 0, 0, 0, 24, 58, HOP_LIMIT];
        packet.extend([from, group].map(|address| address.octets()).concat());
        packet.extend([kind, 0, 0, 0, 0, 0, 0, 0]);
        packet.extend(target.octets());
        packet
    }

    #[test]
    fn solicitation_is_answered_with_target_mac() {
        let (network, nic) = (network(), nic(1, 2, 3));
        let answer = |packet: &[u8]| {
            let lookup = |wanted: Ipv4Addr| (wanted == address(7)).then(|| mac_of(wanted));
            answer_solicitation(&nic, &network, packet, lookup)
        };
        let link_local = "fe80::1".parse().unwrap();
        for from in [of(2), link_local] {
            let answer = answer(&solicitation(from, of(7), SOLICITATION)).unwrap();
            assert_eq!(answer[..12], [nic.mac, mac_of(address(7))].concat());
            // The VLAN tag of slot 3 precedes the EtherType.
            assert_eq!(answer[12..18], [0x81, 0, 0, 3, 0x86, 0xdd]);
            let packet = Ipv6Packet::new_checked(&answer[18..]).unwrap();
            assert_eq!((packet.src_addr(), packet.dst_addr()), (of(7), from));
            let message = Icmpv6Packet::new_checked(packet.payload()).unwrap();
            assert!(message.verify_checksum(&of(7), &from));
            assert_eq!(message.target_addr(), of(7));
            assert_eq!(message.payload(), [&[2, 1][..], &mac_of(address(7))].concat());
        }
        for (packet, reason) in [
            (solicitation(of(2), of(8), SOLICITATION), DropReason::Receiver),
            (solicitation(of(2), of(2), SOLICITATION), DropReason::Receiver),
            (solicitation(of(3), of(7), SOLICITATION), DropReason::Address),
            (solicitation(Ipv6Addr::UNSPECIFIED, of(7), SOLICITATION), DropReason::Address),
            (solicitation(of(2), of(7), 136), DropReason::Receiver),
        ] {
            assert_eq!(answer(&packet), Err(reason));
        }
    }

    #[test]
    fn discovery_messages_and_spoofed_sources_are_not_forwarded() {
        let sent = |from: Ipv6Addr, next: u8| {
            let mut packet = solicitation(from, of(7), 134);
            packet[6] = next;
            source6(&network(), &packet)
        };
        assert_eq!(sent(of(2), 6), Ok(address(2)));
        assert_eq!(sent("fe80::1".parse().unwrap(), 6), Err(DropReason::Address));
        assert_eq!(sent(of(2), 58), Err(DropReason::Receiver));
        // A packet with a destination options header (60) is dropped, because that header could
        // hide a neighbour discovery message.
        assert_eq!(sent(of(2), 60), Err(DropReason::Receiver));
        assert_eq!(
            source6(&directory_network(1, None), &solicitation(of(2), of(7), 128)),
            Err(DropReason::Receiver)
        );
    }
}
