//! The simulated network between replicas: delay, loss, duplication, reordering and partitions,
//! including one-way partitions.
//!
//! Guarantees: client requests that a replica forwards arrive in order and at most once, as on a
//! real link. Raft's own messages may be duplicated and reordered, which Raft tolerates. Does not:
//! carry node traffic; `sessions` does.

use super::rng::SimRng;
use super::time::{MILLISECOND, Micros};
use berth_raft::stepped::SteppedPacket;
use std::collections::{BTreeMap, BTreeSet};

/// The direction from one replica to another.
pub type ReplicaPath = (u64, u64);

#[derive(Debug, Default)]
pub struct Network {
    /// The directed replica-to-replica paths on which all packets are dropped.
    pub cut: BTreeSet<ReplicaPath>,
    /// Rates of lost and of duplicated Raft messages, per thousand.
    pub lost: u32,
    pub doubled: u32,
    /// Maximum extra delay on top of the normal latency.
    pub slow: Micros,
    /// For each path between replicas, the arrival time of the last packet that needs ordered
    /// delivery. Later such packets must not overtake it.
    last: BTreeMap<ReplicaPath, Micros>,
}

impl Network {
    /// Returns the arrival times of a packet: none if it is lost, and two if it is duplicated.
    pub fn arrival_times(
        &mut self,
        path: ReplicaPath,
        packet: &SteppedPacket,
        now: Micros,
        rng: &mut SimRng,
    ) -> Vec<Micros> {
        if self.cut.contains(&path) {
            return Vec::new();
        }
        let mut arrive = |slow: Micros| now + rng.within(100..1000) + rng.within(0..slow + 1);
        if !packet.tolerates_unreliable_delivery() {
            let last = self.last.entry(path).or_default();
            *last = arrive(self.slow).max(*last + 1);
            return vec![*last];
        }
        let (first, second) = (arrive(self.slow), arrive(self.slow + 20 * MILLISECOND));
        let mut arrivals = Vec::new();
        if !rng.permille(self.lost) {
            arrivals.push(first);
        }
        if rng.permille(self.doubled) {
            arrivals.push(second);
        }
        arrivals
    }

    pub fn heal(&mut self) {
        *self = Self { last: std::mem::take(&mut self.last), ..Self::default() };
    }
}
