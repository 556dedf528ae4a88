//! Keeps a VM reachable during a live migration, until every switch has its new location.
//!
//! ```text
//!  peer ──► source switch ── mirrored frames ──► target switch ──► VM
//!  peer ◄── source switch ◄── relayed frames ─── target switch ◄── VM
//! ```
//!
//! | step | source ([`departure`]) | target ([`arrival`]) |
//! |---|---|---|
//! | the copy starts | records the frames that it gives the VM | connects the waiting VM |
//! | the VM pauses | mirrors the unread and all later frames | holds the mirrored frames |
//! | the VM resumes | forwards frames in both directions | delivers the held frames |
//!
//! Guarantees:
//! - An aborted migration loses no frame, because the source's VM receives all of them too.
//! - The two switches accept frames only from each other, for the VM that their nodes named.
//! - Queues are bounded, and all state expires.
//! - With a node or switch of an earlier release on either side, nothing is forwarded.
//!
//! This state is not stored, so a restart of the switch ends the forwarding.

mod arrival;
mod control;
mod departure;
mod message;
mod mirror;
mod previous_hosts;

pub use control::{MigrationLink, listen, serve};
pub use mirror::{Backlog, Mirror, READS_IN_DOUBT, SentFrame, Unread};

use super::fabric::{Fabric, FrameRoute, MigrationRole};
use super::state::{NetworkState, NicSocketSpec};
use super::tunnel::Tunnel;
use arrival::Arrival;
use berth_model::network::{Nic, SwitchAddress};
use departure::Departure;
use message::{Message, VmTag};
use previous_hosts::PreviousHosts;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::Instant;

/// Interval at which [`Migrations::tick`] must be called.
pub const TICK: Duration = Duration::from_millis(100);
/// Maximum time for which a migrated VM's frames are forwarded while the directory still has its
/// old location, as it does in a cell without a leader.
const UNSETTLED_MAX: Duration = Duration::from_secs(600);

/// The migrations that this switch takes part in or has just learned of.
#[derive(Default)]
pub struct Migrations(Mutex<MigrationTable>);

#[derive(Default)]
struct MigrationTable {
    departures: BTreeMap<VmTag, Departure>,
    arrivals: BTreeMap<VmTag, Arrival>,
    previous_hosts: PreviousHosts,
}

/// The meaning of a frame that arrived through the tunnel.
pub enum Received {
    /// An ordinary frame, to be validated as if this host had sent it.
    FromHost(SwitchAddress, Vec<u8>),
    /// A tagged frame from a VM that has left this NIC socket.
    FromVm(String, Vec<u8>),
    /// A tagged frame for the VM that has arrived at this NIC socket. The source has filtered it.
    ToVm(String, Vec<u8>),
    /// The source's gateway has closed the flows of this NIC.
    Released(Nic),
    Nothing,
}

/// The progress of a completed migration through the directory.
#[derive(Clone, Copy)]
struct Completion {
    at: Instant,
    /// When this host's directory stopped placing the VM on the source.
    settled_at: Option<Instant>,
}

impl Migrations {
    /// Builds the fabric for the node's `state`, with the migrating VMs added. `previous` is the
    /// fabric that it replaces.
    pub fn fabric(
        &self,
        state: &Arc<NetworkState>,
        own: Option<SwitchAddress>,
        previous: &Fabric,
    ) -> Fabric {
        let mut table = self.table();
        table.departures.retain(|_, departure| departure.follow(state, own));
        table.arrivals.values_mut().for_each(|arrival| arrival.follow(state));
        let (mut extended, mut roles) = (Arc::clone(state), BTreeMap::new());
        for arrival in table.arrivals.values() {
            roles.insert(arrival.socket_id.clone(), arrival.extend(&mut extended));
        }
        for departure in table.departures.values() {
            if departure.extend(&mut extended, own) {
                roles.insert(departure.socket_id.clone(), MigrationRole::Departed);
            }
        }
        let fabric = Fabric::with_migrations(extended, own, roles);
        table.previous_hosts.record(previous, &fabric);
        fabric
    }

    /// Returns the switches that must stay tunnel peers even if the directory drops them.
    pub fn peers(&self) -> BTreeSet<SwitchAddress> {
        let table = self.table();
        let targets = table.departures.values().filter_map(|departure| departure.target);
        let sources = table.arrivals.values().filter_map(|arrival| arrival.source);
        targets.chain(sources).chain(table.previous_hosts.hosts()).collect()
    }

    pub fn is_empty(&self) -> bool {
        let table = self.table();
        table.departures.is_empty() && table.arrivals.is_empty() && table.previous_hosts.is_empty()
    }

    /// Repeats unanswered offers and removes expired state. `state` is the node's. Returns whether
    /// the fabric must be rebuilt.
    pub fn tick(&self, state: &NetworkState) -> bool {
        let mut table = self.table();
        let count = |table: &MigrationTable| table.departures.len() + table.arrivals.len();
        let before = count(&table);
        table.departures.retain(|_, departure| departure.tick(state));
        table.arrivals.retain(|_, arrival| !arrival.has_expired());
        table.previous_hosts.expire() || count(&table) < before
    }

    /// Classifies a frame that `host` sent through the tunnel with the network field `network`.
    pub fn receive(
        &self,
        (fabric, tunnel): (&Fabric, Option<&Arc<Tunnel>>),
        host: SwitchAddress,
        network: [u8; 16],
        frame: Vec<u8>,
    ) -> Received {
        let mut table = self.table();
        let tag = VmTag::in_network_field(network);
        if !table.arrivals.contains_key(&tag) && !table.departures.contains_key(&tag) {
            let mut departures = table.departures.values();
            return match departures.find_map(|it| it.sender(&host, network, &frame)) {
                Some((socket_id, slot)) => {
                    Received::FromVm(socket_id.to_owned(), super::fabric::tagged(&frame, slot))
                }
                None => {
                    Received::FromHost(table.previous_hosts.current(host, network, &frame), frame)
                }
            };
        }
        match (Message::read(network, frame), tunnel) {
            (Some(Message::Accept), _) => {
                if let Some(departure) = table.departures.get_mut(&tag) {
                    departure.accept(&host);
                }
                Received::Nothing
            }
            (Some(message), Some(tunnel)) => match table.arrivals.get_mut(&tag) {
                Some(arrival) => arrival.receive((fabric, tunnel), host, message),
                None => Received::Nothing,
            },
            (Some(_), None) | (None, _) => Received::Nothing,
        }
    }

    /// Sends a tagged frame to the target, if the VM of this NIC socket has left. Otherwise returns
    /// the frame.
    pub fn forward(&self, socket_id: &str, frame: Vec<u8>) -> Option<Vec<u8>> {
        let table = self.table();
        let mut departures = table.departures.values();
        match departures.find(|it| it.socket_id == socket_id && it.has_left()) {
            Some(departure) => {
                departure.mirror.push(SentFrame::Plain(frame));
                None
            }
            None => Some(frame),
        }
    }

    /// Records that `host` sent a unicast frame along `routes`, and so has their current location.
    pub fn record_informed(&self, host: SwitchAddress, routes: &[FrameRoute]) {
        let [FrameRoute::NicSocket { socket_id, .. }] = routes else { return };
        let mut table = self.table();
        if let Some(arrival) = table.arrivals.values_mut().find(|it| it.socket_id == *socket_id) {
            arrival.informed.insert(host);
        }
    }

    /// Returns the switch through which a newly arrived VM must send to `host`, which may not
    /// accept its frames from here yet. Without `host`, returns the switch that may own the VM's
    /// unknown gateway flows.
    pub fn relay(&self, socket_id: &str, host: Option<&SwitchAddress>) -> Option<SwitchAddress> {
        let table = self.table();
        let arrival = table.arrivals.values().find(|it| it.socket_id == socket_id)?;
        arrival.relay().filter(|_| host.is_none_or(|host| !arrival.informed.contains(host)))
    }

    fn table(&self) -> MutexGuard<'_, MigrationTable> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Completion {
    fn now() -> Completion {
        Completion { at: Instant::now(), settled_at: None }
    }

    fn settle(&mut self) {
        self.settled_at.get_or_insert_with(Instant::now);
    }

    /// Whether the directory has had the new location for `period`, or is too late to wait for.
    fn is_older_than(&self, period: Duration) -> bool {
        match self.settled_at {
            Some(settled_at) => settled_at.elapsed() >= period,
            None => self.at.elapsed() >= UNSETTLED_MAX + period,
        }
    }
}

/// Returns the hosts on which the directory places the NICs of a VM.
fn locations<'a>(
    state: &'a NetworkState,
    vm: &'a NicSocketSpec,
) -> impl Iterator<Item = SwitchAddress> + 'a {
    let entry = |nic: &Nic| state.directory.neighbours.get(&(nic.network, nic.address));
    vm.nics.iter().filter_map(entry).filter(|it| it.container == vm.container).map(|it| it.at)
}

/// Whether two VMs are the same container or share a MAC, so that a switch can serve only one.
fn conflicts(one: &NicSocketSpec, other: &NicSocketSpec) -> bool {
    let is_shared =
        |nic: &Nic| other.nics.iter().any(|it| (it.network, it.mac) == (nic.network, nic.mac));
    one.container == other.container || one.nics.iter().any(is_shared)
}

#[cfg(test)]
mod tests;
