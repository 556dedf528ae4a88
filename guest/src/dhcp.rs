//! Renews the DHCP lease of one of the container's NICs.
//!
//! ```text
//!  half of the lease is over ─► ask its server ────────┬─► Ack: the lease is renewed
//!  an eighth of it is left ───► ask any server ────────┴─► Nak, or no reply until expiry: it is lost
//! ```
//!
//! Guarantees: renewal needs no node, and never blocks.
//!
//! Does not: acquire the lease. The node does that before the guest uses the address.

use crate::error::{AgentError, ErrorContext as _};
use crate::syscalls::interfaces::bind_to_interface;
use berth_model::guest::{GuestLease, GuestNic};
use rustix::net::{AddressFamily, SocketFlags, SocketType, bind, socket_with, sockopt};
use smoltcp::wire::{
    DHCP_CLIENT_PORT, DHCP_SERVER_PORT, DhcpMessageType, DhcpPacket, DhcpRepr, EthernetAddress,
};
use std::net::{Ipv4Addr, SocketAddrV4, UdpSocket};

const SECOND: u64 = 1_000_000_000;
/// How long an address is kept when its remaining lease time is unknown.
const UNKNOWN_LEASE_TIME: u64 = 60 * SECOND;
/// Minimum interval between DHCP renewal requests.
const RETRY_MIN: u64 = 4 * SECOND;
/// Minimum length of a DHCP message, in bytes. Some servers and relays drop shorter messages.
const MESSAGE_MIN: usize = 300;
/// Delay between sending a DHCP request and checking the socket for the server's reply.
const REPLY_TIMEOUT: u64 = SECOND;

/// Renewal state of one lease. All times are nanoseconds since the kernel started.
pub struct Renewal {
    interface: String,
    mac: [u8; 6],
    address: Ipv4Addr,
    /// The DHCP lease that the node acquired for this NIC and passed to the guest.
    lease: GuestLease,
    /// The server that last granted the lease.
    server: Ipv4Addr,
    /// The rebinding time: from then on, requests are broadcast to all servers.
    rebind_at: u64,
    request_at: u64,
    /// Time at which to check the socket for a reply to the last DHCP request.
    check_at: Option<u64>,
    /// Expiry time of the DHCP lease. `None` once the lease has expired or the server has refused
    /// to renew it.
    end: Option<u64>,
    /// The outstanding request, if any.
    exchange: Option<Exchange>,
    ports: Ports,
}

struct Exchange {
    socket: UdpSocket,
    /// The DHCP transaction ID, which matches replies to this request.
    xid: u32,
}

#[derive(Clone, Copy)]
struct Ports {
    client: u16,
    server: u16,
}

/// A DHCP server's reply about the address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DhcpReply {
    /// The lease was renewed.
    Ack(GuestLease),
    Nak,
}

/// The outcome of a renewal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RenewalOutcome {
    Held,
    /// The lease has ended, and the address may be assigned to another client.
    Lost,
}

impl Renewal {
    /// Returns `None` if the address has no lease or an infinite lease.
    pub fn new(nic: &GuestNic, interface: &str, now: u64) -> Option<Renewal> {
        let lease = nic.lease.filter(|lease| lease.seconds != u32::MAX)?;
        let mut renewal = Renewal {
            interface: interface.to_owned(),
            mac: nic.mac,
            address: nic.address,
            lease,
            server: lease.server,
            rebind_at: now,
            request_at: now,
            check_at: None,
            end: Some(now + UNKNOWN_LEASE_TIME),
            exchange: None,
            ports: Ports { client: DHCP_CLIENT_PORT, server: DHCP_SERVER_PORT },
        };
        if lease.seconds != 0 {
            renewal.start_lease(lease, now);
        }
        Some(renewal)
    }

    /// Whether the node's configuration of `nic` describes the lease that is already being renewed.
    pub fn matches(&self, nic: &GuestNic) -> bool {
        let is_known = |lease: GuestLease| lease.seconds == 0 || lease == self.lease;
        (nic.mac, nic.address) == (self.mac, self.address) && nic.lease.is_some_and(is_known)
    }

    /// Returns the time of the next DHCP request, check for a reply, or lease expiry, whichever is
    /// first. `None` once the lease is lost.
    pub fn due(&self) -> Option<u64> {
        let next = self.request_at.min(self.end?);
        Some(self.check_at.map_or(next, |check_at| check_at.min(next)))
    }

    /// Handles any reply, checks for expiry, and sends a request if a renewal is due.
    pub fn advance(&mut self, now: u64) -> Result<RenewalOutcome, AgentError> {
        let Some(end) = self.end else { return Ok(RenewalOutcome::Lost) };
        self.check_at = None;
        match self.answer() {
            Some(DhcpReply::Ack(lease)) => self.start_lease(lease, now),
            None if now < end => {}
            Some(DhcpReply::Nak) | None => {
                (self.end, self.exchange) = (None, None);
                return Ok(RenewalOutcome::Lost);
            }
        }
        if now >= self.request_at {
            // Schedule the retry before sending, so that a failed send also waits for the interval.
            self.request_at = now + (end.saturating_sub(now) / 4).max(RETRY_MIN);
            self.check_at = Some(now + REPLY_TIMEOUT);
            self.send_request(now)?;
        }
        Ok(RenewalOutcome::Held)
    }

    /// Starts the timers of a lease that begins at `now`.
    fn start_lease(&mut self, lease: GuestLease, now: u64) {
        let time = u64::from(lease.seconds) * SECOND;
        self.server = lease.server;
        (self.request_at, self.rebind_at) = (now + time / 2, now + time / 8 * 7);
        (self.end, self.exchange) = (Some(now + time), None);
    }

    fn send_request(&mut self, now: u64) -> Result<(), AgentError> {
        let [a, b, c, d, ..] = now.to_le_bytes();
        let xid = u32::from_le_bytes([a, b, c, d]);
        let context = || format!("renew address {}", self.address);
        let socket = match self.exchange.take() {
            Some(exchange) => exchange.socket,
            None => self.open().during(context)?,
        };
        let request = self.build_request(xid);
        let broadcast = (now >= self.rebind_at).then_some(Ipv4Addr::BROADCAST);
        // While rebinding, send the request to the lease's server by unicast as well as by
        // broadcast: the host's firewall may admit replies only from addresses that the guest has
        // contacted.
        let server = Some(self.server).filter(|server| !server.is_unspecified());
        let mut sent = broadcast.into_iter().chain(server);
        let sent =
            sent.try_for_each(|to| socket.send_to(&request, (to, self.ports.server)).map(drop));
        self.exchange = Some(Exchange { socket, xid });
        sent.during(context)
    }

    /// Opens the client socket. It binds to the wildcard address, because some servers broadcast
    /// their replies. Binding to the interface lets the sockets of several NICs share the port.
    fn open(&self) -> std::io::Result<UdpSocket> {
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let socket = socket_with(AddressFamily::INET, SocketType::DGRAM, flags, None)?;
        bind_to_interface(&socket, &self.interface)?;
        sockopt::set_socket_broadcast(&socket, true)?;
        bind(&socket, &SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, self.ports.client))?;
        Ok(socket.into())
    }

    fn build_request(&self, xid: u32) -> Vec<u8> {
        let request = DhcpRepr {
            message_type: DhcpMessageType::Request,
            transaction_id: xid,
            secs: 0,
            client_hardware_address: EthernetAddress(self.mac),
            client_ip: self.address,
            your_ip: Ipv4Addr::UNSPECIFIED,
            server_ip: Ipv4Addr::UNSPECIFIED,
            router: None,
            subnet_mask: None,
            relay_agent_ip: Ipv4Addr::UNSPECIFIED,
            broadcast: false,
            requested_ip: None,
            // DHCP servers identify clients by this value, so it must equal the identifier with
            // which the node acquired the lease.
            client_identifier: Some(EthernetAddress(self.mac)),
            server_identifier: None,
            parameter_request_list: None,
            dns_servers: None,
            max_size: None,
            lease_duration: None,
            renew_duration: None,
            rebind_duration: None,
            additional_options: &[],
        };
        let mut message = vec![0; request.buffer_len().max(MESSAGE_MIN)];
        let _always_fits = request.emit(&mut DhcpPacket::new_unchecked(message.as_mut_slice()));
        message
    }

    fn answer(&self) -> Option<DhcpReply> {
        let exchange = self.exchange.as_ref()?;
        let mut buffer = [0; 1500];
        loop {
            // An error means that no more datagrams are pending.
            let length = exchange.socket.recv(&mut buffer).ok()?;
            if let Some(answer) = self.read(exchange.xid, &buffer[..length]) {
                return Some(answer);
            }
        }
    }

    /// Parses a DHCP reply. Returns `None` if the message is for another client or does not answer
    /// the request with transaction ID `xid`.
    fn read(&self, xid: u32, message: &[u8]) -> Option<DhcpReply> {
        let packet = DhcpPacket::new_checked(message).ok()?;
        let reply = DhcpRepr::parse(&packet).ok()?;
        if reply.transaction_id != xid || reply.client_hardware_address.0 != self.mac {
            return None;
        }
        if reply.message_type == DhcpMessageType::Nak {
            return Some(DhcpReply::Nak);
        }
        let is_granted =
            reply.message_type == DhcpMessageType::Ack && reply.your_ip == self.address;
        let seconds = reply.lease_duration.filter(|_| is_granted)?;
        let server = reply.server_identifier.unwrap_or(self.server);
        Some(DhcpReply::Ack(GuestLease { server, seconds }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use berth_fuzz::Fuzz;
    use rustix::event::{PollFd, PollFlags, Timespec, poll};

    const ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 7, 0, 9);
    const MINUTE: u32 = 60;

    /// Returns the renewal state of a lease of `seconds` that starts at uptime 0. Requests go to
    /// the test's `server` socket.
    fn renewal(seconds: u32, server: &UdpSocket) -> Renewal {
        let lease = GuestLease { server: Ipv4Addr::LOCALHOST, seconds };
        let mut renewal = Renewal::new(&nic(lease), "lo", 0).expect("the lease is finite");
        renewal.ports = Ports { client: 0, server: server.local_addr().unwrap().port() };
        renewal
    }

    fn nic(lease: GuestLease) -> GuestNic {
        GuestNic {
            slot: 0,
            mac: [2, 0x42, 10, 7, 0, 9],
            address: ADDRESS,
            prefix: 24,
            mtu: 1500,
            gateway: None,
            address6: None,
            gateway6: None,
            lease: Some(lease),
        }
    }

    fn server() -> UdpSocket {
        UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap()
    }

    fn answer(request: &[u8], kind: DhcpMessageType, seconds: u32) -> Vec<u8> {
        let parsed = DhcpPacket::new_checked(request).unwrap();
        let parsed = DhcpRepr::parse(&parsed).unwrap();
        assert_eq!((parsed.message_type, parsed.client_ip), (DhcpMessageType::Request, ADDRESS));
        let lease_duration = Some(seconds);
        let reply = DhcpRepr { message_type: kind, your_ip: ADDRESS, lease_duration, ..parsed };
        let mut message = vec![0; reply.buffer_len()];
        reply.emit(&mut DhcpPacket::new_unchecked(message.as_mut_slice())).unwrap();
        message
    }

    /// Sends the next request, answers it with `kind`, and advances the renewal once the reply has
    /// arrived.
    fn answered(
        renewal: &mut Renewal,
        server: &UdpSocket,
        kind: DhcpMessageType,
    ) -> RenewalOutcome {
        let due = renewal.due().unwrap();
        assert_eq!(renewal.advance(due).unwrap(), RenewalOutcome::Held);
        let mut request = [0; 1500];
        let (length, client) = server.recv_from(&mut request).unwrap();
        server.send_to(&answer(&request[..length], kind, 2 * MINUTE), client).unwrap();
        let socket = &renewal.exchange.as_ref().unwrap().socket;
        let limit = Timespec { tv_sec: 10, tv_nsec: 0 };
        assert_eq!(poll(&mut [PollFd::new(socket, PollFlags::IN)], Some(&limit)), Ok(1));
        renewal.advance(renewal.due().unwrap()).unwrap()
    }

    #[test]
    fn lease_is_renewed_at_half_time_for_granted_duration() {
        let server = server();
        let mut renewal = renewal(MINUTE, &server);
        assert_eq!(renewal.due(), Some(30 * SECOND));
        assert_eq!(answered(&mut renewal, &server, DhcpMessageType::Ack), RenewalOutcome::Held);
        // The new lease starts when the reply is read, one second after the request.
        assert_eq!(renewal.due(), Some((31 + 60) * SECOND));
        assert_eq!(answered(&mut renewal, &server, DhcpMessageType::Nak), RenewalOutcome::Lost);
        assert_eq!(renewal.due(), None);
    }

    #[test]
    fn address_is_kept_until_expiry_without_replies() {
        let server = server();
        let mut renewal = renewal(MINUTE, &server);
        // Disable rebinding, so that the test does not broadcast on its interface.
        renewal.rebind_at = u64::MAX;
        let mut now = 0;
        while let Some(due) = renewal.due() {
            assert!(due > now, "the next renewal time must advance");
            now = due;
            let outcome = renewal.advance(now).unwrap();
            assert_eq!(outcome == RenewalOutcome::Lost, now >= 60 * SECOND, "{now}");
        }
        assert_eq!(now, 60 * SECOND);
    }

    #[test]
    fn unchanged_or_unknown_lease_does_not_restart_renewal() {
        let (server, of) = (Ipv4Addr::LOCALHOST, |seconds, server| GuestLease { server, seconds });
        let renewal = Renewal::new(&nic(of(MINUTE, server)), "lo", 0).unwrap();
        let none = Ipv4Addr::UNSPECIFIED;
        for (lease, is_same) in
            [(of(MINUTE, server), true), (of(0, none), true), (of(2 * MINUTE, server), false)]
        {
            assert_eq!(renewal.matches(&nic(lease)), is_same, "{lease:?}");
        }
        let other = GuestNic { address: Ipv4Addr::new(10, 7, 0, 10), ..nic(of(0, none)) };
        assert!(!renewal.matches(&other));
        let unknown = Renewal::new(&other, "lo", 5).unwrap();
        assert_eq!(
            (unknown.due(), unknown.rebind_at),
            (Some(5), 5),
            "an unknown lease is renewed immediately, by broadcast"
        );
        assert!(Renewal::new(&nic(of(u32::MAX, server)), "lo", 0).is_none());
    }

    mod parsers {
        use super::*;

        #[test]
        fn arbitrary_dhcp_replies_do_not_panic() {
            let renewal = renewal(MINUTE, &server());
            let reply = answer(&renewal.build_request(7), DhcpMessageType::Ack, MINUTE);
            Fuzz::new([reply]).run(|input| renewal.read(7, input).ok_or("not for it"));
        }
    }
}
