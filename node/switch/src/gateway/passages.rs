//! Answers to gateways of other hosts.
//!
//! A published port is served by every host. One that has nothing of the network speaks to the
//! guest in a client's name, and the guest answers to the gateway of its own host: here it is known
//! whom the answer is for.
//! Promises: a conversation is known for as long as either end says something each minute, and
//! gateways see to that.

use super::packets::Flow;
use berth_model::network::SwitchAddress;
use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;
use tokio::time::Instant;

/// Who says nothing for that long is forgotten.
const SILENCE: Duration = Duration::from_secs(60);
/// Below that many nothing is looked through for those that are to be forgotten.
const FEW: usize = 1024;

#[derive(Default)]
pub struct Passages(Mutex<Known>);

#[derive(Default)]
struct Known {
    hosts: BTreeMap<Flow, (SwitchAddress, Instant)>,
    /// How many there are when they are looked through next.
    many: usize,
}

impl Passages {
    /// `host`'s gateway spoke to a guest here.
    pub fn know(&self, flow: Flow, host: &SwitchAddress) {
        let mut known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let now = Instant::now();
        known.hosts.insert(flow, (*host, now));
        if known.hosts.len() > known.many.max(FEW) {
            known.hosts.retain(|_, (_, used)| now - *used < SILENCE);
            known.many = 2 * known.hosts.len();
        }
    }

    /// Whose gateway waits for what the guest says.
    pub fn host(&self, flow: &Flow) -> Option<SwitchAddress> {
        let mut known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let (host, used) = known.hosts.get_mut(flow)?;
        let now = Instant::now();
        if now - *used >= SILENCE {
            return None;
        }
        *used = now;
        Some(*host)
    }
}
