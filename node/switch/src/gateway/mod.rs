//! The gateway of every network on this host. It proxies traffic between guests and the outside.
//!
//! ```text
//!  guest packet ─► known flow?                ─► tcp, udp, echo, published
//!             └─► flow of another gateway?    ─► return path ─► that host
//!             └─► new flow                    ─► rules: DNS, published port, outside, or refuse
//! ```
//!
//! Guarantees:
//! - The gateway needs no privileges and no other host.
//! - A guest that does not read stalls only that flow, and uses no more than its budget.
//! - A guest's open connections survive its migration to another host.
//!
//! There is no packet-level NAT. The gateway terminates each connection and opens its own socket.

mod budget;
mod echo;
mod flow_notices;
mod flows;
mod fragments;
mod host_addresses;
mod kernel_tcp;
mod packets;
mod pktinfo;
mod published;
mod reach;
mod return_paths;
mod rules;
mod tcp;
mod udp;

pub use flow_notices::NOTE;
pub use host_addresses::has as is_own;
pub use published::PublishOptions;
pub use reach::{AddressClass, EgressPolicy};

use super::datapath::Datapath;
use super::dns::DnsServer;
use super::fabric::Fabric;
use berth_model::NetworkId;
use berth_model::network::{PortTarget, SwitchAddress};
use flows::Flows;
use fragments::Fragments;
use packets::{Flow, FlowProtocol};
use published::Published;
use return_paths::ReturnPaths;
use rules::{FlowVerdict, GatewayRules};
use std::collections::BTreeMap;
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;
use tokio::time::Instant;

/// Grace period in which another host's gateway claims the connections of a newly arrived VM.
/// Gateways probe idle connections at a shorter interval.
const RECALL: Duration = Duration::from_secs(20);

pub struct Gateway {
    flows: Arc<Flows>,
    fragments: Fragments,
    names: Arc<DnsServer>,
    passages: ReturnPaths,
    published: Published,
    known: RwLock<GatewayView>,
    /// Allows guests to connect to loopback addresses. Only tests set this, because their servers
    /// listen there.
    loopback: bool,
}

/// The state that the gateway's decisions are based on.
struct GatewayView {
    rules: GatewayRules,
    /// When each NIC socket appeared on this host. Its VM may have run on another host before.
    plugged: BTreeMap<String, Instant>,
}

/// The source of a guest's packet.
pub enum Origin {
    /// A local VM, identified by its NIC socket id.
    Cable(String),
    /// A remote VM, whose packet another host forwarded.
    Host,
}

/// The remote end of a flow that a guest opened.
enum RemoteEnd {
    Outside,
    Published(PortTarget),
    Names(DnsQueries),
}

/// The DNS queries of one container VM.
struct DnsQueries {
    names: Arc<DnsServer>,
    wires: Arc<Datapath>,
    cable: String,
}

impl Gateway {
    pub fn new(
        wires: Arc<Datapath>,
        names: Arc<DnsServer>,
        publishing: PublishOptions,
    ) -> Arc<Gateway> {
        Gateway::with(wires, names, publishing, false)
    }

    fn with(
        wires: Arc<Datapath>,
        names: Arc<DnsServer>,
        publishing: PublishOptions,
        loopback: bool,
    ) -> Arc<Gateway> {
        let rules = GatewayRules::new(&wires.fabric(), loopback);
        let known = RwLock::new(GatewayView { rules, plugged: BTreeMap::new() });
        let flows = Flows::new(wires);
        let published = Published::new(Arc::clone(&flows), publishing);
        let (fragments, passages) = (Fragments::default(), ReturnPaths::default());
        Arc::new(Gateway { flows, fragments, names, passages, published, known, loopback })
    }

    /// Lets the host's kernel terminate new TCP connections; see [`kernel_tcp`].
    pub async fn use_kernel_tcp(&self) -> std::io::Result<()> {
        let stack = kernel_tcp::KernelStack::open(self.flows.wires()).await?;
        self.flows.kernel.get_or_init(|| stack);
        Ok(())
    }

    /// Applies a new network state: updates the listeners of published ports, closes the flows of
    /// removed guests, and announces the flows of migrated guests to their new hosts.
    pub fn follow(&self, fabric: &Fabric) {
        self.learn(fabric);
        self.fragments.follow(fabric);
        for ((host, network), flows) in self.flows.follow(fabric) {
            self.announce_flows(&host, network, &flows);
        }
        self.published.follow(fabric);
    }

    fn learn(&self, fabric: &Fabric) {
        let (rules, now) = (GatewayRules::new(fabric, self.loopback), Instant::now());
        let mut known = self.known.write().unwrap_or_else(PoisonError::into_inner);
        let cables = fabric.state().cables.keys();
        let since = |word: &String| known.plugged.get(word).copied().unwrap_or(now);
        let plugged = cables.map(|word| (word.clone(), since(word))).collect();
        *known = GatewayView { rules, plugged };
    }

    /// Handles a packet from a guest. Never blocks.
    pub fn take(&self, origin: Origin, network: NetworkId, packet: &[u8]) {
        let packet = match self.fragments.join(network, packet) {
            Ok(Some(packet)) => packet,
            Ok(None) => return,
            Err(lost) => return self.flows.wires().lose(lost),
        };
        let packet = packet.as_ref();
        let Some(flow) = Flow::sent(network, packet) else { return };
        if self.flows.hand(&flow, packet) {
            return;
        }
        match origin {
            Origin::Cable(cable) => match self.passages.host(&flow) {
                Some(host) if flow.kind == FlowProtocol::Tcp => {
                    self.flows.wires().to_gateway(&host, network, packet);
                }
                Some(host) => self.pass(&host, network, packet),
                None => self.begin(cable, flow, packet),
            },
            // This gateway owned the flow but has since closed it.
            Origin::Host => self.refuse(&flow, packet),
        }
    }

    /// Records that `host`'s gateway sent this packet to a local guest. Replies on the flow return
    /// to that host, even if the local gateway served the client before.
    pub fn passes(&self, host: &SwitchAddress, network: NetworkId, packet: &[u8]) {
        if let Some(flow) = Flow::received(network, packet) {
            self.flows.leave(&flow);
            self.passages.know(flow, host);
        }
    }

    fn pass(&self, host: &SwitchAddress, network: NetworkId, packet: &[u8]) {
        let wires = self.flows.wires();
        if let Err(lost) = fragments::cut(packet, |part| wires.to_gateway(host, network, part)) {
            wires.lose(lost);
        }
    }

    fn begin(&self, cable: String, flow: Flow, packet: &[u8]) {
        let known = self.known.read().unwrap_or_else(PoisonError::into_inner);
        if flow.kind == FlowProtocol::Tcp && !packets::is_syn(packet) {
            // The connection predates this switch or the VM's arrival. If another gateway owns it,
            // that gateway claims it within the grace period.
            if known.plugged.get(&cable).is_some_and(|since| since.elapsed() > RECALL) {
                drop(known);
                self.refuse(&flow, packet);
            }
            return;
        }
        let answer = known.rules.answer(&cable, &flow, host_addresses::has);
        drop(known);
        let far = match answer {
            FlowVerdict::Outside => RemoteEnd::Outside,
            FlowVerdict::Published(target) => RemoteEnd::Published(target),
            FlowVerdict::Names => {
                let (names, wires) = (Arc::clone(&self.names), Arc::clone(self.flows.wires()));
                RemoteEnd::Names(DnsQueries { names, wires, cable })
            }
            FlowVerdict::Pong => {
                if let Some(pong) = echo::answer(&flow, packet) {
                    self.flows.say(&flow, &pong);
                }
                return;
            }
            FlowVerdict::Refused => return self.refuse(&flow, packet),
        };
        let Some(conversation) = self.flows.open(flow) else { return self.refuse(&flow, packet) };
        self.flows.hand(&flow, packet);
        match flow.kind {
            FlowProtocol::Tcp => actix_rt::spawn(tcp::serve(conversation, far)),
            FlowProtocol::Udp => actix_rt::spawn(udp::serve(conversation, far)),
            FlowProtocol::Echo => actix_rt::spawn(echo::serve(conversation)),
        };
    }

    /// Resets a TCP connection. Packets of other protocols are dropped silently.
    fn refuse(&self, flow: &Flow, packet: &[u8]) {
        if flow.kind == FlowProtocol::Tcp {
            tcp::refuse(self.flows.wires(), flow, packet.to_vec());
        }
    }
}

impl DnsQueries {
    /// Answers a DNS query that arrived over TCP or UDP.
    async fn ask(&self, query: &[u8], stream: bool) -> Option<Vec<u8>> {
        let fabric = self.wires.fabric();
        self.names.answer(fabric.state(), &self.cable, query, stream).await
    }
}

#[cfg(test)]
mod tests;
