//! Between replicas: delay, loss, doubles, reordering and partitions, one way too.
//!
//! Guarantees: what a replica passes on for a client keeps its order and comes once or not at all, as
//! on a real link; raft's own messages may be doubled and overtake each other, which raft allows.
//! Does not: carry what nodes say; sessions do.

use super::rng::SimRng;
use super::time::{MILLISECOND, Micros};
use berth_raft::stepped::SteppedPacket;
use std::collections::{BTreeMap, BTreeSet};

/// The direction from one replica to another.
pub type ReplicaPath = (u64, u64);

#[derive(Debug, Default)]
pub struct Network {
    /// Nothing comes through here.
    pub cut: BTreeSet<ReplicaPath>,
    /// In a thousand raft messages.
    pub lost: u32,
    pub doubled: u32,
    /// Longest delay beyond the ordinary one.
    pub slow: Micros,
    /// When the last letter of each link arrives.
    last: BTreeMap<ReplicaPath, Micros>,
}

impl Network {
    /// When the letter arrives: never, once or twice.
    pub fn carry(
        &mut self,
        way: ReplicaPath,
        letter: &SteppedPacket,
        now: Micros,
        dice: &mut SimRng,
    ) -> Vec<Micros> {
        if self.cut.contains(&way) {
            return Vec::new();
        }
        let mut arrive = |slow: Micros| now + dice.within(100..1000) + dice.within(0..slow + 1);
        if !letter.may_stray() {
            let last = self.last.entry(way).or_default();
            *last = arrive(self.slow).max(*last + 1);
            return vec![*last];
        }
        let (first, second) = (arrive(self.slow), arrive(self.slow + 20 * MILLISECOND));
        let mut arrivals = Vec::new();
        if !dice.permille(self.lost) {
            arrivals.push(first);
        }
        if dice.permille(self.doubled) {
            arrivals.push(second);
        }
        arrivals
    }

    pub fn heal(&mut self) {
        *self = Self { last: std::mem::take(&mut self.last), ..Self::default() };
    }
}
