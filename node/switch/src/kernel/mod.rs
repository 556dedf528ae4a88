//! The kernel driver: the kernel forwards frames between guests, and the switch handles everything
//! else.
//!
//! ```text
//!  VM A ─ tap b0… ┐                      ┌ vxlan bx7 ══ other hosts with this driver
//!  VM B ─ tap b0… ┼─ bridge bn7 (net 7) ─┤
//!                 └──────────────────────┴ trunk tap bg7 ─► datapath: gateway, DNS, tunnel
//! ```
//!
//! | module | purpose |
//! |---|---|
//! | `plan` | the desired kernel state; pure |
//! | `links`, `observed` | configure and read bridges, ports and neighbours |
//! | `filter` | nftables rules |
//! | `output`, `packet_socket` | frame I/O on interfaces; taps are in [`berth_node_base::tap`] |
//! | `capture` | copies of the frames for a migrating VM |
//! | `probe` | checks whether this machine supports the driver |
//! | `limits` | rate limits for frames that `filter` does not see |
//!
//! Guarantees:
//! - VMs whose first NICs share a network can communicate while no berth process is running. New
//!   ARP requests need the switch if a VM on their bridge has left its first network.
//! - Filter rules are in place before a tap joins a bridge.
//!
//! The driver knows nothing of gateways, DNS or published ports.

mod capture;
pub mod filter;
mod limits;
pub mod links;
mod observed;
mod output;
mod packet_socket;
pub mod plan;
pub mod probe;

use super::UplinkOptions;
use super::datapath::{Datapath, Task};
use super::driver::{Driver, FRAME_MAX};
use super::external::bridge_of;
use super::fabric::{self, DropReason, Fabric, FrameRoute};
use super::migration::{Backlog, Mirror};
use super::offload;
use berth_node_base::error_chain::with_causes;
use berth_node_base::nic::tap_name;
use berth_node_base::tap::Trunk;
use capture::Capture;
use filter::{FilterSpec, NftFilter};
use limits::{TapRateLimits, TrafficDirection};
use links::Links;
use output::{Output, Target};
use packet_socket::PacketSocket;
use plan::{FirstNicNetwork, KernelPlan, Port, trunk_name};
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use tokio::sync::{Notify, watch};

/// The driver that configures kernel forwarding.
pub struct KernelDriver {
    /// A weak reference to this driver, for the tasks that read frames from the bridges' trunk
    /// taps.
    own: Weak<KernelDriver>,
    /// Weak, because the datapath owns the driver.
    datapath: Weak<Datapath>,
    /// This host's VXLAN port.
    vxlan: Option<u16>,
    /// The host's bridges, by external network name.
    uplinks: BTreeMap<String, String>,
    links: Links,
    output: Arc<Output>,
    limits: TapRateLimits,
    desired: Mutex<DesiredKernelState>,
    filter_state: Mutex<FilterState>,
    /// The taps that connect each network's bridge to the switch (trunks), by network number.
    trunks: Mutex<BTreeMap<u32, TrunkReader>>,
    changed: Arc<Notify>,
    /// True once the attempt to apply the newest planned configuration to the kernel has succeeded
    /// or failed.
    attempted: watch::Sender<bool>,
    /// The task that applies the planned configuration to the kernel. It is aborted on drop.
    _reconciler: Task,
}

/// The latest network state, and the kernel configuration planned from it.
#[derive(Default)]
struct DesiredKernelState {
    fabric: Option<Arc<Fabric>>,
    /// Interface indexes of the existing VM taps, by name.
    taps: BTreeMap<String, u32>,
    plan: Arc<KernelPlan>,
    /// Whether `plan` has been applied to the kernel.
    is_applied: bool,
}

/// The state of the nftables filter.
#[derive(Default)]
struct FilterState {
    /// `None` until a VM first needs filter rules.
    filter: Option<NftFilter>,
    installed: FilterSpec,
}

/// A tap that connects a network's bridge to the switch, and the task that reads frames from it.
struct TrunkReader {
    trunk: Arc<Trunk>,
    reading: Task,
}

impl KernelDriver {
    /// Opens the kernel driver. Fails if this process lacks a required privilege. `vxlan` is this
    /// host's VXLAN port. `uplinks` names the host bridges that lead to external networks.
    pub fn open(
        datapath: &Arc<Datapath>,
        vxlan: Option<u16>,
        uplinks: &BTreeMap<String, UplinkOptions>,
    ) -> io::Result<Arc<KernelDriver>> {
        let (packets, links) = (PacketSocket::open()?, Links::open()?);
        let bridges = uplinks.iter().filter_map(|(name, options)| {
            let bridge = bridge_of(name, options)?;
            Some((name.clone(), bridge))
        });
        let (uplinks, changed) = (bridges.collect(), Arc::new(Notify::new()));
        Ok(Arc::new_cyclic(|own| KernelDriver {
            own: Weak::clone(own),
            datapath: Arc::downgrade(datapath),
            vxlan,
            uplinks,
            links,
            output: Output::new(packets, Arc::downgrade(datapath)),
            limits: TapRateLimits::new(),
            desired: Mutex::default(),
            filter_state: Mutex::default(),
            trunks: Mutex::default(),
            changed: Arc::clone(&changed),
            attempted: watch::Sender::new(true),
            _reconciler: Task::spawn(reconcile_loop(Weak::clone(own), changed)),
        }))
    }

    /// Configures the kernel's bridges, taps and filter rules as last planned. The error is a
    /// message for the log.
    async fn apply_plan(&self) -> Result<(), String> {
        let plan = Arc::clone(&lock(&self.desired).plan);
        let has_filter = lock(&self.filter_state).filter.is_some();
        if has_filter || !plan.bridges.is_empty() {
            // Install the old and the new filter rules together while taps leave and join bridges,
            // so that no tap is ever on a bridge without rules.
            self.update_filter(&plan.filter, true)
                .map_err(|error| format!("cannot install filter rules for taps: {error}"))?;
            self.open_trunks(&plan).map_err(|error| format!("cannot open a trunk: {error}"))?;
            self.links.reconcile(&plan).await.map_err(|error| with_causes(&error))?;
            self.update_filter(&plan.filter, false)
                .map_err(|error| format!("cannot install filter rules for taps: {error}"))?;
        } else {
            self.links.sweep().await.map_err(|error| with_causes(&error))?;
        }
        if let Some(datapath) = self.datapath.upgrade() {
            let count = u64::try_from(plan.bridges.len()).unwrap_or(u64::MAX);
            datapath.kernel_networks.store(count, Ordering::Relaxed);
        }
        let mut desired = lock(&self.desired);
        desired.is_applied = Arc::ptr_eq(&desired.plan, &plan);
        Ok(())
    }

    fn update_filter(&self, desired: &FilterSpec, keep_previous: bool) -> io::Result<()> {
        let mut filter_state = lock(&self.filter_state);
        let FilterState { filter, installed } = &mut *filter_state;
        let filter = match filter {
            Some(filter) => filter,
            None => {
                warn_of_other_rules();
                filter.insert(NftFilter::open()?)
            }
        };
        let mut guards = desired.clone();
        if keep_previous {
            for (tap, guard) in &installed.vms {
                guards.vms.entry(tap.clone()).or_insert_with(|| guard.clone());
            }
            guards.sealed.extend(installed.sealed.iter().cloned());
        }
        if guards != *installed || !filter.is_installed() {
            filter.apply(&guards)?;
            *installed = guards;
        }
        Ok(())
    }

    fn open_trunks(&self, plan: &KernelPlan) -> io::Result<()> {
        let has_trunk =
            |ports: &BTreeMap<String, Port>| ports.values().any(|it| *it == Port::Trunk);
        let bridges = plan.bridges.values().filter(|bridge| has_trunk(&bridge.ports));
        let numbers: BTreeSet<u32> = bridges.map(|bridge| bridge.number).collect();
        let mut trunks = lock(&self.trunks);
        trunks.retain(|number, reader| numbers.contains(number) && !reader.reading.is_finished());
        for number in numbers {
            if let Entry::Vacant(vacant) = trunks.entry(number) {
                let trunk = Arc::new(Trunk::with_offloads(&trunk_name(number))?);
                let reading = Task::spawn(read(Arc::clone(&trunk), number, Weak::clone(&self.own)));
                vacant.insert(TrunkReader { trunk, reading });
            }
        }
        Ok(())
    }

    /// Handles a frame that the bridge of network `number` passed to the switch through its trunk
    /// tap.
    fn receive_from_trunk(&self, number: u32, frame: Vec<u8>) {
        let source = frame.get(6..).and_then(|rest| rest.first_chunk::<6>());
        let (Some(datapath), Some(source)) = (self.datapath.upgrade(), source) else { return };
        let plan = Arc::clone(&lock(&self.desired).plan);
        let slot = fabric::slot(&frame);
        let fabric = datapath.fabric();
        let sender = fabric.find_vm(number, slot, *source);
        if let Some((socket_id, home)) =
            sender.and_then(|socket_id| Some((socket_id, plan.vms.get(socket_id)?)))
        {
            // Apply a rate limit here only to a VM's additional NICs. nftables enforces the limit
            // of the first NIC (slot 0).
            let rate = fabric.nic_policy(socket_id, slot).filter(|_| slot != 0);
            let rate = rate.map_or(0, |policy| policy.rates.out);
            if slot == 0 && home.first == FirstNicNetwork::External {
                return; // The bridge already forwards this frame to the external network.
            }
            if self.limits.passes(socket_id, slot, TrafficDirection::FromGuest, rate, frame.len()) {
                datapath.receive_from_vm(socket_id, frame);
            } else {
                datapath.count_drop(DropReason::Full);
            }
        } else if slot != 0 && fabric.find_vm(number, 0, *source).is_some() {
            // Count the drop here: a broadcast with an unknown VLAN tag goes only to the trunk tap,
            // so nftables does not count it.
            datapath.count_drop(DropReason::Tag);
        } else if let Some(bridge) = plan.bridges.get(&plan::bridge_name(number))
            && let Some((network, host)) = bridge.remote_senders.get(source)
            && let Some(network) = network.as_bytes().first_chunk()
        {
            // The frame arrived over VXLAN for a local NIC that has no tap on this bridge.
            datapath.receive_from_host(*host, *network, frame);
        }
        // Ignore any other frame: it comes from a device on the external network, or from the host
        // itself.
    }
}

impl Driver for KernelDriver {
    fn follow(&self, fabric: &Arc<Fabric>) {
        let names = fabric.state().cables.keys().map(|socket_id| tap_name(socket_id));
        let names: Vec<String> = names.collect();
        let names = berth_node_base::tap::existing(names.iter().cloned()).unwrap_or(names);
        let taps = names.into_iter().filter_map(|tap| {
            let index = self.output.packets.index(&tap)?;
            Some((tap, index))
        });
        let taps: BTreeMap<String, u32> = taps.collect();
        let mut desired = lock(&self.desired);
        let is_known = desired.fabric.as_ref().is_some_and(|known| Arc::ptr_eq(known, fabric));
        if !is_known || desired.taps != taps {
            let names = taps.keys().cloned().collect();
            let plan = plan::plan(fabric, &names, self.vxlan, &self.uplinks);
            self.limits.retain(|socket_id| plan.vms.contains_key(socket_id));
            // Reconfigure the kernel only if the taps or the plan changed. Most changes to the
            // network state affect neither.
            if desired.taps != taps || *desired.plan != plan {
                (desired.plan, desired.is_applied) = (Arc::new(plan), false);
                self.attempted.send_replace(false);
            }
            (desired.fabric, desired.taps) = (Some(Arc::clone(fabric)), taps);
        }
        // Check whether the nftables filter must be reinstalled, because firewall services flush
        // all tables when they start.
        let is_gone = |filter: &mut NftFilter| !filter.is_installed();
        let is_filter_missing = lock(&self.filter_state).filter.as_mut().is_some_and(is_gone);
        let is_reader_stopped =
            lock(&self.trunks).values().any(|reader| reader.reading.is_finished());
        if !desired.is_applied || is_filter_missing || is_reader_stopped {
            self.changed.notify_one();
        }
    }

    fn progress(&self) -> Option<watch::Receiver<bool>> {
        Some(self.attempted.subscribe())
    }

    fn serves(&self, socket_id: &str) -> bool {
        lock(&self.desired).plan.vms.contains_key(socket_id)
    }

    fn deliver(&self, socket_id: &str, frame: Vec<u8>) -> Result<(), DropReason> {
        let desired = lock(&self.desired);
        let home = desired.plan.vms.get(socket_id).ok_or(DropReason::Unplugged)?;
        let tap = *desired.taps.get(&home.tap).ok_or(DropReason::Unplugged)?;
        let slot = fabric::slot(&frame);
        let is_broadcast = frame.first().is_some_and(|first| first & 1 == 1);
        // Send the frame through the bridge if possible, so that nftables enforces the rate limit.
        // Tagged frames and broadcasts go directly to the VM's tap, because the bridge does not
        // forward them to VMs. So do frames for a migrating VM, which the bridge may still place
        // elsewhere.
        let role = desired.fabric.as_ref().and_then(|fabric| fabric.migration_role(socket_id));
        let by_bridge =
            slot == 0 && !is_broadcast && home.first == FirstNicNetwork::Overlay && role.is_none();
        let trunks = lock(&self.trunks);
        let trunk = trunks.get(&home.number).filter(|_| by_bridge).map(|it| Arc::clone(&it.trunk));
        let policy = desired.fabric.as_ref().and_then(|fabric| fabric.nic_policy(socket_id, slot));
        let rate = policy.map_or(0, |policy| policy.rates.into);
        if trunk.is_none()
            && !self.limits.passes(socket_id, slot, TrafficDirection::ToGuest, rate, frame.len())
        {
            return Err(DropReason::Full);
        }
        // Merge TCP segments only for a NIC without a rate limit, whose burst size a merged frame
        // could exceed. Never merge on an external network, where frames may be corrupted: the
        // guest does not verify a merged frame's checksum.
        let coalesce = rate == 0 && policy.is_some_and(|policy| policy.uplink.is_none());
        self.output.send(Target { tap, trunk }, &frame, coalesce)
    }

    fn mirror(&self, socket_id: &str, mirror: &Arc<Mirror>) -> io::Result<Box<dyn Backlog>> {
        let tap = tap_name(socket_id);
        let index = *lock(&self.desired).taps.get(&tap).ok_or(io::ErrorKind::NotFound)?;
        Ok(Box::new(Capture::start(&tap, index, mirror)?))
    }

    /// Returns true only for a frame from a VM's first NIC to its external network, which the
    /// bridge has already forwarded. The kernel has not delivered any other frame that reaches the
    /// switch, because bridges do not flood to VMs.
    fn has_carried(&self, from: &str, slot: u8, route: &FrameRoute) -> bool {
        let desired = lock(&self.desired);
        let home = desired.plan.vms.get(from);
        let is_external = home.is_some_and(|home| home.first == FirstNicNetwork::External);
        slot == 0 && is_external && matches!(route, FrameRoute::Uplink(_))
    }

    fn dropped(&self) -> BTreeMap<String, u64> {
        let filter_state = lock(&self.filter_state);
        let counted = filter_state.filter.as_ref().and_then(|filter| filter.dropped().ok());
        counted.unwrap_or_default()
    }
}

/// Applies the latest planned configuration to the kernel whenever `changed` is notified. Updates
/// never overlap.
async fn reconcile_loop(kernel: Weak<KernelDriver>, changed: Arc<Notify>) {
    let mut last_error = None;
    loop {
        changed.notified().await;
        let Some(kernel) = kernel.upgrade() else { return };
        let failure = kernel.apply_plan().await.err();
        kernel.attempted.send_replace(failure.is_some() || lock(&kernel.desired).is_applied);
        if let Some(failure) = &failure
            && last_error.as_ref() != Some(failure)
        {
            tracing::warn!(error = failure, "cannot fully configure kernel forwarding; will retry");
        }
        last_error = failure;
    }
}

/// Reads the frames that the bridge of network `number` sends to its trunk tap, and passes them to
/// the driver.
async fn read(trunk: Arc<Trunk>, number: u32, kernel: Weak<KernelDriver>) {
    let mut buffer = vec![0; offload::READ_MAX];
    let mut frames = 0;
    loop {
        let length = match trunk.read(&mut buffer).await {
            Ok(length) => length,
            Err(error) => {
                tracing::warn!(%error, number, "cannot read from a network's trunk");
                return;
            }
        };
        let Some(kernel) = kernel.upgrade() else { return };
        let take = |frame: Vec<u8>| {
            frames += frame.len().div_ceil(FRAME_MAX);
            kernel.receive_from_trunk(number, frame);
        };
        if let Err(reason) = offload::segment(&buffer[..length], take)
            && let Some(datapath) = kernel.datapath.upgrade()
        {
            datapath.count_drop(reason);
        }
        drop(kernel);
        if frames >= offload::FRAMES_PER_TURN {
            frames = 0;
            tokio::task::yield_now().await;
        }
    }
}

/// Logs a hint if iptables rules see bridged traffic. Docker Engine's rules, for example, drop
/// unknown traffic.
fn warn_of_other_rules() {
    if probe::firewall_sees_bridges() {
        tracing::info!(
            "this host's iptables rules apply to traffic between container VMs; if they drop it, \
             allow it with `iptables -I FORWARD -m physdev --physdev-is-bridged -j ACCEPT`"
        );
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
pub mod tests;
#[cfg(test)]
mod two_hosts;
