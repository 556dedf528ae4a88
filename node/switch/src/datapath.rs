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
use super::gateway::{Gateway, NOTICE_ETHERTYPE, OFFER_ETHERTYPE, Origin, WITHDRAWAL_ETHERTYPE};
use super::migration::{Backlog, Migrations, Mirror, Received};
use super::offload;
use super::state::Counts;
use super::tunnel::Tunnel;
use berth_model::NetworkId;
use berth_model::network::{GATEWAY_MAC, MTU, SwitchAddress};
use std::collections::BTreeMap;
use std::io;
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
    broadcast_limits: Mutex<BTreeMap<String, BroadcastAllowance>>,
    packet_filter: Mutex<PacketFilter>,
    /// The instant from which the packet filter's timestamps are measured.
    started_at: Instant,
    tunnel: Option<Arc<Tunnel>>,
    /// Weak, because the gateway and the uplinks hold strong references to the datapath.
    gateway: OnceLock<Weak<Gateway>>,
    uplinks: OnceLock<Weak<Uplinks>>,
    counters: Counters,
    pub migrations: Migrations,
    /// Number of open gateway connections. Updated by the gateway.
    pub connections: AtomicU64,
    /// Number of published ports that this host cannot listen on. Updated by the gateway.
    pub ports_unserved: AtomicU64,
    /// Number of networks whose frames the kernel forwards without the switch process. Updated by
    /// the kernel driver.
    pub kernel_networks: AtomicU64,
    /// The number of DHCP leases on external networks, as counted by [`Uplinks`].
    pub leases: AtomicU64,
    #[cfg(test)]
    test_sink: Option<tokio::sync::mpsc::UnboundedSender<Packet>>,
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

    pub fn is_finished(&self) -> bool {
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
            broadcast_limits: Mutex::default(),
            packet_filter: Mutex::default(),
            started_at: Instant::now(),
            tunnel,
            gateway: OnceLock::new(),
            uplinks: OnceLock::new(),
            counters: Counters::new(),
            migrations: Migrations::default(),
            connections: AtomicU64::new(0),
            ports_unserved: AtomicU64::new(0),
            kernel_networks: AtomicU64::new(0),
            leases: AtomicU64::new(0),
            #[cfg(test)]
            test_sink: None,
        }
    }

    /// Creates a datapath without VMs, for gateway tests. The returned channel receives every
    /// packet that the gateway sends to a guest or to another host's gateway.
    #[cfg(test)]
    pub fn test_sink(
        fabric: Fabric,
    ) -> (Arc<Datapath>, tokio::sync::mpsc::UnboundedReceiver<Packet>) {
        let (sender, receiver) = tokio::sync::mpsc::unbounded_channel();
        let datapath = Datapath { test_sink: Some(sender), ..Datapath::new(fabric, None) };
        (Arc::new(datapath), receiver)
    }

    /// Sets the gateway that receives frames for the gateway address. Call it only once.
    pub fn set_gateway(&self, gateway: &Arc<Gateway>) {
        let first = self.gateway.set(Arc::downgrade(gateway));
        assert!(first.is_ok(), "a switch has one gateway");
    }

    /// Sets the drivers. Each VM uses the first driver in the list that serves it. Call this only
    /// once.
    pub fn set_drivers(&self, drivers: Vec<Arc<dyn Driver>>) {
        let first = self.drivers.set(drivers);
        assert!(first.is_ok(), "a switch's drivers are set only once");
    }

    /// Sets the uplinks that receive frames for external networks. Call it only once.
    pub fn set_uplinks(&self, uplinks: &Arc<Uplinks>) {
        let first = self.uplinks.set(Arc::downgrade(uplinks));
        assert!(first.is_ok(), "a switch's uplinks are set only once");
    }

    pub fn fabric(&self) -> Arc<Fabric> {
        Arc::clone(&self.fabric.read().unwrap_or_else(PoisonError::into_inner))
    }

    pub fn tunnel(&self) -> Option<&Arc<Tunnel>> {
        self.tunnel.as_ref()
    }

    /// Starts copying the frames that a local VM is given. See [`Driver::mirror`].
    pub fn mirror(&self, socket_id: &str, mirror: &Arc<Mirror>) -> io::Result<Box<dyn Backlog>> {
        self.driver_of(socket_id).ok_or(io::ErrorKind::NotFound)?.mirror(socket_id, mirror)
    }

    /// Replaces the forwarding rules with `fabric`, effective from the next frame, and updates the
    /// drivers.
    pub fn follow(&self, fabric: Fabric) {
        *self.fabric.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(fabric);
        self.sync_drivers();
    }

    /// Makes the drivers serve exactly the NIC sockets in the network state. A socket that fails is
    /// retried on the next call.
    pub fn sync_drivers(&self) {
        let fabric = self.fabric();
        lock(&self.broadcast_limits)
            .retain(|socket_id, _| fabric.state().cables.contains_key(socket_id));
        self.drivers().for_each(|driver| driver.follow(&fabric));
    }

    /// Waits up to a second for each driver to finish applying the current network state.
    pub async fn applied(&self) {
        for mut progress in self.drivers().filter_map(|driver| driver.progress()) {
            let _late =
                tokio::time::timeout(Duration::from_secs(1), progress.wait_for(|done| *done)).await;
        }
    }

    /// Spawns a task that receives frames from other hosts. Returns `None` without a tunnel.
    pub fn spawn_tunnel_receiver(self: &Arc<Self>) -> Option<Task> {
        let tunnel = Arc::clone(self.tunnel.as_ref()?);
        let datapath = Arc::downgrade(self);
        Some(Task::spawn(async move {
            loop {
                let (host, network, frame) = tunnel.receive().await;
                let Some(datapath) = datapath.upgrade() else { return };
                datapath.receive_from_host(host, network, frame);
            }
        }))
    }

    /// Sends an IP packet from the local gateway to a container VM on any host. The packet is
    /// dropped if a queue is full.
    pub fn to_guest(&self, network: NetworkId, to: Ipv4Addr, packet: &[u8]) {
        #[cfg(test)]
        if let Some(test_sink) = &self.test_sink {
            let _ended = test_sink.send((network, to, packet.to_vec()));
            return;
        }
        let fabric = self.fabric();
        let Some((route, mac)) = fabric.route_to(network, to) else {
            return self.count_drop(DropReason::Receiver);
        };
        let frame = fabric::framed(packet, GATEWAY_MAC, mac);
        self.dispatch(&fabric, None, AcceptedFrame { network, frame, routes: vec![route] });
    }

    /// Like [`Self::to_guest`], for a TCP packet of any size whose checksums are not valid.
    pub fn tcp_to_guest(&self, network: NetworkId, to: Ipv4Addr, packet: &[u8]) {
        let fabric = self.fabric();
        let Some((route, mac)) = fabric.route_to(network, to) else {
            return self.count_drop(DropReason::Receiver);
        };
        let send = |frame: Vec<u8>| {
            #[cfg(test)]
            if self.test_sink.is_some() {
                return self.to_guest(network, to, fabric::packet(&frame).unwrap());
            }
            self.dispatch(
                &fabric,
                None,
                AcceptedFrame { network, frame, routes: vec![route.clone()] },
            );
        };
        let frame = fabric::framed(packet, GATEWAY_MAC, mac);
        if let Err(reason) = offload::finish(frame, mtu_of(&fabric, network), send) {
            self.count_drop(reason);
        }
    }

    /// Sends an IP packet from a local guest to the gateway of another host.
    pub fn to_gateway(&self, host: &SwitchAddress, network: NetworkId, packet: &[u8]) {
        #[cfg(test)]
        if let Some(test_sink) = &self.test_sink {
            let to = smoltcp::wire::Ipv4Packet::new_unchecked(packet).dst_addr();
            let _ended = test_sink.send((network, to, packet.to_vec()));
            return;
        }
        let fabric = self.fabric();
        let sender = fabric.sender(network, packet).ok();
        let Some((_, mac)) = sender.and_then(|sender| fabric.route_to(network, sender)) else {
            return self.count_drop(DropReason::Address);
        };
        let frame = fabric::framed(packet, mac, GATEWAY_MAC);
        let send = |frame| self.to_host(host, network, frame);
        if let Err(reason) = offload::fit(&frame, mtu_of(&fabric, network), send) {
            self.count_drop(reason);
        }
    }

    /// Sends a frame from the local gateway to another host. If the frame announces a migrated
    /// guest's open connections, that host passes it to [`Gateway::receive_notice`].
    pub fn to_host(&self, host: &SwitchAddress, network: NetworkId, frame: Vec<u8>) {
        let accepted = AcceptedFrame { network, frame, routes: vec![FrameRoute::Host(*host)] };
        self.dispatch(&self.fabric(), None, accepted);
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
    pub fn receive_from_vm(&self, socket_id: &str, frame: Vec<u8>) {
        let fabric = self.fabric();
        let slot = fabric::slot(&frame);
        let mut accepted = match fabric.forward_from_vm(socket_id, frame) {
            Ok(accepted) => accepted,
            Err(reason) => return self.count_drop(reason),
        };
        if accepted.is_broadcast() && !self.may_broadcast(socket_id) {
            return self.count_drop(DropReason::TooMany);
        }
        let policy = fabric.nic_policy(socket_id, slot);
        if let Some(policy) = policy.filter(|policy| !policy.is_open())
            && !lock(&self.packet_filter).filter_egress(
                policy,
                &mut accepted.frame,
                self.started_at.elapsed(),
            )
        {
            return self.count_drop(DropReason::Trust);
        }
        if let Some(uplink) = policy.and_then(|policy| policy.uplink.as_ref()) {
            let uplink_route = FrameRoute::Uplink(uplink.clone());
            let has_kernel_nics = self.remove_kernel_routes(&mut accepted.routes, &uplink_route);
            if has_kernel_nics && !accepted.routes.contains(&uplink_route) {
                accepted.routes.push(uplink_route);
            }
        }
        if let Some(driver) = self.driver_of(socket_id) {
            accepted.routes.retain(|route| !driver.has_carried(socket_id, slot, route));
        }
        if fabric.migration_role(socket_id).is_some()
            && !accepted.is_broadcast()
            && let [FrameRoute::Host(host)] = accepted.routes.as_mut_slice()
            && let Some(source) = self.migrations.relay(socket_id, Some(host))
        {
            *host = source;
        }
        self.dispatch(&fabric, Some(Origin::NicSocket(socket_id.to_owned())), accepted);
    }

    /// Handles a frame from an external network. Never blocks.
    pub fn receive_from_uplink(&self, uplink: &str, frame: Vec<u8>) {
        let fabric = self.fabric();
        match fabric.forward_from_uplink(uplink, frame) {
            Ok(mut accepted) => {
                self.remove_kernel_routes(
                    &mut accepted.routes,
                    &FrameRoute::Uplink(uplink.to_owned()),
                );
                self.dispatch(&fabric, None, accepted);
            }
            Err(reason) => self.count_drop(reason),
        }
    }

    /// Counts a dropped frame.
    pub fn count_drop(&self, reason: DropReason) {
        self.counters.dropped(reason);
    }

    /// Removes from a frame's `routes` the NICs that the kernel connects directly to the external
    /// network, because they have already received the frame. Returns whether any route was
    /// removed.
    fn remove_kernel_routes(
        &self,
        routes: &mut Vec<FrameRoute>,
        uplink_route: &FrameRoute,
    ) -> bool {
        let before = routes.len();
        routes.retain(|route| match route {
            FrameRoute::NicSocket { socket_id, slot } => !self
                .driver_of(socket_id)
                .is_some_and(|driver| driver.has_carried(socket_id, *slot, uplink_route)),
            FrameRoute::Host(_)
            | FrameRoute::Gateway
            | FrameRoute::Reply(_)
            | FrameRoute::Uplink(_) => true,
        });
        routes.len() < before
    }

    /// Forwards a frame from another host. The caller must have verified that `host` sent it. Never
    /// blocks.
    pub fn receive_from_host(&self, host: SwitchAddress, network: [u8; 16], frame: Vec<u8>) {
        let fabric = self.fabric();
        let gateway = || self.gateway.get().and_then(Weak::upgrade);
        let (sending_host, frame) =
            match self.migrations.receive((&fabric, self.tunnel()), host, network, frame) {
                Received::FromHost(host, frame) => (host, frame),
                Received::FromVm(socket_id, frame) => {
                    return self.receive_from_vm(&socket_id, frame);
                }
                Received::ToVm(socket_id, frame) => return self.to_vm(&socket_id, frame, "cable"),
                Received::Released(nic) => {
                    return gateway().iter().for_each(|it| it.forget_return_paths(&host, &nic));
                }
                Received::Nothing => return,
            };
        if let Some((network, notice)) = fabric.parse_notice(NOTICE_ETHERTYPE, network, &frame) {
            gateway().iter().for_each(|gateway| gateway.receive_notice(&host, network, notice));
            return;
        }
        if let Some((network, offer)) = fabric.parse_notice(OFFER_ETHERTYPE, network, &frame) {
            gateway().iter().for_each(|gateway| gateway.receive_offer(&host, network, offer));
            return;
        }
        if let Some((network, notice)) = fabric.parse_notice(WITHDRAWAL_ETHERTYPE, network, &frame)
        {
            gateway().iter().for_each(|gateway| gateway.receive_withdrawal(&host, network, notice));
            return;
        }
        match fabric.forward_from_host(&sending_host, network, frame) {
            Ok(accepted) => {
                if accepted.is_from_gateway()
                    && let Some(gateway) = gateway()
                    && let Some(packet) = fabric::packet(&accepted.frame)
                {
                    if gateway.is_collision(&host, accepted.network, packet) {
                        return self.count_drop(DropReason::Address);
                    }
                    gateway.record_return_path(&host, accepted.network, packet);
                }
                if !accepted.is_broadcast() {
                    self.migrations.record_informed(host, &accepted.routes);
                }
                self.dispatch(&fabric, Some(Origin::Host), accepted);
            }
            Err(reason) => self.count_drop(reason),
        }
    }

    /// Sends the frame along each of its routes. `origin` is `None` for frames from the local
    /// gateway or an external network.
    fn dispatch(&self, fabric: &Fabric, origin: Option<Origin>, accepted: AcceptedFrame) {
        let AcceptedFrame { network, frame, routes } = accepted;
        for route in routes {
            match route {
                FrameRoute::NicSocket { socket_id, slot } => {
                    match fabric.nic_policy(&socket_id, slot).filter(|policy| !policy.is_open()) {
                        Some(policy) => {
                            self.deliver_filtered(policy, &socket_id, slot, frame.clone())
                        }
                        None => self.to_vm(&socket_id, fabric::tagged(&frame, slot), "cable"),
                    }
                }
                FrameRoute::Host(host) => {
                    let Some(tunnel) = &self.tunnel else {
                        self.count_drop(DropReason::Receiver);
                        continue;
                    };
                    self.counters.passed("host");
                    tunnel.send(&host, network, &frame);
                }
                FrameRoute::Reply(answer) => {
                    if let Some(Origin::NicSocket(socket_id)) = &origin {
                        self.to_vm(socket_id, answer, "answer");
                    }
                }
                FrameRoute::Uplink(uplink) => {
                    let uplinks = self.uplinks.get().and_then(Weak::upgrade);
                    match uplinks.map_or(Err(DropReason::Receiver), |it| it.send(&uplink, &frame)) {
                        Ok(()) => self.counters.passed("uplink"),
                        Err(reason) => self.count_drop(reason),
                    }
                }
                // A frame for the gateway has no other destination.
                FrameRoute::Gateway => {
                    let gateway = self.gateway.get().and_then(Weak::upgrade);
                    if let (Some(gateway), Some(origin), Some(packet)) =
                        (gateway, origin, fabric::packet(&frame))
                    {
                        self.counters.passed("gateway");
                        gateway.receive(origin, network, packet);
                    }
                    return;
                }
            }
        }
    }

    /// Delivers a frame to a NIC whose policy requires the packet filter.
    fn deliver_filtered(&self, policy: &NicPolicy, socket_id: &str, slot: u8, mut frame: Vec<u8>) {
        if !lock(&self.packet_filter).filter_ingress(policy, &mut frame, self.started_at.elapsed())
        {
            return self.count_drop(DropReason::Trust);
        }
        self.to_vm(socket_id, fabric::tagged(&frame, slot), "cable");
    }

    /// Gives a VM a tagged frame that has passed the packet filter.
    pub fn to_vm(&self, socket_id: &str, frame: Vec<u8>, route_label: &str) {
        let Some(frame) = self.migrations.forward(socket_id, frame) else {
            return self.counters.passed("host");
        };
        let driver = self.driver_of(socket_id);
        match driver.map_or(Err(DropReason::Unplugged), |driver| driver.deliver(socket_id, frame)) {
            Ok(()) => self.counters.passed(route_label),
            Err(reason) => self.count_drop(reason),
        }
    }

    fn drivers(&self) -> impl Iterator<Item = &Arc<dyn Driver>> {
        self.drivers.get().into_iter().flatten()
    }

    fn driver_of(&self, socket_id: &str) -> Option<&Arc<dyn Driver>> {
        self.drivers().find(|driver| driver.serves(socket_id))
    }

    fn may_broadcast(&self, socket_id: &str) -> bool {
        let mut broadcast_limits = lock(&self.broadcast_limits);
        let allowance =
            broadcast_limits.entry(socket_id.to_owned()).or_insert_with(BroadcastAllowance::new);
        allowance.try_acquire()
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

    fn try_acquire(&mut self) -> bool {
        let now = Instant::now();
        if now - self.since >= Duration::from_secs(1) {
            *self = BroadcastAllowance::new();
        }
        self.used += 1;
        self.used <= BROADCASTS_MAX
    }
}

fn mtu_of(fabric: &Fabric, network: NetworkId) -> u16 {
    fabric.state().directory.networks.get(&network).map_or(MTU, |it| it.mtu)
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[actix_rt::test]
    async fn broadcasts_are_rate_limited_per_second() {
        tokio::time::pause();
        let mut allowance = BroadcastAllowance::new();
        for _ in 0..2 {
            let sent = (0..500).filter(|_| allowance.try_acquire()).count();
            assert_eq!(sent, 200);
            tokio::time::advance(Duration::from_secs(1)).await;
        }
    }
}
