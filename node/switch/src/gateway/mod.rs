//! The gateway of every network on this host. It proxies traffic between guests and the outside.
//!
//! ```text
//!  guest packet ─► known flow?                ─► tcp, udp, echo, published
//!             └─► flow of another gateway?    ─► return path ─► that host
//!             └─► new flow                    ─► rules: DNS, service, port, outside, or refuse
//! ```
//!
//! Guarantees:
//! - The gateway needs no privileges and no other host.
//! - A guest that does not read stalls only that flow, and uses no more than its budget.
//! - A guest's open connections survive its migration to another host.
//!
//! The gateway terminates each connection and opens its own, except that it only translates the
//! addresses of a connection through a virtual IP.

mod balancer;
mod budget;
mod echo;
mod flow_notices;
mod flows;
mod fragments;
mod handover;
mod host_addresses;
mod packets;
mod pktinfo;
mod published;
mod reach;
mod return_paths;
mod rules;
mod tcp;
mod udp;
mod workers;

pub use budget::Limits;
pub use flow_notices::{NOTICE_ETHERTYPE, WITHDRAWAL_ETHERTYPE};
pub use handover::OFFER_ETHERTYPE;
pub use host_addresses::is_local as is_own;
pub use published::PublishOptions;
pub use reach::{AddressClass, EgressPolicy};

use super::datapath::Datapath;
use super::dns::DnsServer;
use super::fabric::services::ServiceTarget;
use super::fabric::{Fabric, MigrationRole};
use balancer::Balancer;
use berth_model::NetworkId;
use berth_model::network::{Nic, PortTarget, SwitchAddress};
use flows::Flows;
use fragments::Fragments;
use packets::{Flow, FlowProtocol};
use published::Published;
use return_paths::{FlowEnd, ReturnPaths};
use rules::{DNS_PORT, FlowVerdict, GatewayRules};
use std::collections::BTreeMap;
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;
use tokio::time::Instant;
use workers::Workers;

/// Time after a VM arrives on this host during which its unknown TCP connections are not reset, so
/// that the previous host's gateway can claim them. It exceeds the interval at which gateways probe
/// idle connections.
const CLAIM_GRACE_PERIOD: Duration = Duration::from_secs(20);

pub struct Gateway {
    flows: Arc<Flows>,
    fragments: Fragments,
    dns: Arc<DnsServer>,
    return_paths: Arc<ReturnPaths>,
    balancer: Arc<Balancer>,
    published: Published,
    workers: Arc<Workers>,
    view: RwLock<GatewayView>,
    /// Allows guests to connect to loopback addresses. Only tests set this, because their servers
    /// listen there.
    loopback: bool,
}

/// The state from which the gateway decides whether to accept a new flow.
struct GatewayView {
    rules: GatewayRules,
    /// When each NIC socket appeared on this host. Its VM may have run on another host before.
    attached_at: BTreeMap<String, Instant>,
}

/// The source of a guest's packet.
pub enum Origin {
    /// A local VM, identified by its NIC socket id.
    NicSocket(String),
    /// A remote VM, whose packet another host forwarded.
    Host,
}

/// The remote end of a flow that a guest opened.
enum RemoteEnd {
    Outside,
    Published(PortTarget),
    Service(Arc<Balancer>, ServiceTarget),
    Dns(DnsQueries),
}

/// The DNS queries of one container VM.
struct DnsQueries {
    dns: Arc<DnsServer>,
    datapath: Arc<Datapath>,
    socket_id: String,
}

impl Gateway {
    pub fn new(
        datapath: Arc<Datapath>,
        dns: Arc<DnsServer>,
        publishing: PublishOptions,
        limits: Limits,
    ) -> Arc<Gateway> {
        Gateway::with(datapath, dns, publishing, limits, false)
    }

    fn with(
        datapath: Arc<Datapath>,
        dns: Arc<DnsServer>,
        publishing: PublishOptions,
        limits: Limits,
        loopback: bool,
    ) -> Arc<Gateway> {
        let rules = GatewayRules::new(&datapath.fabric(), loopback);
        let view = RwLock::new(GatewayView { rules, attached_at: BTreeMap::new() });
        let flows = Flows::new(datapath, limits);
        let (fragments, return_paths) = (Fragments::default(), Arc::new(ReturnPaths::default()));
        let balancer = Balancer::new(Arc::clone(&flows), Arc::clone(&return_paths));
        let workers = Arc::new(Workers::start(limits.threads));
        let published = Published::new(
            Arc::clone(&flows),
            Arc::clone(&balancer),
            Arc::clone(&workers),
            publishing,
        );
        Arc::new(Gateway {
            flows,
            fragments,
            dns,
            return_paths,
            balancer,
            published,
            workers,
            view,
            loopback,
        })
    }

    /// Adds the routes that open connections need to the datapath's next fabric.
    pub fn keep_routes(&self, next: &mut Fabric) {
        next.keep_routes(&self.flows.datapath().fabric(), self.flows.routes_in_use());
    }

    /// Whether the fabric has a kept route that no connection needs any more.
    pub fn has_unused_routes(&self) -> bool {
        let (fabric, in_use) = (self.flows.datapath().fabric(), self.flows.routes_in_use());
        fabric.kept_routes().keys().any(|guest| !in_use.contains(guest))
    }

    /// Applies a new network state: updates the listeners of published ports, closes the flows of
    /// removed guests, and announces the flows of migrated guests to their new hosts.
    pub fn follow(&self, fabric: &Fabric) {
        self.update_view(fabric);
        self.fragments.follow(fabric);
        for ((host, network), flows) in self.flows.follow(fabric) {
            flow_notices::announce(self.flows.datapath(), &host, network, &flows);
        }
        self.balancer.follow(fabric.services());
        self.published.follow(fabric);
    }

    /// Stops serving published ports on a drained host, and closes its flows. See [`Flows::release`].
    pub fn release(&self) -> (u64, u64) {
        self.flows.release(self.published.withdraw())
    }

    /// Serves published ports again after [`Gateway::release`].
    pub fn resume(&self) {
        self.published.resume(&self.flows.datapath().fabric());
    }

    fn update_view(&self, fabric: &Fabric) {
        let (rules, now) = (GatewayRules::new(fabric, self.loopback), Instant::now());
        let mut view = self.view.write().unwrap_or_else(PoisonError::into_inner);
        let is_attached = |id: &&String| fabric.migration_role(id) != Some(MigrationRole::Standby);
        let socket_ids = fabric.state().cables.keys().filter(is_attached);
        let since = |socket_id: &String| view.attached_at.get(socket_id).copied().unwrap_or(now);
        let attached_at =
            socket_ids.map(|socket_id| (socket_id.clone(), since(socket_id))).collect();
        *view = GatewayView { rules, attached_at };
    }

    /// Handles a packet from a guest. Never blocks.
    pub fn receive(&self, origin: Origin, network: NetworkId, packet: &[u8]) {
        let packet = match self.fragments.reassemble(network, packet) {
            Ok(Some(packet)) => packet,
            Ok(None) => return,
            Err(reason) => return self.flows.datapath().count_drop(reason),
        };
        let packet = packet.as_ref();
        let Some(flow) = Flow::sent(network, packet) else { return };
        if self.flows.deliver(&flow, packet) {
            return;
        }
        match origin {
            Origin::NicSocket(socket_id) => match self.return_path(&socket_id, &flow, packet) {
                Some(host) if flow.kind == FlowProtocol::Tcp => {
                    self.return_paths.track(&flow, FlowEnd::Guest, packet);
                    self.flows.datapath().to_gateway(&host, network, packet);
                }
                Some(host) => self.forward_to_host(&host, network, packet),
                None => self.open_flow(socket_id, flow, packet),
            },
            // The flow has just moved to another gateway, to which the sender will repeat the packet.
            Origin::Host if self.return_paths.holder(&flow).is_some() => {}
            // Another host forwards a packet only if this gateway owned its flow. The flow has
            // since been closed, so refuse the packet.
            Origin::Host => self.refuse(&flow, packet),
        }
    }

    /// Records that `host`'s gateway sent this packet to a local guest. The guest's replies on this
    /// flow then go to that host, even if the local gateway handled the flow before.
    pub fn record_return_path(&self, host: &SwitchAddress, network: NetworkId, packet: &[u8]) {
        if let Some(flow) = Flow::received(network, packet).filter(|it| self.flows.give_up(it)) {
            self.return_paths.record_inbound(flow, host);
            self.return_paths.track(&flow, FlowEnd::Gateway, packet);
        }
    }

    /// Whether `host`'s gateway opens or resets a connection to a local backend, with addresses and
    /// ports that another gateway is using. Gateways choose source ports independently, so such a
    /// packet must be dropped. The sender then tries another port.
    pub fn is_collision(&self, host: &SwitchAddress, network: NetworkId, packet: &[u8]) -> bool {
        if !packets::segment(packet).is_some_and(|it| it.rst() || (it.syn() && !it.ack())) {
            return false;
        }
        let Some(flow) = Flow::received(network, packet) else { return false };
        let fabric = self.flows.datapath().fabric();
        fabric.services().is_local_backend(network, flow.guest_ipv4())
            && (self.flows.is_open(&flow)
                || self.return_paths.holder(&flow).is_some_and(|holder| holder != *host))
    }

    /// Forgets the flows of a local NIC that `host`'s gateway has closed.
    pub fn forget_return_paths(&self, host: &SwitchAddress, nic: &Nic) {
        self.return_paths.forget(host, nic);
    }

    /// Returns the host that must receive a local guest's packet. Just after a migration, that is
    /// the source if the flow's host may not know of the migration, or if the flow is unknown and
    /// may be older than the migration.
    fn return_path(&self, socket_id: &str, flow: &Flow, packet: &[u8]) -> Option<SwitchAddress> {
        let known = self.return_paths.host(flow);
        let source = self.flows.datapath().migrations.relay(socket_id, known.as_ref());
        if known.is_some() {
            return source.or(known);
        }
        let is_new = match flow.kind {
            FlowProtocol::Tcp => packets::is_syn(packet),
            FlowProtocol::Udp => flow.remote.port() == DNS_PORT,
            FlowProtocol::Echo => true,
        };
        source.filter(|_| !is_new).inspect(|source| self.return_paths.record(*flow, source))
    }

    fn forward_to_host(&self, host: &SwitchAddress, network: NetworkId, packet: &[u8]) {
        let datapath = self.flows.datapath();
        if let Err(reason) =
            fragments::fragment(packet, |part| datapath.to_gateway(host, network, part))
        {
            datapath.count_drop(reason);
        }
    }

    fn open_flow(&self, socket_id: String, flow: Flow, packet: &[u8]) {
        let view = self.view.read().unwrap_or_else(PoisonError::into_inner);
        if flow.kind == FlowProtocol::Tcp && !packets::is_syn(packet) {
            // A non-SYN packet belongs to a connection opened before this switch started or the VM
            // migrated here. Reset the connection only after the grace period in which another
            // host's gateway can claim it.
            if view
                .attached_at
                .get(&socket_id)
                .is_some_and(|since| since.elapsed() > CLAIM_GRACE_PERIOD)
            {
                drop(view);
                self.refuse(&flow, packet);
            }
            return;
        }
        let verdict = view.rules.decide(&socket_id, &flow, host_addresses::is_local);
        drop(view);
        let remote = match verdict {
            FlowVerdict::Outside => RemoteEnd::Outside,
            FlowVerdict::Published(target) => RemoteEnd::Published(target),
            FlowVerdict::Service(target) => RemoteEnd::Service(Arc::clone(&self.balancer), target),
            FlowVerdict::Dns => {
                let (dns, datapath) = (Arc::clone(&self.dns), Arc::clone(self.flows.datapath()));
                RemoteEnd::Dns(DnsQueries { dns, datapath, socket_id })
            }
            FlowVerdict::Pong => {
                if let Some(pong) = echo::answer(&flow, packet) {
                    self.flows.send_to_guest(&flow, &pong);
                }
                return;
            }
            FlowVerdict::Refused => return self.refuse(&flow, packet),
        };
        let Some(mut handle) = self.flows.open(flow) else { return self.refuse(&flow, packet) };
        handle.mark_outgoing();
        if flow.kind == FlowProtocol::Tcp || matches!(remote, RemoteEnd::Service(..)) {
            handle.keep_route();
        }
        self.flows.deliver(&flow, packet);
        match flow.kind {
            // A connection to a service stays on this thread, which also handles its handover.
            FlowProtocol::Tcp if matches!(remote, RemoteEnd::Service(..)) => {
                drop(actix_rt::spawn(tcp::serve(handle, remote)));
            }
            FlowProtocol::Tcp => self.workers.spawn(move || tcp::serve(handle, remote)),
            FlowProtocol::Udp => drop(actix_rt::spawn(udp::serve(handle, remote))),
            FlowProtocol::Echo => drop(actix_rt::spawn(echo::serve(handle))),
        }
    }

    /// Resets a TCP connection. Packets of other protocols are dropped silently.
    fn refuse(&self, flow: &Flow, packet: &[u8]) {
        if flow.kind == FlowProtocol::Tcp {
            tcp::refuse(self.flows.datapath(), flow, packet.to_vec());
        }
    }
}

impl DnsQueries {
    /// Answers a DNS query that arrived over TCP or UDP.
    async fn resolve(&self, query: &[u8], over_tcp: bool) -> Option<Vec<u8>> {
        let fabric = self.datapath.fabric();
        self.dns.answer(fabric.state(), &self.socket_id, query, over_tcp).await
    }
}

#[cfg(test)]
mod tests;
