//! Return paths to the gateways of other hosts.
//!
//! Every host serves every published port. A host with no NIC on the network connects to the guest
//! using the client's address, and the guest replies to its own host's gateway. That gateway looks
//! up in this table where to forward the reply.
//!
//! An entry lasts while either end sends a packet at least once a minute, which the gateways
//! ensure.

use super::packets::Flow;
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

/// The host that must receive the guest's replies on each flow, and the time at which the entry was
/// last used.
#[derive(Default)]
struct ReturnPathTable {
    hosts: BTreeMap<Flow, (SwitchAddress, Instant)>,
    /// Number of entries at which expired entries are next removed.
    sweep_threshold: usize,
}

impl ReturnPaths {
    /// Records that `host`'s gateway handles `flow` of a local guest.
    pub fn record(&self, flow: Flow, host: &SwitchAddress) {
        let mut table = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let now = Instant::now();
        table.hosts.insert(flow, (*host, now));
        if table.hosts.len() > table.sweep_threshold.max(SWEEP_SIZE_MIN) {
            table.hosts.retain(|_, (_, last_used)| now - *last_used < IDLE_TIMEOUT);
            table.sweep_threshold = 2 * table.hosts.len();
        }
    }

    /// Removes the entries that lead from `nic` to `host`.
    pub fn forget(&self, host: &SwitchAddress, nic: &Nic) {
        let mut table = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        table.hosts.retain(|flow, (to, _)| {
            to != host || (flow.network, flow.guest_ipv4()) != (nic.network, nic.address)
        });
    }

    /// Returns the host whose gateway expects the guest's packets on `flow`, and refreshes the
    /// entry.
    pub fn host(&self, flow: &Flow) -> Option<SwitchAddress> {
        let mut table = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let (host, last_used) = table.hosts.get_mut(flow)?;
        let now = Instant::now();
        if now - *last_used >= IDLE_TIMEOUT {
            return None;
        }
        *last_used = now;
        Some(*host)
    }
}
