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
mod trust_table;

#[cfg(test)]
pub use trust_table::ROWS;

use super::headers::{IpHeader, PacketEnd, PacketKind};
use super::nic_policy::{NicPolicy, PeerKind};
use berth_model::network::GATEWAY_MAC;
use berth_model::{NetworkId, Protocol, Trust};
use smoltcp::wire::{ETHERNET_HEADER_LEN, EthernetFrame, EthernetProtocol};
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

/// Time during which UDP replies are accepted after the guest's last datagram.
const UDP_REPLY_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of UDP destinations remembered per NIC. A datagram from any other address and
/// port does not count as a reply.
const UDP_PEERS_MAX: usize = 16_384;
const DNS_PORT: u16 = 53;
/// Protocol, source port and destination port of a DHCP server's reply.
const DHCP_REPLY: (Protocol, u16, u16) = (Protocol::Udp, 67, 68);

/// The filter's state: the UDP peers that guests have sent to.
#[derive(Default)]
pub struct PacketFilter {
    udp_peers: BTreeMap<(NetworkId, Ipv4Addr), BTreeMap<DatagramPeer, Duration>>,
    swept_at: Duration,
}

/// The peer's address and port, and the guest's port as the peer sees it.
type DatagramPeer = (IpAddr, u16, u16);

impl PacketFilter {
    /// Returns whether a NIC may send this untagged frame. Rewrites a remapped source port to its
    /// published port.
    pub fn filter_egress(&mut self, policy: &NicPolicy, frame: &mut [u8], now: Duration) -> bool {
        if policy.trust == Trust::Closed {
            return false;
        }
        let by_gateway = frame.get(..6) == Some(GATEWAY_MAC.as_slice());
        let Some(packet) = packet(frame) else { return true };
        let Some(header) = IpHeader::read(packet) else { return false };
        if header.kind == PacketKind::Discovery {
            return true;
        }
        let allowed = match (policy.trust, policy.classify_peer(header.to, by_gateway)) {
            (Trust::Closed, _)
            | (Trust::Outbound, PeerKind::Peer)
            | (Trust::Peers, PeerKind::Outside) => false,
            // At trust level `peers`, allow only the gateway's DNS port. Other ports on the
            // gateway's address are published ports, which count as outside access.
            (Trust::Peers, PeerKind::Gateway) => match header.kind {
                PacketKind::Ports { to, .. } => to == DNS_PORT,
                PacketKind::Ping
                | PacketKind::Notice
                | PacketKind::Discovery
                | PacketKind::LaterFragment => true,
                PacketKind::Other => false,
            },
            (Trust::Outbound, PeerKind::Gateway | PeerKind::Outside)
            | (Trust::Peers, PeerKind::Peer)
            | (Trust::Published | Trust::Open, _) => true,
        };
        let PacketKind::Ports { protocol, from, to, .. } = header.kind else { return allowed };
        let mut seen_from = from;
        if let Some(published) = policy.published_port_of(protocol, from) {
            header.rewrite_port(packet, PacketEnd::From, published);
            seen_from = published;
        }
        if allowed && protocol == Protocol::Udp && policy.trust != Trust::Open {
            self.record_udp_peer(policy, (header.to, to, seen_from), now);
        }
        allowed
    }

    /// Returns whether this untagged frame may reach a NIC. Rewrites a published destination port
    /// to its container port.
    pub fn filter_ingress(&mut self, policy: &NicPolicy, frame: &mut [u8], now: Duration) -> bool {
        let by_gateway = frame.get(6..12) == Some(GATEWAY_MAC.as_slice());
        let Some(packet) = packet(frame) else { return true };
        let Some(header) = IpHeader::read(packet) else { return false };
        let may_initiate = match policy.trust {
            Trust::Closed => return false,
            Trust::Outbound => false,
            Trust::Peers => policy.classify_peer(header.from, by_gateway) == PeerKind::Peer,
            Trust::Published => match header.kind {
                PacketKind::Ports { protocol, to, .. } => {
                    policy.published_ports.contains_key(&(protocol, to))
                }
                PacketKind::Ping
                | PacketKind::Notice
                | PacketKind::Discovery
                | PacketKind::LaterFragment
                | PacketKind::Other => false,
            },
            Trust::Open => true,
        };
        let PacketKind::Ports { protocol, from, to, is_syn } = header.kind else {
            return match header.kind {
                PacketKind::Ping | PacketKind::Other => may_initiate,
                PacketKind::Ports { .. }
                | PacketKind::Notice
                | PacketKind::Discovery
                | PacketKind::LaterFragment => true,
            };
        };
        // Accept DHCP replies from any sender, because a lease renewal may be answered by a
        // different server than the guest asked.
        if policy.uses_dhcp && (protocol, from, to) == DHCP_REPLY {
            return true;
        }
        let initiates = match protocol {
            Protocol::Tcp => is_syn,
            Protocol::Udp => {
                !may_initiate && !self.is_known_udp_peer(policy, (header.from, from, to), now)
            }
        };
        if initiates && !may_initiate {
            return false;
        }
        if !policy.remaps_ports() {
            return true;
        }
        match policy.published_ports.get(&(protocol, to)) {
            Some(port) => header.rewrite_port(packet, PacketEnd::To, *port),
            // Reject a direct connection to a container port that is published under another
            // number: the source port of the replies would be rewritten to that number.
            None if is_syn && policy.published_port_of(protocol, to).is_some() => return false,
            None => {}
        }
        true
    }

    fn record_udp_peer(&mut self, policy: &NicPolicy, peer: DatagramPeer, now: Duration) {
        if now >= self.swept_at + UDP_REPLY_TIMEOUT {
            self.swept_at = now;
            self.udp_peers.retain(|_, peers| {
                peers.retain(|_, until| *until > now);
                !peers.is_empty()
            });
        }
        let peers = self.udp_peers.entry(policy.nic).or_default();
        if peers.len() < UDP_PEERS_MAX || peers.contains_key(&peer) {
            peers.insert(peer, now + UDP_REPLY_TIMEOUT);
        }
    }

    fn is_known_udp_peer(&self, policy: &NicPolicy, peer: DatagramPeer, now: Duration) -> bool {
        let until = self.udp_peers.get(&policy.nic).and_then(|peers| peers.get(&peer));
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
