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
const FEW: usize = 1024;

/// The table of return paths.
#[derive(Default)]
pub struct ReturnPaths(Mutex<ReturnPath>);

/// The return paths by flow, each with the time of its last use.
#[derive(Default)]
struct ReturnPath {
    hosts: BTreeMap<Flow, (SwitchAddress, Instant)>,
    /// Table size that triggers the next sweep.
    many: usize,
}

impl ReturnPaths {
    /// Records that `host`'s gateway handles `flow` of a local guest.
    pub fn know(&self, flow: Flow, host: &SwitchAddress) {
        let mut known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let now = Instant::now();
        known.hosts.insert(flow, (*host, now));
        if known.hosts.len() > known.many.max(FEW) {
            known.hosts.retain(|_, (_, used)| now - *used < IDLE_TIMEOUT);
            known.many = 2 * known.hosts.len();
        }
    }

    /// Returns the host whose gateway expects the guest's packets on `flow`, and refreshes the
    /// entry.
    pub fn host(&self, flow: &Flow) -> Option<SwitchAddress> {
        let mut known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let (host, used) = known.hosts.get_mut(flow)?;
        let now = Instant::now();
        if now - *used >= IDLE_TIMEOUT {
            return None;
        }
        *used = now;
        Some(*host)
    }
}
