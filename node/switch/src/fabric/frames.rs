//! Ethernet frames: tags, headers and the addresses in their payloads.

use super::DropReason;
use berth_model::network::Nic;
use smoltcp::wire::{
    ArpOperation, ArpPacket, ArpRepr, ETHERNET_HEADER_LEN, EthernetAddress, EthernetFrame,
    EthernetProtocol, Ipv4Packet, Ipv6Packet,
};
use std::net::Ipv4Addr;

/// Offset of the EtherType in a frame, or of the VLAN tag if there is one.
const ETHERTYPE_OFFSET: usize = 12;
/// The EtherType that starts an 802.1Q tag. Two more bytes of tag follow.
const VLAN_ETHERTYPE: [u8; 2] = [0x81, 0x00];
const TAG_BYTES: usize = 4;

/// Removes the VLAN tag from a frame and returns the VLAN id, or 0 for an untagged frame.
pub fn untag(frame: &mut Vec<u8>) -> Result<u16, DropReason> {
    if frame.get(ETHERTYPE_OFFSET..ETHERTYPE_OFFSET + 2) != Some(VLAN_ETHERTYPE.as_slice()) {
        return Ok(0);
    }
    let Some(&[high, low]) = frame.get(ETHERTYPE_OFFSET + 2..ETHERTYPE_OFFSET + TAG_BYTES) else {
        return Err(DropReason::Malformed);
    };
    frame.drain(ETHERTYPE_OFFSET..ETHERTYPE_OFFSET + TAG_BYTES);
    // The low 12 bits are the VLAN id. The other bits encode the priority.
    match u16::from_be_bytes([high, low]) & 0x0fff {
        0 => Err(DropReason::Tag),
        tag => Ok(tag),
    }
}

/// Returns the NIC slot in the VLAN tag of a VM's frame, or 0 for an untagged frame.
pub fn slot(frame: &[u8]) -> u8 {
    match frame.get(ETHERTYPE_OFFSET..ETHERTYPE_OFFSET + TAG_BYTES) {
        Some(&[first, second, _, slot]) if [first, second] == VLAN_ETHERTYPE => slot,
        Some(_) | None => 0,
    }
}

/// Adds the VLAN tag that selects the NIC in `slot` of the receiving VM.
pub fn tagged(frame: &[u8], slot: u8) -> Vec<u8> {
    let Some((addresses, rest)) = frame.split_at_checked(ETHERTYPE_OFFSET).filter(|_| slot != 0)
    else {
        return frame.to_vec();
    };
    [addresses, &VLAN_ETHERTYPE, &[0, slot], rest].concat()
}

/// Wraps an IP packet in an Ethernet frame.
pub fn framed(packet: &[u8], from: [u8; 6], to: [u8; 6]) -> Vec<u8> {
    let is_ipv6 = packet.first().is_some_and(|first| first >> 4 == 6);
    let kind = if is_ipv6 { EthernetProtocol::Ipv6 } else { EthernetProtocol::Ipv4 };
    let mut bytes = vec![0; ETHERNET_HEADER_LEN + packet.len()];
    let mut frame = EthernetFrame::new_unchecked(bytes.as_mut_slice());
    frame.set_src_addr(EthernetAddress(from));
    frame.set_dst_addr(EthernetAddress(to));
    frame.set_ethertype(kind);
    frame.payload_mut().copy_from_slice(packet);
    bytes
}

/// Returns the IP packet in a frame, without Ethernet padding.
pub fn packet(frame: &[u8]) -> Option<&[u8]> {
    let frame = EthernetFrame::new_checked(frame).ok()?;
    let payload = frame.payload();
    let length = match frame.ethertype() {
        EthernetProtocol::Ipv4 => usize::from(Ipv4Packet::new_checked(payload).ok()?.total_len()),
        EthernetProtocol::Ipv6 => Ipv6Packet::new_checked(payload).ok()?.total_len(),
        EthernetProtocol::Arp | EthernetProtocol::Unknown(_) => return None,
    };
    payload.get(..length)
}

/// Returns the frame's payload if its EtherType is `kind` and its source MAC is `from`.
pub fn payload_if_matches(kind: EthernetProtocol, from: [u8; 6], frame: &[u8]) -> Option<&[u8]> {
    let frame = EthernetFrame::new_checked(frame).ok()?;
    let is_match = frame.ethertype() == kind && frame.src_addr().0 == from;
    is_match.then(|| frame.payload())
}

/// Returns the source address of an IPv4 packet.
pub fn source(packet: &[u8]) -> Result<Ipv4Addr, DropReason> {
    match Ipv4Packet::new_checked(packet) {
        Ok(packet) if packet.version() == 4 && packet.header_len() >= 20 => Ok(packet.src_addr()),
        Ok(_) | Err(_) => Err(DropReason::Malformed),
    }
}

/// Returns the target address of a NIC's ARP request.
pub fn arp_request_target(nic: &Nic, packet: &[u8]) -> Result<Ipv4Addr, DropReason> {
    match parse_arp(nic, packet)? {
        (ArpOperation::Request, wanted) if wanted != nic.address => Ok(wanted),
        (ArpOperation::Request | ArpOperation::Reply | ArpOperation::Unknown(_), _) => {
            Err(DropReason::Receiver)
        }
    }
}

/// Parses a NIC's ARP packet into its operation and target address. Rejects a sender MAC or address
/// that does not belong to the NIC.
pub fn parse_arp(nic: &Nic, packet: &[u8]) -> Result<(ArpOperation, Ipv4Addr), DropReason> {
    let packet = ArpPacket::new_checked(packet).map_err(|_| DropReason::Malformed)?;
    let Ok(ArpRepr::EthernetIpv4 {
        operation,
        source_hardware_addr,
        source_protocol_addr,
        target_protocol_addr,
        ..
    }) = ArpRepr::parse(&packet)
    else {
        return Err(DropReason::Malformed);
    };
    if source_hardware_addr.0 != nic.mac {
        return Err(DropReason::Mac);
    }
    // The sender address must be the NIC's own. This check also drops ARP probes from 0.0.0.0,
    // which need no reply because no two NICs share an address.
    if source_protocol_addr != nic.address {
        return Err(DropReason::Address);
    }
    Ok((operation, target_protocol_addr))
}

/// Builds an ARP reply to `nic` that maps `address` to `mac`.
pub fn arp_reply(nic: &Nic, address: Ipv4Addr, mac: [u8; 6]) -> Vec<u8> {
    let reply = ArpRepr::EthernetIpv4 {
        operation: ArpOperation::Reply,
        source_hardware_addr: EthernetAddress(mac),
        source_protocol_addr: address,
        target_hardware_addr: EthernetAddress(nic.mac),
        target_protocol_addr: nic.address,
    };
    let mut bytes = vec![0; ETHERNET_HEADER_LEN + reply.buffer_len()];
    let mut frame = EthernetFrame::new_unchecked(bytes.as_mut_slice());
    frame.set_src_addr(EthernetAddress(mac));
    frame.set_dst_addr(EthernetAddress(nic.mac));
    frame.set_ethertype(EthernetProtocol::Arp);
    reply.emit(&mut ArpPacket::new_unchecked(frame.payload_mut()));
    tagged(&bytes, nic.slot)
}
