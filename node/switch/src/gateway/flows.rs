//! The table of open guest flows and their handlers.
//!
//! Guarantees:
//! - A packet reaches the handler of its flow or is dropped.
//! - No VM exceeds its budget.
//! - The flows of a removed guest are closed.
//! - When a guest migrates, its flows are returned to the caller, which announces them to the new
//!   host.

use super::budget::{Account, Budget, BudgetOwner, BudgetPermit, FlowAllowance, Limits};
use super::packets::{Flow, FlowProtocol};
use super::{flow_notices, fragments};
use crate::datapath::Datapath;
use crate::fabric::{DropReason, Fabric, FrameRoute};
use berth_model::NetworkId;
use berth_model::network::SwitchAddress;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

/// Maximum number of UDP flows per guest address. The same limit applies to ping flows.
const DATAGRAM_FLOWS_MAX: usize = 1024;
/// Packet queue capacity of one flow: a TCP window plus some slack.
const QUEUE_CAPACITY: usize = 512;
/// A guest that no directory lists counts as gone after this long without a packet. It has then
/// missed at least two TCP keepalive probes.
pub const KEPT_ROUTE_TIMEOUT: Duration = Duration::from_secs(45);
/// A drained host waits this long after a guest's move for the new host to take over its flows, and
/// as long for outside clients to finish.
pub const HANDOVER_TIMEOUT: Duration = Duration::from_secs(10);
/// A remote guest's datagram is answered with a flow notice at most this often.
const ANNOUNCE_PERIOD: Duration = Duration::from_secs(5);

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
    at: watch::Sender<Option<SwitchAddress>>,
    moved_at: Option<Instant>,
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
    /// See [`FlowHandle::stay_with`].
    client: Option<Ipv4Addr>,
    has_received: bool,
    /// See [`FlowHandle::mark_outgoing`].
    is_outgoing: bool,
    /// See [`FlowHandle::mark_relayed`].
    is_relayed: bool,
    /// See [`FlowHandle::mark_movable`].
    is_movable: bool,
    announced_at: Instant,
}

/// A packet queued for its flow's handler.
struct QueuedPacket {
    /// Empty if [`Flows::release`] has closed the flow.
    packet: Vec<u8>,
    _share: BudgetPermit,
}

/// The gateway's end of a flow. Dropping it closes the flow.
pub struct FlowHandle {
    pub flow: Flow,
    pub allowance: FlowAllowance,
    flows: Arc<Flows>,
    packets: mpsc::Receiver<QueuedPacket>,
    /// The guest's host, or `None` while the guest is local.
    pub guest_host: watch::Receiver<Option<SwitchAddress>>,
    /// Whether [`Flows::release`] has closed the flow, so that its guest must be reset.
    pub is_released: bool,
    is_outgoing: bool,
}

impl Flows {
    pub fn new(datapath: Arc<Datapath>, limits: Limits) -> Arc<Flows> {
        Arc::new(Flows { datapath, budget: Budget::new(limits), open: Mutex::default() })
    }

    pub fn datapath(&self) -> &Arc<Datapath> {
        &self.datapath
    }

    /// Passes a guest's packet to the handler of its flow. Returns `false` if the flow is not open.
    pub fn deliver(&self, flow: &Flow, packet: &[u8]) -> bool {
        let mut open = self.lock();
        let Some(guest) = open.get_mut(&flow_owner(flow)) else { return false };
        let Some(found) = guest.flows.get_mut(&ends(flow)) else { return false };
        (found.last_used, found.has_received) = (Instant::now(), true);
        if found.packets.is_closed() {
            return false;
        }
        // Datagrams need no answer, so the guest's host has no other sign that this gateway is alive.
        if flow.kind == FlowProtocol::Udp
            && found.last_used - found.announced_at >= ANNOUNCE_PERIOD
            && let Some(host) = *guest.at.borrow()
        {
            found.announced_at = found.last_used;
            flow_notices::announce(&self.datapath, &host, flow.network, &[*flow]);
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
        let at = || watch::Sender::new(host(route.as_ref()));
        let new = || GuestFlows {
            at: at(),
            moved_at: None,
            is_route_kept: false,
            flows: BTreeMap::new(),
        };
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
            self.datapath.count_drop(DropReason::ConnectionLimit);
            if guest.flows.is_empty() {
                open.remove(&flow_owner(&flow));
            }
            return None;
        };
        let (sender, packets) = mpsc::channel(QUEUE_CAPACITY);
        let entry = OpenFlow {
            packets: sender,
            account,
            last_used: Instant::now(),
            keeps_route: false,
            client: None,
            has_received: false,
            is_outgoing: false,
            is_relayed: false,
            is_movable: false,
            announced_at: Instant::now(),
        };
        guest.flows.insert(ends(&flow), entry);
        self.datapath.connections.fetch_add(1, Ordering::Relaxed);
        let (flows, guest_host) = (Arc::clone(self), guest.at.subscribe());
        Some(FlowHandle {
            flow,
            allowance,
            flows,
            packets,
            guest_host,
            is_released: false,
            is_outgoing: false,
        })
    }

    /// Opens the first of `candidates` that is not open yet.
    pub fn open_unused(
        self: &Arc<Self>,
        candidates: impl Iterator<Item = Flow>,
    ) -> Option<FlowHandle> {
        for flow in candidates.filter(|flow| !self.is_open(flow)) {
            let handle = self.open(flow);
            // Another thread may just have opened the same flow.
            if handle.is_some() || !self.is_open(&flow) {
                return handle;
            }
        }
        self.datapath.count_drop(DropReason::ConnectionLimit);
        None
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

    /// Whether the flow is open, and its guest has sent a packet.
    pub fn has_received(&self, flow: &Flow) -> bool {
        self.with_entry(flow, |entry| entry.has_received).unwrap_or(false)
    }

    /// Returns the guests that still answer on a flow that keeps its route.
    pub fn routes_in_use(&self) -> BTreeSet<(NetworkId, Ipv4Addr)> {
        let is_live = |it: &OpenFlow| it.keeps_route && it.last_used.elapsed() < KEPT_ROUTE_TIMEOUT;
        let open = self.lock();
        let guests = open.iter().filter(|(_, guest)| guest.flows.values().any(is_live));
        guests.map(|(&(_, network, address), _)| (network, address)).collect()
    }

    /// Closes a flow that another host's gateway claims. Returns `false` if the flow stays here.
    pub fn give_up(&self, flow: &Flow) -> bool {
        let Some(client) = self.with_entry(flow, |entry| entry.client) else { return true };
        let route = client.and_then(|client| self.datapath.fabric().route_to(flow.network, client));
        if matches!(route, Some((FrameRoute::NicSocket { .. }, _))) {
            return false;
        }
        if let Some(guest) = self.lock().get_mut(&flow_owner(flow)) {
            guest.flows.remove(&ends(flow));
        }
        true
    }

    /// Closes the flows that guests opened before they left this host, and also the flows of outside
    /// clients if the listeners were closed at `withdrawn_at`. Returns the number of TCP connections among
    /// them, and the number of flows that stay because they may still move or finish.
    pub fn release(&self, withdrawn_at: Option<Instant>) -> (u64, u64) {
        let may_finish = withdrawn_at.is_some_and(|it| it.elapsed() < HANDOVER_TIMEOUT);
        let (fabric, mut reset, mut moving) = (self.datapath.fabric(), 0, 0);
        for (&(kind, network, address), guest) in self.lock().iter_mut() {
            if matches!(fabric.route_to(network, address), Some((FrameRoute::NicSocket { .. }, _)))
            {
                continue;
            }
            let is_recent =
                guest.moved_at.get_or_insert_with(Instant::now).elapsed() < HANDOVER_TIMEOUT;
            guest.flows.retain(|_, flow| {
                let is_incoming = flow.is_relayed && !flow.is_outgoing && withdrawn_at.is_some();
                let is_moving = flow.is_movable && is_recent || is_incoming && may_finish;
                moving += u64::from(is_moving);
                if is_moving || !(flow.is_outgoing || is_incoming) {
                    return true;
                }
                reset += u64::from(kind == FlowProtocol::Tcp);
                if let Some(share) = flow.account.hold(0) {
                    let _full =
                        flow.packets.try_send(QueuedPacket { packet: Vec::new(), _share: share });
                }
                false
            });
        }
        (reset, moving)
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
            let at = host(Some(&route));
            let has_moved = guest.at.send_if_modified(|known| std::mem::replace(known, at) != at);
            guest.moved_at = if has_moved { Some(Instant::now()) } else { guest.moved_at };
            // At the end of a migration, the new host is asked to forget the flows of a guest that
            // the directory here does not list. Announce them again if their route is kept.
            let is_kept = fabric.kept_routes().contains_key(&(network, address));
            let was_kept = std::mem::replace(&mut guest.is_route_kept, is_kept);
            if let Some(now) = at.filter(|_| has_moved || (is_kept && !was_kept)) {
                let flows = guest.flows.keys();
                let flows = flows.map(|&(guest, remote)| Flow { kind, network, guest, remote });
                moved.entry((now, network)).or_default().extend(flows);
            }
            true
        });
        self.budget.sweep();
        moved
    }

    fn with_entry<T>(&self, flow: &Flow, access: impl FnOnce(&mut OpenFlow) -> T) -> Option<T> {
        self.lock().get_mut(&flow_owner(flow))?.flows.get_mut(&ends(flow)).map(access)
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<FlowOwner, GuestFlows>> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl FlowHandle {
    /// Waits for the guest's next packet. Returns `None` if the flow was closed.
    pub async fn receive(&mut self) -> Option<Vec<u8>> {
        let queued = self.packets.recv().await?;
        self.unpack(queued)
    }

    /// Returns the guest's next packet if one is already queued.
    pub fn try_receive(&mut self) -> Option<Vec<u8>> {
        let queued = self.packets.try_recv().ok()?;
        self.unpack(queued)
    }

    fn unpack(&mut self, queued: QueuedPacket) -> Option<Vec<u8>> {
        self.is_released = queued.packet.is_empty();
        (!self.is_released).then_some(queued.packet)
    }

    pub fn send_to_guest(&self, packet: &[u8]) {
        self.flows.send_to_guest(&self.flow, packet);
    }

    /// Makes the flow outlast the directory's route to its guest, for as long as the guest answers.
    pub fn keep_route(&self) {
        self.flows.with_entry(&self.flow, |entry| entry.keeps_route = true);
    }

    /// Keeps other gateways from taking the flow over while the guest `client` is on this host.
    pub fn stay_with(&self, client: Ipv4Addr) {
        self.flows.with_entry(&self.flow, |entry| entry.client = Some(client));
    }

    /// Records that the flow is offered to its guest's new host after a migration.
    pub fn mark_movable(&self) {
        self.flows.with_entry(&self.flow, |entry| entry.is_movable = true);
    }

    /// Records that the flow's other end is a socket of this host.
    pub fn mark_relayed(&self) {
        self.flows.with_entry(&self.flow, |entry| entry.is_relayed = true);
    }

    /// Records that the guest has opened the flow.
    pub fn mark_outgoing(&mut self) {
        self.is_outgoing = true;
        self.flows.with_entry(&self.flow, |entry| entry.is_outgoing = true);
    }

    pub fn flows(&self) -> &Arc<Flows> {
        &self.flows
    }
}

impl Drop for FlowHandle {
    fn drop(&mut self) {
        self.packets.close();
        // No reset exists for UDP, so the guest's host would keep sending the datagrams here.
        if let Some(host) = self
            .guest_host
            .borrow()
            .filter(|_| self.is_outgoing && self.flow.kind == FlowProtocol::Udp)
        {
            flow_notices::withdraw(&self.flows.datapath, &host, self.flow);
        }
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
