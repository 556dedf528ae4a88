//! A DHCP client that obtains a container VM's address before its guest starts.
//!
//! ```text
//!  Discover ──► Offer ──► Request ──► Ack: address leased
//!     ▲                     └───────► Nak ──┐
//!     └─────────────────────────────────────┘
//! ```
//!
//! Only replies to this exchange are accepted. The caller handles time and sockets. Guests renew
//! their own leases.

use crate::fabric::{framed, packet};
use berth_model::guest::GuestLease;
use smoltcp::phy::ChecksumCapabilities;
use smoltcp::wire::{
    DHCP_CLIENT_PORT, DHCP_SERVER_PORT, DhcpMessageType, DhcpPacket, DhcpRepr, EthernetAddress,
    EthernetFrame, EthernetProtocol, IpAddress, IpProtocol, Ipv4Packet, Ipv4Repr, UDP_HEADER_LEN,
    UdpPacket, UdpRepr,
};
use std::net::Ipv4Addr;

const BROADCAST_MAC: [u8; 6] = [0xff; 6];
/// Minimum DHCP message size. Some servers and relays drop shorter messages.
const MESSAGE_MIN: usize = 300;
/// DHCP options to request: the subnet mask, because some servers expect every client to request
/// it, and the lease time.
const REQUESTED_OPTIONS: [u8; 2] = [1, 51];

/// One attempt to obtain a lease.
pub struct DhcpExchange {
    mac: [u8; 6],
    /// Distinguishes the replies to this exchange from replies to other clients.
    transaction_id: u32,
    wanted: Option<Ipv4Addr>,
    offer: Option<Offer>,
}

#[derive(Clone, Copy)]
struct Offer {
    server: Ipv4Addr,
    address: Ipv4Addr,
}

/// The effect of a server's reply on an exchange.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DhcpExchangeEvent {
    /// The client accepted a server's DHCP Offer, so the next message to send is a Request.
    Offered,
    Leased(Ipv4Addr, GuestLease),
}

impl DhcpExchange {
    /// Starts an exchange for the interface with `mac`. `transaction_id` should be random.
    pub fn new(mac: [u8; 6], transaction_id: u32, wanted: Option<Ipv4Addr>) -> DhcpExchange {
        DhcpExchange { mac, transaction_id, wanted, offer: None }
    }

    /// Returns the frame to send, and to retransmit until a server replies.
    pub fn request(&self) -> Vec<u8> {
        let offer = self.offer;
        let message = encode(&DhcpRepr {
            message_type: match offer {
                Some(_) => DhcpMessageType::Request,
                None => DhcpMessageType::Discover,
            },
            transaction_id: self.transaction_id,
            secs: 0,
            // Network switches with anti-spoofing checks require this address to match the frame's
            // source MAC.
            client_hardware_address: EthernetAddress(self.mac),
            client_ip: Ipv4Addr::UNSPECIFIED,
            your_ip: Ipv4Addr::UNSPECIFIED,
            server_ip: Ipv4Addr::UNSPECIFIED,
            router: None,
            subnet_mask: None,
            relay_agent_ip: Ipv4Addr::UNSPECIFIED,
            // Ask the server to broadcast its reply. A unicast reply might be delivered to the VM,
            // which is not listening yet, instead of to this DHCP client.
            broadcast: true,
            requested_ip: offer.map(|offer| offer.address).or(self.wanted),
            // Must match the client identifier that the guest later sends to renew the lease,
            // because DHCP servers key leases by that identifier.
            client_identifier: Some(EthernetAddress(self.mac)),
            server_identifier: offer.map(|offer| offer.server),
            parameter_request_list: Some(&REQUESTED_OPTIONS),
            dns_servers: None,
            max_size: None,
            lease_duration: None,
            renew_duration: None,
            rebind_duration: None,
            additional_options: &[],
        });
        let ports = UdpRepr { src_port: DHCP_CLIENT_PORT, dst_port: DHCP_SERVER_PORT };
        let packet = datagram(Ipv4Addr::UNSPECIFIED, ports, &message);
        framed(&packet, self.mac, BROADCAST_MAC)
    }

    /// Processes a DHCP message extracted by [`message`]. Returns `None` if the caller has nothing
    /// to do.
    pub fn receive(&mut self, message: &[u8]) -> Option<DhcpExchangeEvent> {
        let packet = DhcpPacket::new_checked(message).ok()?;
        let repr = DhcpRepr::parse(&packet).ok()?;
        if repr.transaction_id != self.transaction_id || repr.client_hardware_address.0 != self.mac
        {
            return None;
        }
        let (server, address) = (repr.server_identifier?, repr.your_ip);
        let Some(offer) = self.offer else {
            let is_usable = !(address.is_unspecified()
                || address.is_loopback()
                || address.is_multicast()
                || address.is_broadcast());
            if repr.message_type != DhcpMessageType::Offer || !is_usable {
                return None;
            }
            self.offer = Some(Offer { server, address });
            return Some(DhcpExchangeEvent::Offered);
        };
        if offer.server != server {
            return None;
        }
        if repr.message_type == DhcpMessageType::Nak {
            // The server refused the Request. Send a new Discover only when the retransmission
            // timer fires, so that a server that always refuses does not cause a busy loop.
            (self.wanted, self.offer) = (None, None);
            return None;
        }
        let is_granted = repr.message_type == DhcpMessageType::Ack && offer.address == address;
        let seconds = repr.lease_duration.filter(|_| is_granted)?;
        Some(DhcpExchangeEvent::Leased(address, GuestLease { server, seconds }))
    }
}

/// Extracts the DHCP message from a frame, if the frame is a server's reply.
pub fn message(frame: &[u8]) -> Option<&[u8]> {
    let header = EthernetFrame::new_checked(frame).ok()?;
    if header.ethertype() != EthernetProtocol::Ipv4 {
        return None;
    }
    let packet = Ipv4Packet::new_checked(packet(frame)?).ok()?;
    if packet.next_header() != IpProtocol::Udp || packet.more_frags() || packet.frag_offset() != 0 {
        return None;
    }
    let datagram = UdpPacket::new_checked(packet.payload()).ok()?;
    let ports = (datagram.src_port(), datagram.dst_port());
    (ports == (DHCP_SERVER_PORT, DHCP_CLIENT_PORT)).then(|| datagram.payload())
}

fn encode(repr: &DhcpRepr<'_>) -> Vec<u8> {
    let mut message = vec![0; repr.buffer_len().max(MESSAGE_MIN)];
    let _always_fits = repr.emit(&mut DhcpPacket::new_unchecked(message.as_mut_slice()));
    message
}

/// Builds a broadcast UDP datagram in an IPv4 packet.
fn datagram(from: Ipv4Addr, ports: UdpRepr, content: &[u8]) -> Vec<u8> {
    let (to, checksums) = (Ipv4Addr::BROADCAST, ChecksumCapabilities::default());
    let header = Ipv4Repr {
        src_addr: from,
        dst_addr: to,
        next_header: IpProtocol::Udp,
        payload_len: UDP_HEADER_LEN + content.len(),
        hop_limit: 64,
    };
    let mut bytes = vec![0; header.buffer_len() + header.payload_len];
    let mut packet = Ipv4Packet::new_unchecked(bytes.as_mut_slice());
    header.emit(&mut packet, &checksums);
    ports.emit(
        &mut UdpPacket::new_unchecked(packet.payload_mut()),
        &IpAddress::Ipv4(from),
        &IpAddress::Ipv4(to),
        content.len(),
        |payload| payload.copy_from_slice(content),
        &checksums,
    );
    bytes
}

#[cfg(test)]
pub mod server {
    //! A minimal DHCP server for tests.

    use super::*;

    const ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 7, 0, 1);
    const SECONDS: u32 = 600;
    /// The lease that the test server grants.
    pub const LEASE: GuestLease = GuestLease { server: ADDRESS, seconds: SECONDS };

    /// Builds the reply frame for `request`, with message type `kind` and the assigned `address`.
    pub fn answer(request: &[u8], kind: DhcpMessageType, address: Ipv4Addr) -> Vec<u8> {
        let parsed = DhcpPacket::new_checked(request_payload(request)).unwrap();
        let message = encode(&DhcpRepr {
            message_type: kind,
            your_ip: address,
            server_identifier: Some(ADDRESS),
            requested_ip: None,
            parameter_request_list: None,
            lease_duration: Some(SECONDS),
            ..DhcpRepr::parse(&parsed).unwrap()
        });
        let ports = UdpRepr { src_port: DHCP_SERVER_PORT, dst_port: DHCP_CLIENT_PORT };
        framed(&datagram(ADDRESS, ports, &message), [2; 6], BROADCAST_MAC)
    }

    /// Returns the message type and the requested address of a client's frame.
    pub fn read(request: &[u8]) -> (DhcpMessageType, Option<Ipv4Addr>) {
        let parsed = DhcpPacket::new_checked(request_payload(request)).unwrap();
        let parsed = DhcpRepr::parse(&parsed).unwrap();
        (parsed.message_type, parsed.requested_ip)
    }

    fn request_payload(request: &[u8]) -> &[u8] {
        let packet = Ipv4Packet::new_checked(packet(request).unwrap()).unwrap();
        UdpPacket::new_checked(packet.payload()).unwrap().payload()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use server::{LEASE, answer, read};

    const MAC: [u8; 6] = [2, 0x42, 10, 7, 0, 9];
    const FIRST: Ipv4Addr = Ipv4Addr::new(10, 7, 0, 9);
    const SECOND: Ipv4Addr = Ipv4Addr::new(10, 7, 0, 10);

    fn receive(exchange: &mut DhcpExchange, frame: &[u8]) -> Option<DhcpExchangeEvent> {
        exchange.receive(message(frame).expect("the frame is a DHCP reply"))
    }

    #[test]
    fn offered_address_is_requested_and_leased() {
        let mut exchange = DhcpExchange::new(MAC, 7, Some(FIRST));
        let request = exchange.request();
        assert_eq!(read(&request), (DhcpMessageType::Discover, Some(FIRST)));
        let early = answer(&request, DhcpMessageType::Ack, FIRST);
        assert_eq!(receive(&mut exchange, &early), None);
        let offer = answer(&request, DhcpMessageType::Offer, SECOND);
        assert_eq!(receive(&mut exchange, &offer), Some(DhcpExchangeEvent::Offered));

        let request = exchange.request();
        assert_eq!(read(&request), (DhcpMessageType::Request, Some(SECOND)));
        assert_eq!(receive(&mut exchange, &answer(&request, DhcpMessageType::Ack, FIRST)), None);
        let ack = answer(&request, DhcpMessageType::Ack, SECOND);
        assert_eq!(receive(&mut exchange, &ack), Some(DhcpExchangeEvent::Leased(SECOND, LEASE)));
    }

    #[test]
    fn nak_restarts_discovery_without_old_address() {
        let mut exchange = DhcpExchange::new(MAC, 7, Some(FIRST));
        let offer = answer(&exchange.request(), DhcpMessageType::Offer, FIRST);
        assert_eq!(receive(&mut exchange, &offer), Some(DhcpExchangeEvent::Offered));
        let refusal = answer(&exchange.request(), DhcpMessageType::Nak, Ipv4Addr::UNSPECIFIED);
        assert_eq!(receive(&mut exchange, &refusal), None);
        assert_eq!(read(&exchange.request()), (DhcpMessageType::Discover, None));
    }

    #[test]
    fn replies_to_other_clients_are_ignored() {
        let mut exchange = DhcpExchange::new(MAC, 7, None);
        for other in [DhcpExchange::new(MAC, 8, None), DhcpExchange::new([2; 6], 7, None)] {
            let offer = answer(&other.request(), DhcpMessageType::Offer, FIRST);
            assert_eq!(receive(&mut exchange, &offer), None);
        }
        assert_eq!(message(&exchange.request()), None, "a DHCP request must not parse as a reply");
    }
}
