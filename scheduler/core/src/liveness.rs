//! The leader's heartbeat timers, counted in ticks.
//!
//! Guarantees: after [`Liveness::restart`] (an election), every host has the full timeout again. In
//! a large cell, that timeout starts over for as long as other hosts keep reconnecting. A
//! late tick counts as one tick, so a stalled leader does not declare hosts unresponsive because of
//! its own stall.
//!
//! Does not: read a clock or change the fleet. The caller acts on the returned hosts.

use berth_model::HostId;
use std::collections::{BTreeMap, BTreeSet};

/// After an election, each time this many hosts have reconnected, the others get a new timeout. They
/// are probably waiting for the leader, which cannot admit thousands of hosts within one timeout.
const RECONNECT_STEP: usize = 64;

#[derive(Clone, Debug)]
pub struct Liveness {
    silent_after_ticks: u64,
    now: u64,
    /// Tick of the last heartbeat from each connected host.
    last_heartbeat: BTreeMap<HostId, u64>,
    /// The hosts that have sent no heartbeat since the election, and the count of reconnected hosts.
    awaited: BTreeSet<HostId>,
    reconnected: usize,
}

impl Liveness {
    pub fn new(silent_after_ticks: u64) -> Self {
        let (last_heartbeat, awaited) = Default::default();
        Self { silent_after_ticks, now: 0, last_heartbeat, awaited, reconnected: 0 }
    }

    /// Discards all timers and starts a full timeout for each host in `connected`.
    pub fn restart(&mut self, connected: impl IntoIterator<Item = HostId>) {
        (self.awaited, self.reconnected) = (connected.into_iter().collect(), 0);
        self.last_heartbeat = self.awaited.iter().map(|host| (*host, self.now)).collect();
    }

    pub fn record_heartbeat(&mut self, host: HostId) {
        self.last_heartbeat.insert(host, self.now);
        if self.awaited.remove(&host) {
            self.reconnected += 1;
            if self.reconnected.is_multiple_of(RECONNECT_STEP) {
                self.last_heartbeat.extend(self.awaited.iter().map(|host| (*host, self.now)));
            }
        }
    }

    /// Advances time by one tick and returns the hosts whose heartbeat timeout has expired. A host
    /// is returned again after each further timeout, until it sends a heartbeat or is passed to
    /// [`Liveness::forget`], because the caller's command that marks it as unresponsive may have
    /// been lost.
    pub fn tick(&mut self) -> Vec<HostId> {
        self.now += 1;
        let (now, limit) = (self.now, self.silent_after_ticks);
        let mut silent = Vec::new();
        for (host, last_heartbeat) in &mut self.last_heartbeat {
            if now - *last_heartbeat > limit {
                *last_heartbeat = now;
                silent.push(*host);
            }
        }
        silent
    }

    /// Returns the hosts that have sent no heartbeat for at least `ticks` ticks and are not yet
    /// recorded as unresponsive.
    pub fn quiet(&self, ticks: u64) -> Vec<HostId> {
        let quiet = self
            .last_heartbeat
            .iter()
            .filter(|(_, last_heartbeat)| self.now - **last_heartbeat >= ticks);
        quiet.map(|(host, _)| *host).collect()
    }

    /// Stops tracking a host once the fleet has recorded it as unresponsive.
    pub fn forget(&mut self, host: HostId) {
        self.last_heartbeat.remove(&host);
        self.awaited.remove(&host);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn host(n: u8) -> HostId {
        HostId::from_bytes([n; 16])
    }

    fn ticks(liveness: &mut Liveness, count: u64) -> Vec<HostId> {
        (0..count).flat_map(|_| liveness.tick()).collect()
    }

    #[test]
    fn host_with_timely_heartbeats_never_times_out() {
        let mut liveness = Liveness::new(3);
        for _ in 0..10 {
            liveness.record_heartbeat(host(1));
            assert_eq!(ticks(&mut liveness, 3), []);
        }
    }

    #[test]
    fn silent_host_is_reported_once_per_timeout() {
        let mut liveness = Liveness::new(3);
        liveness.record_heartbeat(host(1));
        liveness.record_heartbeat(host(2));
        assert_eq!(ticks(&mut liveness, 3), []);
        liveness.record_heartbeat(host(2));
        assert_eq!(liveness.tick(), [host(1)]);
        liveness.forget(host(1));
        assert_eq!(ticks(&mut liveness, 2), []);
        assert_eq!(liveness.tick(), [host(2)]);
        assert_eq!(ticks(&mut liveness, 3), []);
        assert_eq!(liveness.tick(), [host(2)]);
    }

    #[test]
    fn hosts_that_wait_to_reconnect_time_out_only_after_the_others_stop_arriving() {
        let mut liveness = Liveness::new(3);
        liveness.restart((0..=192).map(host));
        for arrived in [64, 128, 192] {
            assert_eq!(ticks(&mut liveness, 3), []);
            (0..arrived).for_each(|n| liveness.record_heartbeat(host(n)));
        }
        assert_eq!(ticks(&mut liveness, 3), []);
        (1..192).for_each(|n| liveness.record_heartbeat(host(n)));
        assert_eq!(liveness.tick(), [host(0), host(192)]);
    }

    #[test]
    fn election_resets_timeout_of_every_host() {
        let mut liveness = Liveness::new(3);
        liveness.record_heartbeat(host(1));
        assert_eq!(ticks(&mut liveness, 3), []);
        liveness.restart([host(1), host(2)]);
        assert_eq!(ticks(&mut liveness, 3), []);
        assert_eq!(liveness.tick(), [host(1), host(2)]);
    }
}
