//! The datapath, which every frame passes through. It never blocks.
//!
//! ```text
//! VM ── driver ──► the fabric selects destinations ──► another VM, another host's switch,
//!                                                      the gateway, or an external network
//! ```
//!
//! [`Fabric`] and [`PacketFilter`] make the decisions, and a [`Driver`] reaches the VMs.

use super::counters::Counters;
use super::driver::Driver;
use super::external::Uplinks;
use super::fabric::packet_filter::PacketFilter;
use super::fabric::{self, AcceptedFrame, DropReason, Fabric, FrameRoute, NicPolicy};
use super::gateway::{Gateway, NOTE, Origin};
use super::offload;
use super::state::Counts;
use super::tunnel::Tunnel;
use berth_model::NetworkId;
use berth_model::network::{GATEWAY_MAC, MTU, SwitchAddress};
use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, RwLock, Weak};
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::Instant;

/// Broadcast and multicast frames that one VM may send per second.
const BROADCASTS_MAX: u32 = 200;

pub struct Datapath {
    fabric: RwLock<Arc<Fabric>>,
    drivers: OnceLock<Vec<Arc<dyn Driver>>>,
    /// Broadcast rate limiters, by NIC socket id.
    to_all: Mutex<BTreeMap<String, BroadcastAllowance>>,
    sieve: Mutex<PacketFilter>,
    /// The origin of the packet filter's clock.
    began: Instant,
    tunnel: Option<Arc<Tunnel>>,
    /// Weak, because the gateway and the uplinks hold strong references to the datapath.
    gateway: OnceLock<Weak<Gateway>>,
    uplinks: OnceLock<Weak<Uplinks>>,
    counters: Counters,
    /// Number of open gateway connections. Updated by the gateway.
    pub connections: AtomicU64,
    /// Number of published ports that this host cannot listen on. Updated by the gateway.
    pub ports_unserved: AtomicU64,
    /// Number of networks that the kernel forwards. Updated by the kernel driver.
    pub kernel_networks: AtomicU64,
    /// The number of DHCP leases on external networks, as counted by [`Uplinks`].
    pub leases: AtomicU64,
    #[cfg(test)]
    loose: Option<tokio::sync::mpsc::UnboundedSender<Packet>>,
}

/// A packet that the gateway sent: network, destination address and bytes.
#[cfg(test)]
type Packet = (NetworkId, Ipv4Addr, Vec<u8>);

/// A spawned task that is aborted on drop.
pub struct Task(JoinHandle<()>);

impl Task {
    pub fn spawn(work: impl Future<Output = ()> + 'static) -> Task {
        Task(actix_rt::spawn(work))
    }

    pub fn is_over(&self) -> bool {
        self.0.is_finished()
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Datapath {
    /// Creates a datapath without drivers, gateway or uplinks.
    pub fn new(fabric: Fabric, tunnel: Option<Arc<Tunnel>>) -> Datapath {
        Datapath {
            fabric: RwLock::new(Arc::new(fabric)),
            drivers: OnceLock::new(),
            to_all: Mutex::default(),
            sieve: Mutex::default(),
            began: Instant::now(),
            tunnel,
            gateway: OnceLock::new(),
            uplinks: OnceLock::new(),
            counters: Counters::new(),
            connections: AtomicU64::new(0),
            ports_unserved: AtomicU64::new(0),
            kernel_networks: AtomicU64::new(0),
            leases: AtomicU64::new(0),
            #[cfg(test)]
            loose: None,
        }
    }

    /// Creates a datapath without VMs, for gateway tests. The returned channel receives all packets
    /// sent to guests and to gateways of other hosts.
    #[cfg(test)]
    pub fn loose(fabric: Fabric) -> (Arc<Datapath>, tokio::sync::mpsc::UnboundedReceiver<Packet>) {
        let (sender, receiver) = tokio::sync::mpsc::unbounded_channel();
        let wires = Datapath { loose: Some(sender), ..Datapath::new(fabric, None) };
        (Arc::new(wires), receiver)
    }

    /// Sets the gateway that receives frames for the gateway address. Call it only once.
    pub fn lead_to(&self, gateway: &Arc<Gateway>) {
        let first = self.gateway.set(Arc::downgrade(gateway));
        assert!(first.is_ok(), "a switch has one gateway");
    }

    /// Sets the drivers. The first driver that has a VM serves it. Call it only once.
    pub fn drive(&self, drivers: Vec<Arc<dyn Driver>>) {
        let first = self.drivers.set(drivers);
        assert!(first.is_ok(), "a switch gets its drivers together");
    }

    /// Sets the uplinks that receive frames for external networks. Call it only once.
    pub fn lead_out(&self, uplinks: &Arc<Uplinks>) {
        let first = self.uplinks.set(Arc::downgrade(uplinks));
        assert!(first.is_ok(), "a switch gets its uplinks together");
    }

    pub fn fabric(&self) -> Arc<Fabric> {
        Arc::clone(&self.fabric.read().unwrap_or_else(PoisonError::into_inner))
    }

    /// Replaces the fabric, effective from the next frame, and updates the drivers.
    pub fn follow(&self, fabric: Fabric) {
        *self.fabric.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(fabric);
        self.plug_in();
    }

    /// Makes the drivers serve exactly the NIC sockets in the network state. A socket that fails is
    /// retried on the next call.
    pub fn plug_in(&self) {
        let fabric = self.fabric();
        lock(&self.to_all).retain(|word, _| fabric.state().cables.contains_key(word));
        self.drivers().for_each(|driver| driver.follow(&fabric));
    }

    /// Waits until the drivers have applied the state, for at most a second.
    pub async fn applied(&self) {
        for mut progress in self.drivers().filter_map(|driver| driver.progress()) {
            let _late =
                tokio::time::timeout(Duration::from_secs(1), progress.wait_for(|done| *done)).await;
        }
    }

    /// Spawns a task that receives frames from other hosts. Returns `None` without a tunnel.
    pub fn hear(self: &Arc<Self>) -> Option<Task> {
        let tunnel = Arc::clone(self.tunnel.as_ref()?);
        let wires = Arc::downgrade(self);
        Some(Task::spawn(async move {
            loop {
                let (host, network, frame) = tunnel.receive().await;
                let Some(wires) = wires.upgrade() else { return };
                wires.take_from_host(host, network, frame);
            }
        }))
    }

    /// Sends an IP packet from the local gateway to a container VM on any host. The packet is
    /// dropped if a queue is full.
    pub fn to_guest(&self, network: NetworkId, to: Ipv4Addr, packet: &[u8]) {
        #[cfg(test)]
        if let Some(loose) = &self.loose {
            let _ended = loose.send((network, to, packet.to_vec()));
            return;
        }
        let fabric = self.fabric();
        let Some((way, mac)) = fabric.way_to(network, to) else {
            return self.lose(DropReason::Receiver);
        };
        let frame = fabric::framed(packet, GATEWAY_MAC, mac);
        self.pass(&fabric, None, AcceptedFrame { network, frame, ways: vec![way] });
    }

    /// Sends an IP packet from a local guest to the gateway of another host.
    pub fn to_gateway(&self, host: &SwitchAddress, network: NetworkId, packet: &[u8]) {
        #[cfg(test)]
        if let Some(loose) = &self.loose {
            let to = smoltcp::wire::Ipv4Packet::new_unchecked(packet).dst_addr();
            let _ended = loose.send((network, to, packet.to_vec()));
            return;
        }
        let fabric = self.fabric();
        let sender = fabric.sender(network, packet).ok();
        let Some((_, mac)) = sender.and_then(|sender| fabric.way_to(network, sender)) else {
            return self.lose(DropReason::Address);
        };
        let frame = fabric::framed(packet, mac, GATEWAY_MAC);
        let mtu = fabric.state().directory.networks.get(&network).map_or(MTU, |it| it.mtu);
        if let Err(reason) = offload::fit(&frame, mtu, |frame| self.to_host(host, network, frame)) {
            self.lose(reason);
        }
    }

    /// Sends a frame from the local gateway to another host. That host passes flow notices to
    /// [`Gateway::receive_notice`].
    pub fn to_host(&self, host: &SwitchAddress, network: NetworkId, frame: Vec<u8>) {
        let passage = AcceptedFrame { network, frame, ways: vec![FrameRoute::Host(*host)] };
        self.pass(&self.fabric(), None, passage);
    }

    /// See [`Driver::is_in_user_space`].
    pub fn is_in_user_space(&self, word: &str) -> bool {
        self.driver_of(word).is_some_and(|driver| driver.is_in_user_space())
    }

    pub fn counts(&self) -> Counts {
        let [frames, mut dropped] = self.counters.read();
        for (reason, count) in self.drivers().flat_map(|driver| driver.dropped()) {
            *dropped.entry(reason).or_default() += count;
        }
        Counts {
            frames,
            dropped,
            connections: self.connections.load(Ordering::Relaxed),
            ports_unserved: self.ports_unserved.load(Ordering::Relaxed),
            kernel_networks: self.kernel_networks.load(Ordering::Relaxed),
            leases: self.leases.load(Ordering::Relaxed),
        }
    }

    /// Forwards a frame that a driver received from a local VM. Never blocks.
    pub fn take_from_machine(&self, word: &str, frame: Vec<u8>) {
        let fabric = self.fabric();
        let slot = fabric::slot(&frame);
        let mut passage = match fabric.forward_from_cable(word, frame) {
            Ok(passage) => passage,
            Err(lost) => return self.lose(lost),
        };
        if passage.is_for_all() && !self.may_broadcast(word) {
            return self.lose(DropReason::TooMany);
        }
        let gate = fabric.gate(word, slot);
        if let Some(gate) = gate.filter(|gate| !gate.is_open())
            && !lock(&self.sieve).leaves(gate, &mut passage.frame, self.began.elapsed())
        {
            return self.lose(DropReason::Trust);
        }
        if let Some(uplink) = gate.and_then(|gate| gate.uplink.as_ref()) {
            let outward = FrameRoute::Uplink(uplink.clone());
            let is_anybody_there = self.leave_out(&mut passage.ways, &outward);
            if is_anybody_there && !passage.ways.contains(&outward) {
                passage.ways.push(outward);
            }
        }
        if let Some(driver) = self.driver_of(word) {
            passage.ways.retain(|way| !driver.has_carried(word, slot, way));
        }
        self.pass(&fabric, Some(Origin::Cable(word.to_owned())), passage);
    }

    /// Handles a frame from an external network. Never blocks.
    pub fn take_from_uplink(&self, uplink: &str, frame: Vec<u8>) {
        let fabric = self.fabric();
        match fabric.forward_from_uplink(uplink, frame) {
            Ok(mut passage) => {
                self.leave_out(&mut passage.ways, &FrameRoute::Uplink(uplink.to_owned()));
                self.pass(&fabric, None, passage);
            }
            Err(lost) => self.lose(lost),
        }
    }

    /// Counts a dropped frame.
    pub fn lose(&self, lost: DropReason) {
        self.counters.dropped(lost);
    }

    /// Removes the routes to NICs that the kernel connects to the external network, because the
    /// kernel already delivers the frame to them. Returns whether any route was removed.
    fn leave_out(&self, ways: &mut Vec<FrameRoute>, outward: &FrameRoute) -> bool {
        let before = ways.len();
        ways.retain(|way| match way {
            FrameRoute::Cable { word, slot } => {
                !self.driver_of(word).is_some_and(|driver| driver.has_carried(word, *slot, outward))
            }
            FrameRoute::Host(_)
            | FrameRoute::Gateway
            | FrameRoute::Back(_)
            | FrameRoute::Uplink(_) => true,
        });
        ways.len() < before
    }

    /// Forwards a frame from another host. The caller must have verified that `host` sent it. Never
    /// blocks.
    pub fn take_from_host(&self, host: SwitchAddress, network: [u8; 16], frame: Vec<u8>) {
        let fabric = self.fabric();
        let gateway = || self.gateway.get().and_then(Weak::upgrade);
        if let Some((network, note)) = fabric.note(NOTE, network, &frame) {
            gateway().iter().for_each(|gateway| gateway.note(&host, network, note));
            return;
        }
        match fabric.forward_from_host(&host, network, frame) {
            Ok(passage) => {
                if passage.is_of_gateway()
                    && let Some(gateway) = gateway()
                    && let Some(packet) = fabric::packet(&passage.frame)
                {
                    gateway.passes(&host, passage.network, packet);
                }
                self.pass(&fabric, Some(Origin::Host), passage);
            }
            Err(lost) => self.lose(lost),
        }
    }

    /// Sends the frame along each of its routes. `origin` is `None` for frames from the local
    /// gateway or an external network.
    fn pass(&self, fabric: &Fabric, origin: Option<Origin>, passage: AcceptedFrame) {
        let AcceptedFrame { network, frame, ways } = passage;
        for way in ways {
            match way {
                FrameRoute::Cable { word, slot } => {
                    match fabric.gate(&word, slot).filter(|gate| !gate.is_open()) {
                        Some(gate) => self.through(gate, &word, slot, frame.clone()),
                        None => self.to_machine(&word, fabric::tagged(&frame, slot), "cable"),
                    }
                }
                FrameRoute::Host(host) => {
                    let Some(tunnel) = &self.tunnel else {
                        self.lose(DropReason::Receiver);
                        continue;
                    };
                    self.counters.passed("host");
                    tunnel.send(&host, network, &frame);
                }
                FrameRoute::Back(answer) => {
                    if let Some(Origin::Cable(word)) = &origin {
                        self.to_machine(word, answer, "answer");
                    }
                }
                FrameRoute::Uplink(uplink) => {
                    let uplinks = self.uplinks.get().and_then(Weak::upgrade);
                    match uplinks.map_or(Err(DropReason::Receiver), |it| it.send(&uplink, &frame)) {
                        Ok(()) => self.counters.passed("uplink"),
                        Err(lost) => self.lose(lost),
                    }
                }
                // A frame for the gateway has no other destination.
                FrameRoute::Gateway => {
                    let gateway = self.gateway.get().and_then(Weak::upgrade);
                    if let (Some(gateway), Some(origin), Some(packet)) =
                        (gateway, origin, fabric::packet(&frame))
                    {
                        self.counters.passed("gateway");
                        gateway.take(origin, network, packet);
                    }
                    return;
                }
            }
        }
    }

    /// Delivers a frame to a NIC whose policy requires the packet filter.
    fn through(&self, gate: &NicPolicy, word: &str, slot: u8, mut frame: Vec<u8>) {
        if !lock(&self.sieve).enters(gate, &mut frame, self.began.elapsed()) {
            return self.lose(DropReason::Trust);
        }
        self.to_machine(word, fabric::tagged(&frame, slot), "cable");
    }

    fn to_machine(&self, word: &str, frame: Vec<u8>, way: &str) {
        let driver = self.driver_of(word);
        match driver.map_or(Err(DropReason::Unplugged), |driver| driver.give(word, frame)) {
            Ok(()) => self.counters.passed(way),
            Err(lost) => self.lose(lost),
        }
    }

    fn drivers(&self) -> impl Iterator<Item = &Arc<dyn Driver>> {
        self.drivers.get().into_iter().flatten()
    }

    fn driver_of(&self, word: &str) -> Option<&Arc<dyn Driver>> {
        self.drivers().find(|driver| driver.serves(word))
    }

    fn may_broadcast(&self, word: &str) -> bool {
        let mut to_all = lock(&self.to_all);
        let allowance = to_all.entry(word.to_owned()).or_insert_with(BroadcastAllowance::new);
        allowance.has_one_more()
    }
}

/// The number of broadcasts that a VM may still send in the current second.
struct BroadcastAllowance {
    since: Instant,
    used: u32,
}

impl BroadcastAllowance {
    fn new() -> BroadcastAllowance {
        BroadcastAllowance { since: Instant::now(), used: 0 }
    }

    fn has_one_more(&mut self) -> bool {
        let now = Instant::now();
        if now - self.since >= Duration::from_secs(1) {
            *self = BroadcastAllowance::new();
        }
        self.used += 1;
        self.used <= BROADCASTS_MAX
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[actix_rt::test]
    async fn a_machine_sends_so_many_frames_to_all_in_a_second() {
        tokio::time::pause();
        let mut allowance = BroadcastAllowance::new();
        for _ in 0..2 {
            let sent = (0..500).filter(|_| allowance.has_one_more()).count();
            assert_eq!(sent, 200);
            tokio::time::advance(Duration::from_secs(1)).await;
        }
    }
}
