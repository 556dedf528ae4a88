//! Relays a TCP connection through a virtual IP by translating addresses.
//!
//! ```text
//!  client:40000 ─► virtual IP:80   becomes   virtual IP:random port ─► backend:80
//! ```
//!
//! The two guests run TCP with each other. The gateway has no buffers, and so little state that the
//! connection [moves with its client](crate::gateway::handover).
//!
//! Guarantees:
//! - Both ends are probed, so the flows close when either end has lost the connection.
//! - If one guest is removed, the other is reset.

use super::race::{self, Handshake};
use super::{Answer, GUEST_TIMEOUT, refuse};
use crate::fabric::services::ServiceTarget;
use crate::gateway::balancer::Balancer;
use crate::gateway::flow_notices;
use crate::gateway::flows::FlowHandle;
use crate::gateway::handover::Handover;
use crate::gateway::packets;
use berth_model::network::SwitchAddress;
use serde::{Deserialize, Serialize};
use smoltcp::wire::{IpProtocol, TCP_HEADER_LEN, TcpPacket, TcpSeqNumber};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

const CLIENT: usize = 0;
const BACKEND: usize = 1;
/// The interval at which an unanswered SYN is repeated.
const SYN_INTERVAL: Duration = Duration::from_secs(1);
/// After a handover, the old gateway passes the backend's packets on for this long. The backend's host
/// sends them there until the next packet or probe of the new gateway.
const LINGER: Duration = Duration::from_secs(1);

/// The sequence numbers that one end has sent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    /// The highest acknowledgement.
    acknowledged: Option<i32>,
    /// The number after the FIN.
    end: Option<i32>,
}

pub struct Translation {
    handles: [FlowHandle; 2],
    progress: [Progress; 2],
    handover: Handover,
    opened_at: Instant,
    /// The gateway that has offered the connection, until the backend has answered this gateway.
    previous: Option<SwitchAddress>,
}

/// The client's SYN, sent to one backend.
struct Attempt<'a> {
    handle: FlowHandle,
    syn: &'a [u8],
    /// The number after the SYN.
    start: TcpSeqNumber,
    due: Instant,
    reply: Vec<u8>,
}

/// Connects a client to one backend, and relays the connection.
pub async fn serve(mut client: FlowHandle, balancer: Arc<Balancer>, target: ServiceTarget) {
    // Several backends may get the SYN, so it must not have data.
    let syn = client.try_receive().and_then(|syn| packets::cut(&syn, 0..0, false));
    let Some(syn) = syn else { return };
    let Some(start) = packets::segment(&syn).map(|it| it.seq_number() + 1_usize) else { return };
    let open =
        |handle| Attempt { handle, syn: &syn, start, due: Instant::now(), reply: Vec::new() };
    let Some(Attempt { handle, reply, .. }) = race::run(&balancer, target, None, open).await else {
        return refuse(client.flows().datapath(), &client.flow, syn);
    };
    drop(syn);
    let mut translation = Translation::new(balancer, [client, handle]);
    if translation.pass(BACKEND, reply) {
        translation.run().await;
    }
}

impl Handshake for Attempt<'_> {
    async fn answer(&mut self) -> Answer {
        loop {
            if self.due <= Instant::now() {
                send(&self.handle, self.syn.to_vec());
                self.due = Instant::now() + SYN_INTERVAL;
            }
            let Ok(received) = timeout_at(self.due, self.handle.receive()).await else { continue };
            let Some(packet) = received else { return Answer::Refused };
            let Some(segment) = packets::segment(&packet).filter(TcpPacket::ack) else { continue };
            match (segment.ack_number() == self.start, segment.rst()) {
                (true, true) => return Answer::Refused,
                (false, true) => {}
                (true, false) if segment.syn() => {
                    self.reply = packet;
                    return Answer::Accepted;
                }
                (_, false) => {
                    send_empty(&self.handle, segment.ack_number(), None, true);
                    return Answer::PortInUse;
                }
            }
        }
    }

    fn abort(&mut self) {
        send_empty(&self.handle, self.start, None, true);
    }
}

impl Translation {
    fn new(balancer: Arc<Balancer>, handles: [FlowHandle; 2]) -> Translation {
        handles.iter().for_each(|it| it.stay_with(handles[CLIENT].flow.guest_ipv4()));
        let handover = Handover::new(balancer, &handles[CLIENT]);
        let progress = [Progress::default(); 2];
        Translation { handles, progress, handover, opened_at: Instant::now(), previous: None }
    }

    /// Continues a connection that the gateway of `previous` has offered.
    pub fn resume(
        balancer: Arc<Balancer>,
        handles: [FlowHandle; 2],
        progress: [Progress; 2],
        previous: SwitchAddress,
    ) -> Translation {
        let mut translation = Translation::new(balancer, handles);
        (translation.progress, translation.previous) = (progress, Some(previous));
        translation.handover.restart();
        translation
    }

    pub async fn run(mut self) {
        loop {
            let [client, backend] = &mut self.handles;
            let (from, mut received) = tokio::select! {
                received = client.receive() => (CLIENT, received),
                received = backend.receive() => (BACKEND, received),
                () = self.handover.tick() => {
                    if self.tick() {
                        continue;
                    }
                    return;
                }
            };
            if received.is_none() {
                return self.lose(from).await;
            }
            while let Some(packet) = received {
                if !self.pass(from, packet) {
                    return;
                }
                received = self.handles[from].try_receive();
            }
        }
    }

    /// Passes a packet to the other end. Returns whether the connection is still open.
    fn pass(&mut self, from: usize, packet: Vec<u8>) -> bool {
        let Some(segment) = packets::segment(&packet) else { return true };
        let is_reset = segment.rst();
        self.progress[from].record(&segment);
        let (datapath, network) =
            (self.handles[from].flows().datapath(), self.handles[from].flow.network);
        match self.previous {
            // The backend's host may not accept this host's packets yet.
            Some(previous) if from == CLIENT => datapath.to_gateway(&previous, network, &packet),
            Some(previous) => {
                flow_notices::announce(datapath, &previous, network, &[self.handles[CLIENT].flow]);
                self.previous = None;
            }
            None => {}
        }
        send(&self.handles[1 - from], packet);
        !(is_reset || self.has_ended(CLIENT) && self.has_ended(BACKEND))
    }

    /// Offers the connection to the client's host, and probes both ends. Returns whether the
    /// connection is still open.
    fn tick(&self) -> bool {
        let [client, backend] = &self.handles;
        self.handover.offer(client, backend, Some(self.progress));
        let [Some(first), Some(second)] = self.progress.map(Progress::acknowledged) else {
            let is_late = self.opened_at.elapsed() >= GUEST_TIMEOUT;
            if is_late {
                [CLIENT, BACKEND].into_iter().for_each(|end| self.reset(end));
            }
            return !is_late;
        };
        // A probe also directs the backend's packets to this host, which a new host must do instead.
        if !self.handover.is_leaving() {
            send_empty(client, first - 1_usize, Some(second), false);
            send_empty(backend, second - 1_usize, Some(first), false);
        }
        true
    }

    /// Handles the removal of an end's flow.
    async fn lose(mut self, end: usize) {
        if self.handles[CLIENT].is_released {
            [CLIENT, BACKEND].into_iter().for_each(|end| self.reset(end));
        } else if self.handover.complete(self.handles.each_ref().map(|it| it.flow)) {
            let ([client, backend], deadline) = (&mut self.handles, Instant::now() + LINGER);
            while let Ok(Some(packet)) = timeout_at(deadline, backend.receive()).await {
                send(client, packet);
            }
        } else if !self.has_ended(end) {
            self.reset(1 - end);
        }
    }

    fn reset(&self, end: usize) {
        let [own, other] = [end, 1 - end].map(|it| self.progress[it].acknowledged());
        send_empty(&self.handles[end], own.unwrap_or_default(), other, true);
    }

    /// Whether the other end has acknowledged this end's FIN.
    fn has_ended(&self, end: usize) -> bool {
        self.progress[end].end.is_some_and(|it| self.progress[1 - end].acknowledged == Some(it))
    }
}

impl Progress {
    fn acknowledged(self) -> Option<TcpSeqNumber> {
        self.acknowledged.map(TcpSeqNumber)
    }

    fn record(&mut self, segment: &TcpPacket<&[u8]>) {
        if segment.ack() && self.acknowledged().is_none_or(|it| it < segment.ack_number()) {
            self.acknowledged = Some(segment.ack_number().0);
        }
        if segment.fin() {
            self.end = Some((segment.seq_number() + segment.segment_len()).0);
        }
    }
}

fn send(to: &FlowHandle, mut packet: Vec<u8>) {
    if packets::readdress(&mut packet, &to.flow).is_some() {
        to.flows().datapath().tcp_to_guest(to.flow.network, to.flow.guest_ipv4(), &packet);
    }
}

/// Sends a probe or a reset.
fn send_empty(to: &FlowHandle, sequence: TcpSeqNumber, ack: Option<TcpSeqNumber>, is_reset: bool) {
    let packet = packets::packet(&to.flow, IpProtocol::Tcp, TCP_HEADER_LEN, |buffer| {
        let mut segment = TcpPacket::new_unchecked(buffer);
        segment.set_header_len(TCP_HEADER_LEN as u8);
        segment.set_seq_number(sequence);
        segment.set_ack_number(ack.unwrap_or_default());
        segment.set_ack(ack.is_some());
        segment.set_rst(is_reset);
    });
    packet.into_iter().for_each(|packet| send(to, packet));
}
