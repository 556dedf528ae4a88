//! The table of open guest flows and their handlers.
//!
//! Guarantees:
//! - A packet reaches the handler of its flow or is dropped.
//! - No VM exceeds its budget.
//! - The flows of a removed guest are closed.
//! - When a guest migrates, its flows are returned to the caller, which announces them to the new
//!   host.

use super::budget::{Account, Budget, BudgetOwner, BudgetPermit, FlowAllowance};
use super::fragments;
use super::packets::{Flow, FlowProtocol};
use crate::datapath::Datapath;
use crate::fabric::{Fabric, FrameRoute};
use berth_model::NetworkId;
use berth_model::network::SwitchAddress;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;

/// Maximum number of UDP flows per guest address. The same limit applies to ping flows.
const DATAGRAM_FLOWS_MAX: usize = 1024;
/// Packet queue capacity of one flow: a TCP window plus some slack.
const QUEUE_CAPACITY: usize = 512;
/// A guest that no directory lists counts as gone after this long without a packet. It has then
/// missed at least two TCP keepalive probes.
pub const KEPT_ROUTE_TIMEOUT: Duration = Duration::from_secs(45);

/// Key that groups flows by protocol and by the guest's network and address.
type FlowOwner = (FlowProtocol, NetworkId, Ipv4Addr);
/// The guest's endpoint and the remote endpoint.
type FlowEnds = (SocketAddr, SocketAddr);

pub struct Flows {
    datapath: Arc<Datapath>,
    budget: Budget,
    open: Mutex<BTreeMap<FlowOwner, GuestFlows>>,
}

/// The flows of one guest.
struct GuestFlows {
    /// The guest's host, or `None` if the guest is local.
    at: Option<SwitchAddress>,
    /// Whether the fabric has a route to the guest only because of its flows.
    is_route_kept: bool,
    flows: BTreeMap<FlowEnds, OpenFlow>,
}

/// The table entry of an open flow.
struct OpenFlow {
    packets: mpsc::Sender<QueuedPacket>,
    account: Arc<Account>,
    last_used: Instant,
    /// See [`FlowHandle::keep_route`].
    keeps_route: bool,
}

/// A packet queued for its flow's handler.
struct QueuedPacket {
    packet: Vec<u8>,
    _share: BudgetPermit,
}

/// The gateway's end of a flow. Dropping it closes the flow.
pub struct FlowHandle {
    pub flow: Flow,
    pub allowance: FlowAllowance,
    flows: Arc<Flows>,
    packets: mpsc::Receiver<QueuedPacket>,
}

impl Flows {
    pub fn new(datapath: Arc<Datapath>) -> Arc<Flows> {
        Arc::new(Flows { datapath, budget: Budget::new(), open: Mutex::default() })
    }

    pub fn datapath(&self) -> &Arc<Datapath> {
        &self.datapath
    }

    /// Passes a guest's packet to the handler of its flow. Returns `false` if the flow is not open.
    pub fn deliver(&self, flow: &Flow, packet: &[u8]) -> bool {
        let mut open = self.lock();
        let of_guest = open.get_mut(&flow_owner(flow));
        let Some(found) = of_guest.and_then(|guest| guest.flows.get_mut(&ends(flow))) else {
            return false;
        };
        found.last_used = Instant::now();
        if found.packets.is_closed() {
            return false;
        }
        // A packet that exceeds the VM's budget or the flow's queue is dropped. Retransmission is
        // left to the sender.
        if let Some(share) = found.account.hold(packet.len()) {
            let _lost =
                found.packets.try_send(QueuedPacket { packet: packet.to_vec(), _share: share });
        }
        true
    }

    /// Opens a flow. Returns `None` if the flow is already open or the VM's budget is exhausted.
    /// For UDP and ping, evicts the guest's least recently used flow when the budget or the flow
    /// limit is reached.
    pub fn open(self: &Arc<Self>, flow: Flow) -> Option<FlowHandle> {
        let route = self
            .datapath
            .fabric()
            .route_to(flow.network, flow.guest_ipv4())
            .map(|(route, _)| route);
        let account = self.budget.account(budget_owner(&flow, route.as_ref()));
        let mut open = self.lock();
        let at = host(route.as_ref());
        let new = || GuestFlows { at, is_route_kept: false, flows: BTreeMap::new() };
        let guest = open.entry(flow_owner(&flow)).or_insert_with(new);
        if guest.flows.contains_key(&ends(&flow)) {
            return None;
        }
        let allowance = account.open(flow.kind);
        if flow.kind != FlowProtocol::Tcp
            && (allowance.is_none() || guest.flows.len() >= DATAGRAM_FLOWS_MAX)
        {
            let oldest = guest.flows.iter().min_by_key(|(_, open)| open.last_used);
            if let Some(oldest) = oldest.map(|(ends, _)| *ends) {
                guest.flows.remove(&oldest);
            }
        }
        let Some(allowance) = allowance else {
            if guest.flows.is_empty() {
                open.remove(&flow_owner(&flow));
            }
            return None;
        };
        let (sender, packets) = mpsc::channel(QUEUE_CAPACITY);
        let entry =
            OpenFlow { packets: sender, account, last_used: Instant::now(), keeps_route: false };
        guest.flows.insert(ends(&flow), entry);
        self.datapath.connections.fetch_add(1, Ordering::Relaxed);
        Some(FlowHandle { flow, allowance, flows: Arc::clone(self), packets })
    }

    /// Sends a packet to the guest, fragmenting it if it does not fit in a frame.
    pub fn send_to_guest(&self, flow: &Flow, packet: &[u8]) {
        let (network, to) = (flow.network, flow.guest_ipv4());
        if let Err(reason) =
            fragments::fragment(packet, |part| self.datapath.to_guest(network, to, part))
        {
            self.datapath.count_drop(reason);
        }
    }

    pub fn is_open(&self, flow: &Flow) -> bool {
        let open = self.lock();
        open.get(&flow_owner(flow)).is_some_and(|guest| guest.flows.contains_key(&ends(flow)))
    }

    /// Returns the guests that still answer on a flow that keeps its route.
    pub fn routes_in_use(&self) -> BTreeSet<(NetworkId, Ipv4Addr)> {
        let is_live = |it: &OpenFlow| it.keeps_route && it.last_used.elapsed() < KEPT_ROUTE_TIMEOUT;
        let open = self.lock();
        let guests = open.iter().filter(|(_, guest)| guest.flows.values().any(is_live));
        guests.map(|(&(_, network, address), _)| (network, address)).collect()
    }

    /// Closes a flow that another host's gateway has taken over.
    pub fn close(&self, flow: &Flow) {
        if let Some(guest) = self.lock().get_mut(&flow_owner(flow)) {
            guest.flows.remove(&ends(flow));
        }
    }

    /// Closes the flows of removed guests. Returns the flows of guests that migrated to another
    /// host, grouped by new host and network.
    pub fn follow(&self, fabric: &Fabric) -> BTreeMap<(SwitchAddress, NetworkId), Vec<Flow>> {
        let mut moved: BTreeMap<_, Vec<Flow>> = BTreeMap::new();
        self.lock().retain(|&(kind, network, address), guest| {
            let Some((route, _)) = fabric.route_to(network, address) else {
                // Keep the flows while the cell's network directory still lists the guest. A
                // migrated VM has no route for a while, because its NIC socket is removed here
                // before the directory has its new host.
                return fabric.state().directory.neighbours.contains_key(&(network, address));
            };
            let before = std::mem::replace(&mut guest.at, host(Some(&route)));
            // At the end of a migration, the new host is asked to forget the flows of a guest that
            // the directory here does not list. Announce them again if their route is kept.
            let is_kept = fabric.kept_routes().contains_key(&(network, address));
            let was_kept = std::mem::replace(&mut guest.is_route_kept, is_kept);
            if let Some(now) = guest.at.filter(|_| guest.at != before || (is_kept && !was_kept)) {
                let flows = guest.flows.keys();
                let flows = flows.map(|&(guest, remote)| Flow { kind, network, guest, remote });
                moved.entry((now, network)).or_default().extend(flows);
            }
            true
        });
        self.budget.sweep();
        moved
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<FlowOwner, GuestFlows>> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl FlowHandle {
    /// Waits for the guest's next packet. Returns `None` if the flow was closed.
    pub async fn receive(&mut self) -> Option<Vec<u8>> {
        self.packets.recv().await.map(|queued| queued.packet)
    }

    /// Returns the guest's next packet if one is already queued.
    pub fn try_receive(&mut self) -> Option<Vec<u8>> {
        self.packets.try_recv().ok().map(|queued| queued.packet)
    }

    pub fn send_to_guest(&self, packet: &[u8]) {
        self.flows.send_to_guest(&self.flow, packet);
    }

    /// Makes the flow outlast the directory's route to its guest, for as long as the guest answers.
    pub fn keep_route(&self) {
        let mut open = self.flows.lock();
        let guest = open.get_mut(&flow_owner(&self.flow));
        if let Some(entry) = guest.and_then(|guest| guest.flows.get_mut(&ends(&self.flow))) {
            entry.keeps_route = true;
        }
    }

    pub fn flows(&self) -> &Arc<Flows> {
        &self.flows
    }
}

impl Drop for FlowHandle {
    fn drop(&mut self) {
        self.packets.close();
        self.flows.datapath.connections.fetch_sub(1, Ordering::Relaxed);
        let mut open = self.flows.lock();
        let owner = flow_owner(&self.flow);
        let Some(guest) = open.get_mut(&owner) else { return };
        // If this flow was evicted, the table entry may belong to a newer flow with the same
        // addresses. Remove the entry only if its packet channel is closed.
        if guest.flows.get(&ends(&self.flow)).is_some_and(|open| open.packets.is_closed()) {
            guest.flows.remove(&ends(&self.flow));
        }
        if guest.flows.is_empty() {
            open.remove(&owner);
        }
    }
}

fn flow_owner(flow: &Flow) -> FlowOwner {
    (flow.kind, flow.network, flow.guest_ipv4())
}

fn ends(flow: &Flow) -> FlowEnds {
    (flow.guest, flow.remote)
}

/// Returns the remote host that `route` leads to, if any.
fn host(route: Option<&FrameRoute>) -> Option<SwitchAddress> {
    match route? {
        FrameRoute::Host(host) => Some(*host),
        FrameRoute::NicSocket { .. }
        | FrameRoute::Gateway
        | FrameRoute::Reply(_)
        | FrameRoute::Uplink(_) => None,
    }
}

fn budget_owner(flow: &Flow, route: Option<&FrameRoute>) -> BudgetOwner {
    match route {
        Some(FrameRoute::NicSocket { socket_id, .. }) => BudgetOwner::NicSocket(socket_id.clone()),
        Some(
            FrameRoute::Host(_)
            | FrameRoute::Gateway
            | FrameRoute::Reply(_)
            | FrameRoute::Uplink(_),
        )
        | None => BudgetOwner::Remote(flow.network, flow.guest_ipv4()),
    }
}
