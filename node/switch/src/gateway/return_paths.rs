//! Return paths to the gateways of other hosts.
//!
//! Every host serves every published port. A host with no NIC on the network connects to the guest
//! using the client's address, and the guest replies to its own host's gateway. That gateway looks
//! up in this table where to forward the reply.
//!
//! An entry lasts while either end sends a packet at least once a minute, which the gateways
//! ensure.

use super::packets::Flow;
use berth_model::network::SwitchAddress;
use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;
use tokio::time::Instant;

/// A return path expires after this long without traffic.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Table size below which expired entries are not swept.
const SWEEP_SIZE_MIN: usize = 1024;

/// The table of return paths.
#[derive(Default)]
pub struct ReturnPaths(Mutex<ReturnPathTable>);

/// The return paths by flow, each with the time of its last use.
#[derive(Default)]
struct ReturnPathTable {
    hosts: BTreeMap<Flow, (SwitchAddress, Instant)>,
    /// Table size that triggers the next sweep.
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
