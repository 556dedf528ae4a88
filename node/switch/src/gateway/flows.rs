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
use super::kernel_tcp::KernelStack;
use super::packets::{Flow, FlowProtocol};
use crate::datapath::Datapath;
use crate::fabric::{Fabric, FrameRoute};
use berth_model::NetworkId;
use berth_model::network::SwitchAddress;
use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use tokio::sync::mpsc;
use tokio::time::Instant;

/// Maximum number of UDP flows per guest address. The same limit applies to ping flows.
const PAIRS_MAX: usize = 1024;
/// Packet queue capacity of one flow: a TCP window plus some slack.
const WAITING_MAX: usize = 512;

/// A guest's address and protocol.
type FlowOwner = (FlowProtocol, NetworkId, Ipv4Addr);
/// The guest's endpoint and the remote endpoint.
type FlowEnds = (SocketAddr, SocketAddr);

pub struct Flows {
    wires: Arc<Datapath>,
    budget: Budget,
    pub kernel: OnceLock<Arc<KernelStack>>,
    open: Mutex<BTreeMap<FlowOwner, GuestFlows>>,
}

/// The flows of one guest.
struct GuestFlows {
    /// The guest's host, or `None` if the guest is local.
    at: Option<SwitchAddress>,
    flows: BTreeMap<FlowEnds, OpenFlow>,
}

/// The table entry of an open flow.
struct OpenFlow {
    packets: mpsc::Sender<QueuedPacket>,
    account: Arc<Account>,
    used: Instant,
}

/// A packet queued for its flow's handler.
struct QueuedPacket {
    packet: Vec<u8>,
    _share: BudgetPermit,
}

/// The gateway's end of a flow. Dropping it closes the flow.
pub struct FlowHandle {
    pub flow: Flow,
    pub room: FlowAllowance,
    flows: Arc<Flows>,
    packets: mpsc::Receiver<QueuedPacket>,
}

impl Flows {
    pub fn new(wires: Arc<Datapath>) -> Arc<Flows> {
        Arc::new(Flows {
            wires,
            budget: Budget::new(),
            kernel: OnceLock::new(),
            open: Mutex::default(),
        })
    }

    pub fn wires(&self) -> &Arc<Datapath> {
        &self.wires
    }

    /// The kernel's TCP stack, unless the guest is on this host and has the driver `switch`.
    pub fn kernel_stack(&self, flow: &Flow) -> Option<Arc<KernelStack>> {
        let route = self.wires.fabric().way_to(flow.network, flow.holder());
        let in_user_space = matches!(route, Some((FrameRoute::Cable { word, .. }, _)) if self.wires.is_in_user_space(&word));
        self.kernel.get().filter(|_| !in_user_space).cloned()
    }

    /// Passes a guest's packet to the handler of its flow. Returns `false` if the flow is not open.
    pub fn hand(&self, flow: &Flow, packet: &[u8]) -> bool {
        let mut open = self.lock();
        let of_guest = open.get_mut(&flow_owner(flow));
        let Some(found) = of_guest.and_then(|guest| guest.flows.get_mut(&ends(flow))) else {
            return false;
        };
        found.used = Instant::now();
        if found.packets.is_closed() {
            return false;
        }
        // A packet that does not fit is dropped. Retransmission is left to the sender.
        if let Some(share) = found.account.hold(packet.len()) {
            let _lost =
                found.packets.try_send(QueuedPacket { packet: packet.to_vec(), _share: share });
        }
        true
    }

    /// Returns `None` if the flow is already open or the VM's budget is exhausted. For protocols
    /// other than TCP, the least recently used flow is evicted.
    pub fn open(self: &Arc<Self>, flow: Flow) -> Option<FlowHandle> {
        let way = self.wires.fabric().way_to(flow.network, flow.holder()).map(|(way, _)| way);
        let account = self.budget.account(budget_owner(&flow, way.as_ref()));
        let mut open = self.lock();
        let new = || GuestFlows { at: host(way.as_ref()), flows: BTreeMap::new() };
        let guest = open.entry(flow_owner(&flow)).or_insert_with(new);
        if guest.flows.contains_key(&ends(&flow)) {
            return None;
        }
        let room = account.open(flow.kind);
        if flow.kind != FlowProtocol::Tcp && (room.is_none() || guest.flows.len() >= PAIRS_MAX) {
            let least = guest.flows.iter().min_by_key(|(_, open)| open.used);
            if let Some(least) = least.map(|(ends, _)| *ends) {
                guest.flows.remove(&least);
            }
        }
        let Some(room) = room else {
            if guest.flows.is_empty() {
                open.remove(&flow_owner(&flow));
            }
            return None;
        };
        let (sender, packets) = mpsc::channel(WAITING_MAX);
        guest
            .flows
            .insert(ends(&flow), OpenFlow { packets: sender, account, used: Instant::now() });
        self.wires.connections.fetch_add(1, Ordering::Relaxed);
        Some(FlowHandle { flow, room, flows: Arc::clone(self), packets })
    }

    /// Sends a packet to the guest, fragmenting it if it does not fit in a frame.
    pub fn say(&self, flow: &Flow, packet: &[u8]) {
        let (network, to) = (flow.network, flow.holder());
        if let Err(lost) = fragments::cut(packet, |part| self.wires.to_guest(network, to, part)) {
            self.wires.lose(lost);
        }
    }

    /// Closes a flow that another host's gateway has taken over.
    pub fn leave(&self, flow: &Flow) {
        if let Some(guest) = self.lock().get_mut(&flow_owner(flow)) {
            guest.flows.remove(&ends(flow));
        }
    }

    /// Closes the flows of removed guests. Returns the flows of guests that migrated to another
    /// host, grouped by new host and network.
    pub fn follow(&self, fabric: &Fabric) -> BTreeMap<(SwitchAddress, NetworkId), Vec<Flow>> {
        let mut moved: BTreeMap<_, Vec<Flow>> = BTreeMap::new();
        self.lock().retain(|&(kind, network, address), guest| {
            let Some((way, _)) = fabric.way_to(network, address) else {
                // A migrated VM loses its NIC socket here before the directory has its new
                // location.
                return fabric.state().directory.neighbours.contains_key(&(network, address));
            };
            let before = std::mem::replace(&mut guest.at, host(Some(&way)));
            if let Some(now) = guest.at.filter(|_| guest.at != before) {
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
    pub async fn hear(&mut self) -> Option<Vec<u8>> {
        self.packets.recv().await.map(|waiting| waiting.packet)
    }

    /// Returns the guest's next packet if one is already queued.
    pub fn heard(&mut self) -> Option<Vec<u8>> {
        self.packets.try_recv().ok().map(|waiting| waiting.packet)
    }

    pub fn say(&self, packet: &[u8]) {
        self.flows.say(&self.flow, packet);
    }

    pub fn flows(&self) -> &Arc<Flows> {
        &self.flows
    }
}

impl Drop for FlowHandle {
    fn drop(&mut self) {
        self.packets.close();
        self.flows.wires.connections.fetch_sub(1, Ordering::Relaxed);
        let mut open = self.flows.lock();
        let holder = flow_owner(&self.flow);
        let Some(guest) = open.get_mut(&holder) else { return };
        // If this flow was evicted, a newer flow may have the same endpoints.
        if guest.flows.get(&ends(&self.flow)).is_some_and(|open| open.packets.is_closed()) {
            guest.flows.remove(&ends(&self.flow));
        }
        if guest.flows.is_empty() {
            open.remove(&holder);
        }
    }
}

fn flow_owner(flow: &Flow) -> FlowOwner {
    (flow.kind, flow.network, flow.holder())
}

fn ends(flow: &Flow) -> FlowEnds {
    (flow.guest, flow.remote)
}

/// Returns the remote host that `route` leads to, if any.
fn host(way: Option<&FrameRoute>) -> Option<SwitchAddress> {
    match way? {
        FrameRoute::Host(host) => Some(*host),
        FrameRoute::Cable { .. }
        | FrameRoute::Gateway
        | FrameRoute::Back(_)
        | FrameRoute::Uplink(_) => None,
    }
}

fn budget_owner(flow: &Flow, way: Option<&FrameRoute>) -> BudgetOwner {
    match way {
        Some(FrameRoute::Cable { word, .. }) => BudgetOwner::Cable(word.clone()),
        Some(
            FrameRoute::Host(_) | FrameRoute::Gateway | FrameRoute::Back(_) | FrameRoute::Uplink(_),
        )
        | None => BudgetOwner::Elsewhere(flow.network, flow.holder()),
    }
}
