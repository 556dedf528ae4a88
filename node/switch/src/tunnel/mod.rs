//! The tunnel: carries encrypted frames between the switches of different hosts over one UDP
//! socket.
//!
//! ```text
//!  send ──► 20-byte header with the network ‖ frame ──► session with that switch ──► UDP
//!  receive ◄── frame ◄── session, found by the index in the message ◄── UDP
//! ```
//!
//! The protocol is WireGuard. A library handles handshakes, rekeying every two minutes, and replay
//! and flood protection.
//!
//! Guarantees:
//! - Only the peers from the last [`Tunnel::set_peers`] can send or receive.
//! - A session exists only with peers that have traffic.
//! - A restarted switch is reachable within one round trip, because it starts a handshake with any
//!   peer that uses a lost session.
//!
//! Frames may be reordered or lost. A host whose clock went backwards is accepted again once its
//! peers start a handshake.

mod key;
mod peers;
mod socket;

use berth_model::{NetworkId, SwitchAddress};
use boringtun::noise::handshake::parse_handshake_anon;
use boringtun::noise::rate_limiter::RateLimiter;
use boringtun::noise::{Packet, Tunn, TunnResult};
use boringtun::x25519::{PublicKey, StaticSecret};
use peers::Peers;
use socket::BatchSocket;
use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

/// Size of a datagram buffer. It exceeds any valid datagram, because a frame has at most 1,414
/// bytes.
const BUFFER_SIZE: usize = 2048;
/// Length of the header before each frame. The WireGuard library parses it as an IPv4 header.
const HEADER_SIZE: usize = 20;
/// Bytes that encryption adds to a packet.
const ENCRYPTION_OVERHEAD: usize = 32;
/// Timer interval. The WireGuard library counts its timers in quarters of a second.
const TIMER_PERIOD: Duration = Duration::from_millis(250);
/// Maximum WireGuard handshake initiations processed per second, from all senders together. Above
/// this rate, a sender must first prove that it can receive at its source address. Each initiation
/// takes a quarter of a millisecond to process.
const HANDSHAKES_PER_SECOND: u64 = 500;
/// For this long after a handshake with a peer, a message from that peer's address for an unknown
/// session does not trigger a new handshake, because the address may be spoofed.
const HANDSHAKE_COOLDOWN: Duration = Duration::from_secs(10);

pub struct Tunnel {
    socket: Arc<BatchSocket>,
    own: SwitchAddress,
    secret: StaticSecret,
    rate_limiter: RateLimiter,
    peers: Mutex<Peers>,
}

impl Tunnel {
    /// Binds the tunnel's socket. Creates the key `<state_directory>/switch.key` (mode 0600) if it
    /// is missing.
    pub async fn open(address: SocketAddr, state_directory: &Path) -> io::Result<Arc<Tunnel>> {
        let secret = key::load_or_generate(state_directory)?;
        let public = PublicKey::from(&secret);
        let socket = BatchSocket::bind(address).await?;
        let tunnel = Arc::new(Tunnel {
            own: SwitchAddress { address: socket.address()?, key: public.to_bytes() },
            socket,
            rate_limiter: RateLimiter::new(&public, HANDSHAKES_PER_SECOND),
            peers: Mutex::new(Peers::new(secret.clone())),
            secret,
        });
        actix_rt::spawn(run_timers(Arc::downgrade(&tunnel)));
        Ok(tunnel)
    }

    pub fn own(&self) -> SwitchAddress {
        self.own
    }

    /// Sets the allowed peers. No traffic is sent to or accepted from any other switch.
    pub fn set_peers(&self, others: BTreeSet<SwitchAddress>) {
        let others = others.into_iter().filter(|other| other.key != self.own.key).collect();
        self.peers().set_allowed(others);
    }

    /// Sends a frame to a peer. Until the handshake completes, up to 256 frames are queued.
    pub fn send(&self, to: &SwitchAddress, network: NetworkId, frame: &[u8]) {
        let Some(packet) = wrap(network, frame) else { return };
        let mut buffer = [0; BUFFER_SIZE];
        if let Some(peer) = self.peers().with_key(&to.key) {
            let sealed = peer.tunnel.encapsulate(&packet, &mut buffer);
            self.transmit(peer.at, sealed);
        }
    }

    /// Returns the sender, the first 16 bytes of the network id, and the frame. Cancellation-safe.
    pub async fn receive(&self) -> (SwitchAddress, [u8; 16], Vec<u8>) {
        loop {
            match self.socket.receive().await {
                // The library panics if a message exceeds the buffer that it decrypts into.
                Ok((datagram, _)) if datagram.len() > BUFFER_SIZE => {}
                Ok((datagram, from)) => {
                    if let Some(received) = self.decrypt(from, &datagram) {
                        return received;
                    }
                }
                Err(error) => {
                    tracing::warn!(%error, "tunnel cannot receive");
                    tokio::time::sleep(Duration::from_secs(1)).await;
                }
            }
        }
    }

    fn decrypt(
        &self,
        from: SocketAddr,
        datagram: &[u8],
    ) -> Option<(SwitchAddress, [u8; 16], Vec<u8>)> {
        // The upper three bytes of a WireGuard session index are the peer's number. The lowest byte
        // counts that peer's sessions.
        let number = |index: u32| index >> 8;
        let packet = Tunn::parse_incoming_packet(datagram).ok()?;
        let is_initiation = matches!(packet, Packet::HandshakeInit(_));
        let is_data = matches!(packet, Packet::PacketData(_));
        let mut peers = self.peers();
        let found = match packet {
            Packet::HandshakeInit(_) => peers.with_key(&self.initiator_key(from, datagram)?),
            Packet::HandshakeResponse(response) => peers.numbered(number(response.receiver_idx)),
            Packet::PacketCookieReply(reply) => peers.numbered(number(reply.receiver_idx)),
            Packet::PacketData(data) => peers.numbered(number(data.receiver_idx)),
        };
        let Some(peer) = found else {
            if is_data {
                self.start_handshake(&mut peers, from);
            }
            return None;
        };
        let mut buffer = [0; BUFFER_SIZE];
        let received = match peer.tunnel.decapsulate(Some(from.ip()), datagram, &mut buffer) {
            TunnResult::WriteToTunnelV4(packet, _) => unwrap(packet),
            TunnResult::Err(_) if is_data => {
                self.start_handshake(&mut peers, from);
                return None;
            }
            TunnResult::Err(_) | TunnResult::WriteToTunnelV6(..) => return None,
            answer @ (TunnResult::Done | TunnResult::WriteToNetwork(_)) => {
                self.transmit(peer.at, answer);
                None
            }
        };
        if is_initiation {
            // Do not send queued frames yet: in WireGuard, the peer that initiated the handshake
            // sends the first data message of the new session.
            return None;
        }
        // A handshake may have just completed, so send any queued frames.
        while let waiting @ TunnResult::WriteToNetwork(_) =
            peer.tunnel.decapsulate(None, &[], &mut buffer)
        {
            self.transmit(peer.at, waiting);
        }
        received.map(|(network, frame)| (peer.at, network, frame))
    }

    /// Starts a handshake with a peer that sent data in an unknown WireGuard session, which happens
    /// after this switch has restarted.
    fn start_handshake(&self, peers: &mut Peers, from: SocketAddr) {
        let Some(peer) = peers.at(from) else { return };
        if peer.tunnel.time_since_last_handshake().is_some_and(|since| since < HANDSHAKE_COOLDOWN) {
            return;
        }
        let mut buffer = [0; BUFFER_SIZE];
        let initiation = peer.tunnel.format_handshake_initiation(&mut buffer, false);
        self.transmit(peer.at, initiation);
    }

    /// Returns the public key of the sender of a WireGuard handshake initiation. The expensive key
    /// computation runs only after the sender has proved that it knows this switch's public key.
    fn initiator_key(&self, from: SocketAddr, datagram: &[u8]) -> Option<[u8; 32]> {
        let mut buffer = [0; BUFFER_SIZE];
        match self.rate_limiter.verify_packet(Some(from.ip()), datagram, &mut buffer) {
            Ok(Packet::HandshakeInit(initiation)) => {
                let public = PublicKey::from(self.own.key);
                let caller = parse_handshake_anon(&self.secret, &public, &initiation).ok()?;
                Some(caller.peer_static_public)
            }
            Err(TunnResult::WriteToNetwork(cookie)) => {
                self.socket.send(cookie, from);
                None
            }
            Ok(_) | Err(_) => None,
        }
    }

    fn transmit(&self, to: SwitchAddress, result: TunnResult<'_>) {
        if let TunnResult::WriteToNetwork(datagram) = result {
            self.socket.send(datagram, to.address);
        }
    }

    fn tick(&self) {
        self.rate_limiter.reset_count();
        for peer in self.peers().all() {
            let mut buffer = [0; BUFFER_SIZE];
            let due = peer.tunnel.update_timers(&mut buffer);
            self.transmit(peer.at, due);
        }
    }

    fn peers(&self) -> MutexGuard<'_, Peers> {
        self.peers.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Runs the tunnel's timers until the tunnel is dropped.
async fn run_timers(tunnel: Weak<Tunnel>) {
    let mut clock = tokio::time::interval(TIMER_PERIOD);
    clock.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        clock.tick().await;
        match tunnel.upgrade() {
            Some(tunnel) => tunnel.tick(),
            None => return,
        }
    }
}

/// Prepends the tunnel header. Returns `None` if the frame is too long for a datagram.
fn wrap(network: NetworkId, frame: &[u8]) -> Option<Vec<u8>> {
    let length = HEADER_SIZE + frame.len();
    if length > BUFFER_SIZE - ENCRYPTION_OVERHEAD {
        return None;
    }
    let mut packet = Vec::with_capacity(length);
    packet.extend_from_slice(&[0x45, 0]);
    packet.extend_from_slice(&u16::try_from(length).ok()?.to_be_bytes());
    packet.extend_from_slice(&network.as_bytes()[..16]);
    packet.extend_from_slice(frame);
    Some(packet)
}

fn unwrap(packet: &[u8]) -> Option<([u8; 16], Vec<u8>)> {
    let network = packet.get(4..HEADER_SIZE)?.try_into().ok()?;
    Some((network, packet[HEADER_SIZE..].to_vec()))
}

#[cfg(test)]
mod tests;
