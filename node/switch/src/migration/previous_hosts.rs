//! The hosts that remote VMs have just left.
//!
//! A migration's target relays the VM's frames through the source until it sees that this switch
//! has the new location. The source therefore stays a valid sender for a few seconds.

use crate::fabric::Fabric;
use berth_model::network::SwitchAddress;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// Time for which a VM's previous host may still send its frames.
const GRACE_PERIOD: Duration = Duration::from_secs(5);

/// Recent moves, by the first half of the NIC's network id and its MAC.
#[derive(Default)]
pub struct PreviousHosts(BTreeMap<([u8; 16], [u8; 6]), Move>);

struct Move {
    from: SwitchAddress,
    to: SwitchAddress,
    at: Instant,
}

impl PreviousHosts {
    /// Records the NICs that are on different remote hosts in the two fabrics.
    pub fn record(&mut self, before: &Fabric, now: &Fabric) {
        for (network, mac, [from, to]) in now.moves_since(before) {
            if let Some(half) = network.as_bytes().first_chunk() {
                self.0.insert((*half, mac), Move { from, to, at: Instant::now() });
            }
        }
    }

    /// Returns the host to which the sender of `frame` has moved from `host`, or else `host`.
    pub fn current(&self, host: SwitchAddress, network: [u8; 16], frame: &[u8]) -> SwitchAddress {
        let mac = frame.get(6..).and_then(|rest| rest.first_chunk());
        let moved = mac.and_then(|mac| self.0.get(&(network, *mac)));
        moved.filter(|moved| moved.from == host).map_or(host, |moved| moved.to)
    }

    pub fn hosts(&self) -> impl Iterator<Item = SwitchAddress> {
        self.0.values().map(|moved| moved.from)
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Removes the moves whose grace period has ended. Returns whether there were any.
    pub fn expire(&mut self) -> bool {
        let before = self.0.len();
        self.0.retain(|_, moved| moved.at.elapsed() < GRACE_PERIOD);
        self.0.len() < before
    }
}
