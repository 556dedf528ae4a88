//! Moves a flow through a virtual IP to the gateway of its client's new host.
//!
//! ```text
//!  old gateway ── offer, repeated ──► new gateway: opens both flows, and sends to the backend
//!  old gateway ◄─── flow notice ───── new gateway, once the backend has answered
//! ```
//!
//! The old gateway relays until the notice arrives, and so for ever if the new one is of an earlier
//! release. The gateway of the client's host does not give the flows up again.

use super::balancer::Balancer;
use super::flows::FlowHandle;
use super::packets::{Flow, FlowProtocol};
use super::tcp::translation::{Progress, Translation};
use super::{Gateway, flow_notices, udp};
use crate::fabric::FrameRoute;
use berth_model::NetworkId;
use berth_model::network::{MTU, SwitchAddress};
use berth_wire::codec;
use serde::{Deserialize, Serialize};
use std::net::SocketAddrV4;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, Sleep, sleep};

/// EtherType of the frames that carry an [`Offer`].
pub const OFFER_ETHERTYPE: u16 = 0x88b6;
/// The interval between ticks after a move. It doubles up to [`super::tcp::KEEP_ALIVE`].
const DELAY_MIN: Duration = Duration::from_millis(250);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Offer {
    client: SocketAddrV4,
    service: SocketAddrV4,
    backend: SocketAddrV4,
    /// The backend sees this port of the virtual IP as the source.
    source_port: u16,
    /// The state of the client and of the backend. `None` for UDP.
    tcp: Option<[Progress; 2]>,
}

/// Follows the client of one flow through a virtual IP.
pub struct Handover {
    balancer: Arc<Balancer>,
    /// The client's host, or `None` while the client is local.
    host: watch::Receiver<Option<SwitchAddress>>,
    delay: Duration,
    timer: Pin<Box<Sleep>>,
}

impl Handover {
    pub fn new(balancer: Arc<Balancer>, client: &FlowHandle) -> Handover {
        client.mark_movable();
        let (host, delay) = (client.guest_host.clone(), super::tcp::KEEP_ALIVE);
        let mut handover = Handover { balancer, host, delay, timer: Box::pin(sleep(delay)) };
        if handover.host().is_some() {
            handover.restart();
        }
        handover
    }

    /// Ticks now, and then at short intervals.
    pub fn restart(&mut self) {
        self.host.mark_changed();
    }

    /// Waits for a move of the client, or for the next interval. Cancellation-safe.
    pub async fn tick(&mut self) {
        self.delay = tokio::select! {
            () = &mut self.timer => super::tcp::KEEP_ALIVE.min(2 * self.delay),
            Ok(()) = self.host.changed() => DELAY_MIN,
        };
        self.timer.as_mut().reset(Instant::now() + self.delay);
    }

    /// Whether the client has just left this host.
    pub fn is_leaving(&self) -> bool {
        self.host().is_some() && self.delay < super::tcp::KEEP_ALIVE
    }

    /// Offers the flows to the client's host, unless that is this host.
    pub fn offer(&self, client: &FlowHandle, backend: &FlowHandle, tcp: Option<[Progress; 2]>) {
        if let Some(host) = self.host()
            && let Some(offer) = Offer::of(&client.flow, &backend.flow, tcp)
        {
            let frame = flow_notices::frame(OFFER_ETHERTYPE, &codec::encode(&offer));
            client.flows().datapath().to_host(&host, client.flow.network, frame);
        }
    }

    /// Whether the client's new host has taken either flow. If so, both count as that host's.
    pub fn complete(&self, flows: [Flow; 2]) -> bool {
        let paths = self.balancer.return_paths();
        let holder = flows.iter().find_map(|flow| paths.holder(flow));
        let Some(holder) = holder.filter(|_| self.host().is_some()) else { return false };
        flows.into_iter().for_each(|flow| paths.record(flow, &holder));
        true
    }

    fn host(&self) -> Option<SwitchAddress> {
        *self.host.borrow()
    }
}

impl Offer {
    fn of(client: &Flow, backend: &Flow, tcp: Option<[Progress; 2]>) -> Option<Offer> {
        let ipv4 = |address| match address {
            std::net::SocketAddr::V4(address) => Some(address),
            std::net::SocketAddr::V6(_) => None,
        };
        Some(Offer {
            client: ipv4(client.guest)?,
            service: ipv4(client.remote)?,
            backend: ipv4(backend.guest)?,
            source_port: backend.remote.port(),
            tcp,
        })
    }

    fn read(payload: &[u8]) -> Option<Offer> {
        codec::decode(payload, usize::from(MTU)).ok()
    }

    /// The flows of the client and of the backend.
    fn flows(&self, network: NetworkId) -> [Flow; 2] {
        let kind = if self.tcp.is_some() { FlowProtocol::Tcp } else { FlowProtocol::Udp };
        let source = SocketAddrV4::new(*self.service.ip(), self.source_port);
        [(self.client, self.service), (self.backend, source)].map(|(guest, remote)| Flow {
            kind,
            network,
            guest: guest.into(),
            remote: remote.into(),
        })
    }
}

impl Gateway {
    /// Takes over the flows that `host`'s gateway offers, if their client is here. Never blocks.
    pub fn receive_offer(&self, host: &SwitchAddress, network: NetworkId, payload: &[u8]) {
        let Some(offer) = Offer::read(payload) else { return };
        let (flows, fabric) = (offer.flows(network), self.flows.datapath().fabric());
        let routes = flows.map(|flow| fabric.route_to(network, flow.guest_ipv4()));
        let [Some((FrameRoute::NicSocket { .. }, _)), Some(_)] = routes else {
            return;
        };
        if !self.flows.is_open(&flows[0]) {
            let [Some(mut client), Some(backend)] = flows.map(|flow| self.flows.open(flow)) else {
                return;
            };
            for handle in [&client, &backend] {
                handle.keep_route();
                handle.stay_with(*offer.client.ip());
                self.return_paths.remove(&handle.flow);
            }
            client.mark_outgoing();
            let balancer = Arc::clone(&self.balancer);
            if let Some(progress) = offer.tcp {
                let translation = Translation::resume(balancer, [client, backend], progress, *host);
                actix_rt::spawn(translation.run());
                return;
            }
            actix_rt::spawn(udp::resume(balancer, client, backend));
        }
        if offer.tcp.is_none() {
            flow_notices::announce(self.flows.datapath(), host, network, &flows);
        } else if self.flows.has_received(&flows[1]) {
            flow_notices::announce(self.flows.datapath(), host, network, &flows[..1]);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arbitrary_offers_are_parsed_or_ignored() {
        let [client, service, backend] =
            ["172.18.0.2:40000", "172.18.0.100:80", "172.18.0.3:80"].map(|it| it.parse().unwrap());
        let tcp = Some([Progress::default(); 2]);
        let offer = Offer { client, service, backend, source_port: 2000, tcp };
        assert_eq!(Offer::read(&codec::encode(&offer)), Some(offer));
        berth_fuzz::Fuzz::new([codec::encode(&offer)]).run(|input| {
            Offer::read(input).map(|it| it.flows(NetworkId::from_bytes([1; 32]))).ok_or("nothing")
        });
    }
}
