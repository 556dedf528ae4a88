//! The packet filter for trust levels: decides which frames may leave or reach a NIC. Pure. The
//! caller supplies the time.
//!
//! | level | connects to outside | connects to peers | peers connect | outside connects |
//! |---|---|---|---|---|
//! | closed | | | | |
//! | outbound | yes | | | |
//! | peers | | yes | yes | |
//! | published | yes | yes | at published ports | at published ports |
//! | open | yes | yes | yes | yes |
//!
//! Replies always pass. A packet that opens a connection never counts as a reply. For UDP, a reply
//! is a packet from an endpoint that the guest sent to in the last minute. The gateway's DNS is
//! available at every level except closed.
//!
//! There is no connection tracking. Packets are classified by their headers.

#[cfg(test)]
mod rows;

#[cfg(test)]
pub use rows::ROWS;

use super::headers::{IpHeader, PacketEnd, PacketKind};
use super::nic_policy::{NicPolicy, PeerKind};
use berth_model::network::GATEWAY_MAC;
use berth_model::{NetworkId, Protocol, Trust};
use smoltcp::wire::{ETHERNET_HEADER_LEN, EthernetFrame, EthernetProtocol};
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

/// Time during which UDP replies are accepted after the guest's last datagram.
const ANSWER: Duration = Duration::from_secs(60);
/// Maximum number of UDP peers tracked per NIC. Replies from untracked peers are not recognised.
const UDP_PEERS_MAX: usize = 16_384;
const DNS_PORT: u16 = 53;
/// Protocol, source port and destination port of a DHCP server's reply.
const DHCP_ANSWER: (Protocol, u16, u16) = (Protocol::Udp, 67, 68);

/// The filter's state: the UDP peers that guests have sent to.
#[derive(Default)]
pub struct PacketFilter {
    spoken: BTreeMap<(NetworkId, Ipv4Addr), BTreeMap<DatagramPeer, Duration>>,
    swept: Duration,
}

/// The peer's address and port, and the guest's port as the peer sees it.
type DatagramPeer = (IpAddr, u16, u16);

impl PacketFilter {
    /// Returns whether a NIC may send this untagged frame. Rewrites a remapped source port to its
    /// published port.
    pub fn leaves(&mut self, gate: &NicPolicy, frame: &mut [u8], now: Duration) -> bool {
        if gate.trust == Trust::Closed {
            return false;
        }
        let by_gateway = frame.get(..6) == Some(GATEWAY_MAC.as_slice());
        let Some(packet) = packet(frame) else { return true };
        let Some(head) = IpHeader::read(packet) else { return false };
        if head.kind == PacketKind::Discovery {
            return true;
        }
        let may = match (gate.trust, gate.whence(head.to, by_gateway)) {
            (Trust::Closed, _)
            | (Trust::Outbound, PeerKind::Peer)
            | (Trust::Peers, PeerKind::Outside) => false,
            // The gateway's address also serves published ports, which count as outside. Allow only
            // DNS.
            (Trust::Peers, PeerKind::Gateway) => match head.kind {
                PacketKind::Ports { to, .. } => to == DNS_PORT,
                PacketKind::Ping
                | PacketKind::Notice
                | PacketKind::Discovery
                | PacketKind::Rest => true,
                PacketKind::Other => false,
            },
            (Trust::Outbound, PeerKind::Gateway | PeerKind::Outside)
            | (Trust::Peers, PeerKind::Peer)
            | (Trust::Published | Trust::Open, _) => true,
        };
        let PacketKind::Ports { protocol, from, to, .. } = head.kind else { return may };
        let mut seen_from = from;
        if let Some(door) = gate.door_of(protocol, from) {
            head.renumber(packet, PacketEnd::From, door);
            seen_from = door;
        }
        if may && protocol == Protocol::Udp && gate.trust != Trust::Open {
            self.know(gate, (head.to, to, seen_from), now);
        }
        may
    }

    /// Returns whether this untagged frame may reach a NIC. Rewrites a published destination port
    /// to its container port.
    pub fn enters(&mut self, gate: &NicPolicy, frame: &mut [u8], now: Duration) -> bool {
        let by_gateway = frame.get(6..12) == Some(GATEWAY_MAC.as_slice());
        let Some(packet) = packet(frame) else { return true };
        let Some(head) = IpHeader::read(packet) else { return false };
        let may_begin = match gate.trust {
            Trust::Closed => return false,
            Trust::Outbound => false,
            Trust::Peers => gate.whence(head.from, by_gateway) == PeerKind::Peer,
            Trust::Published => match head.kind {
                PacketKind::Ports { protocol, to, .. } => gate.doors.contains_key(&(protocol, to)),
                PacketKind::Ping
                | PacketKind::Notice
                | PacketKind::Discovery
                | PacketKind::Rest
                | PacketKind::Other => false,
            },
            Trust::Open => true,
        };
        let PacketKind::Ports { protocol, from, to, call } = head.kind else {
            return match head.kind {
                PacketKind::Ping | PacketKind::Other => may_begin,
                PacketKind::Ports { .. }
                | PacketKind::Notice
                | PacketKind::Discovery
                | PacketKind::Rest => true,
            };
        };
        // A different DHCP server may answer the renewal of a lease.
        if gate.lent && (protocol, from, to) == DHCP_ANSWER {
            return true;
        }
        let begins = match protocol {
            Protocol::Tcp => call,
            Protocol::Udp => !may_begin && !self.knows(gate, (head.from, from, to), now),
        };
        if begins && !may_begin {
            return false;
        }
        if !gate.renumbers() {
            return true;
        }
        match gate.doors.get(&(protocol, to)) {
            Some(port) => head.renumber(packet, PacketEnd::To, *port),
            // Reject a direct connection to a remapped container port: the replies would come from
            // the published port.
            None if call && gate.door_of(protocol, to).is_some() => return false,
            None => {}
        }
        true
    }

    fn know(&mut self, gate: &NicPolicy, talk: DatagramPeer, now: Duration) {
        if now >= self.swept + ANSWER {
            self.swept = now;
            self.spoken.retain(|_, talks| {
                talks.retain(|_, until| *until > now);
                !talks.is_empty()
            });
        }
        let talks = self.spoken.entry(gate.nic).or_default();
        if talks.len() < UDP_PEERS_MAX || talks.contains_key(&talk) {
            talks.insert(talk, now + ANSWER);
        }
    }

    fn knows(&self, gate: &NicPolicy, talk: DatagramPeer, now: Duration) -> bool {
        let until = self.spoken.get(&gate.nic).and_then(|talks| talks.get(&talk));
        until.is_some_and(|until| *until > now)
    }
}

/// Returns the IP packet in a frame. Trust levels do not inspect other protocols.
fn packet(frame: &mut [u8]) -> Option<&mut [u8]> {
    let kind = EthernetFrame::new_checked(&*frame).ok()?.ethertype();
    match kind {
        EthernetProtocol::Ipv4 | EthernetProtocol::Ipv6 => frame.get_mut(ETHERNET_HEADER_LEN..),
        EthernetProtocol::Arp | EthernetProtocol::Unknown(_) => None,
    }
}

#[cfg(test)]
mod tests;
