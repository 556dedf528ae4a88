//! Return paths to the gateways of other hosts.
//!
//! Every host serves every published port. A host with no NIC on the network connects to the guest
//! using the client's address, and the guest replies to its own host's gateway. That gateway looks
//! up in this table where to forward the reply.
//!
//! An entry expires after a minute without a packet. The gateways probe idle TCP connections.

use super::packets::{self, Flow, FlowProtocol};
use berth_model::network::{Nic, SwitchAddress};
use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;
use tokio::time::Instant;

/// The record of which remote gateway handles a flow expires after this long without traffic on the
/// flow.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Expired return paths are removed only once the table has at least this many entries.
const SWEEP_SIZE_MIN: usize = 1024;

/// Records which other host's gateway must receive a local guest's replies on each flow.
#[derive(Default)]
pub struct ReturnPaths(Mutex<ReturnPathTable>);

/// The end of a flow that sent a packet.
#[derive(Clone, Copy)]
pub enum FlowEnd {
    Guest,
    Gateway,
}

#[derive(Clone, Copy)]
struct ReturnPath {
    /// The host that must receive the guest's replies.
    host: SwitchAddress,
    last_used: Instant,
    /// Whether each [`FlowEnd`] has closed its direction of a TCP connection.
    closed: [bool; 2],
    /// Whether the flow began with a packet from that host's gateway.
    is_inbound: bool,
}

#[derive(Default)]
struct ReturnPathTable {
    hosts: BTreeMap<Flow, ReturnPath>,
    /// Number of entries at which expired entries are next removed.
    sweep_threshold: usize,
}

impl ReturnPaths {
    /// Records that `host`'s gateway handles `flow` of a local guest.
    pub fn record(&self, flow: Flow, host: &SwitchAddress) {
        self.insert(flow, host, false);
    }

    /// Like [`Self::record`], for a packet from that gateway.
    pub fn record_inbound(&self, flow: Flow, host: &SwitchAddress) {
        self.insert(flow, host, true);
    }

    fn insert(&self, flow: Flow, host: &SwitchAddress, is_inbound: bool) {
        let mut table = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let now = Instant::now();
        let new = ReturnPath { host: *host, last_used: now, closed: [false; 2], is_inbound };
        let path = table.hosts.entry(flow).or_insert(new);
        *path = if path.host == *host { ReturnPath { last_used: now, ..*path } } else { new };
        if table.hosts.len() > table.sweep_threshold.max(SWEEP_SIZE_MIN) {
            table.hosts.retain(|_, path| now - path.last_used < IDLE_TIMEOUT);
            table.sweep_threshold = 2 * table.hosts.len();
        }
    }

    /// Records whether a packet opens or closes the TCP connection of a known flow.
    pub fn track(&self, flow: &Flow, sender: FlowEnd, packet: &[u8]) {
        let segment = packets::segment(packet).filter(|it| it.syn() || it.fin() || it.rst());
        let Some(segment) = segment else { return };
        let mut table = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(path) = table.hosts.get_mut(flow) else { return };
        if segment.syn() || segment.rst() {
            path.closed = [segment.rst(); 2];
        } else {
            path.closed[sender as usize] = true;
        }
    }

    /// Returns the host whose gateway is still using the addresses and ports of `flow`.
    pub fn holder(&self, flow: &Flow) -> Option<SwitchAddress> {
        let table = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let path = table.hosts.get(flow)?;
        (path.closed != [true; 2] && path.last_used.elapsed() < IDLE_TIMEOUT).then_some(path.host)
    }

    pub fn remove(&self, flow: &Flow) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).hosts.remove(flow);
    }

    /// Removes the entries that lead from `nic` to `host`.
    pub fn forget(&self, host: &SwitchAddress, nic: &Nic) {
        let mut table = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        table.hosts.retain(|flow, path| {
            path.host != *host || (flow.network, flow.guest_ipv4()) != (nic.network, nic.address)
        });
    }

    /// Returns the host whose gateway expects the guest's packets on `flow`. That gateway may be gone, so
    /// they refresh only the entry of an inbound UDP flow, which gateways of earlier releases do not announce.
    pub fn host(&self, flow: &Flow) -> Option<SwitchAddress> {
        let mut table = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let ReturnPath { host, last_used, is_inbound, .. } = table.hosts.get_mut(flow)?;
        let now = Instant::now();
        if now - *last_used >= IDLE_TIMEOUT {
            return None;
        }
        if flow.kind != FlowProtocol::Tcp && *is_inbound {
            *last_used = now;
        }
        Some(*host)
    }
}
