//! Detects divergence: a replica records its state hash at some indexes and compares it with the
//! leader's.
//!
//! ```text
//!   follower ─ own hash ─► leader ─ its hash, once most have the same ─► followers
//! ```
//!
//! Guarantees: the majority's hash is authoritative, so the diverged replica stops even if it is the
//! leader. A hash is discarded after it has been compared.
//!
//! Does not: do IO. The loop stops the diverged replica.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::options::ReplicaId;

/// Number of hashes retained. The leader may be this many comparisons ahead or behind.
const KEPT: usize = 64;

#[derive(Default)]
pub(crate) struct Hashes {
    ours: VecDeque<(u64, u64)>,
    leaders: VecDeque<(u64, u64)>,
    /// The leader's newest `(index, hash)`, until it has been sent to the followers.
    pub(crate) untold: Option<(u64, u64)>,
    /// The newest index that any replica reported, and each replica's hash at that index.
    newest: u64,
    said: BTreeMap<ReplicaId, u64>,
}

/// The result of comparing state hashes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HashComparison {
    /// The result is not known, because a hash for the same index is missing.
    Open,
    Same,
    Different,
}

impl Hashes {
    /// Records this replica's state hash after `index`, and compares it with the leader's.
    pub(crate) fn record_own(&mut self, index: u64, hash: u64) -> HashComparison {
        let verdict = compare(&mut self.leaders, index, hash);
        if verdict == HashComparison::Open {
            keep(&mut self.ours, index, hash);
        }
        verdict
    }

    /// Records the leader's state hash after `index`, and compares it with this replica's.
    pub(crate) fn record_leader(&mut self, index: u64, hash: u64) -> HashComparison {
        let verdict = compare(&mut self.ours, index, hash);
        if verdict == HashComparison::Open {
            keep(&mut self.leaders, index, hash);
        }
        verdict
    }

    /// Records the state hash of `replica` after `index`. Only the newest index is retained.
    pub(crate) fn record_peer(&mut self, replica: ReplicaId, index: u64, hash: u64) {
        if index > self.newest {
            self.newest = index;
            self.said.clear();
        }
        if index == self.newest {
            self.said.insert(replica, hash);
        }
    }

    /// Returns whether every reported hash equals `ours`.
    pub(crate) fn is_undisputed(&self, ours: u64) -> bool {
        self.said.values().all(|hash| *hash == ours)
    }

    /// Compares the hash of `leader` with the majority's hash. If all reachable voters have
    /// reported and no hash has a majority, the leader's hash wins.
    pub(crate) fn compare_with_majority(
        &self,
        leader: ReplicaId,
        voters: &BTreeSet<ReplicaId>,
        can_speak: impl Fn(ReplicaId) -> bool,
    ) -> HashComparison {
        let Some(leaders) = self.said.get(&leader) else { return HashComparison::Open };
        let have_most = |hash: &u64| {
            let alike = voters.iter().filter(|voter| self.said.get(voter) == Some(hash));
            alike.count() > voters.len() / 2
        };
        let is_silent = |voter: &ReplicaId| !self.said.contains_key(voter) && can_speak(*voter);
        if have_most(leaders) {
            HashComparison::Same
        } else if self.said.values().any(have_most) {
            HashComparison::Different
        } else if voters.iter().any(is_silent) {
            HashComparison::Open
        } else {
            HashComparison::Same
        }
    }
}

fn compare(others: &mut VecDeque<(u64, u64)>, index: u64, hash: u64) -> HashComparison {
    match others.iter().position(|(at, _)| *at == index) {
        Some(position) => match others.remove(position) {
            Some((_, other)) if other == hash => HashComparison::Same,
            Some(_) => HashComparison::Different,
            None => HashComparison::Open,
        },
        None => HashComparison::Open,
    }
}

fn keep(list: &mut VecDeque<(u64, u64)>, index: u64, hash: u64) {
    list.retain(|(at, _)| *at != index);
    list.push_back((index, hash));
    if list.len() > KEPT {
        list.pop_front();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hashes_are_compared_whichever_comes_first() {
        let mut hashes = Hashes::default();
        assert_eq!(hashes.record_own(1024, 7), HashComparison::Open);
        assert_eq!(hashes.record_leader(1024, 7), HashComparison::Same);
        assert_eq!(hashes.record_leader(2048, 8), HashComparison::Open);
        assert_eq!(hashes.record_own(2048, 9), HashComparison::Different);
    }

    #[test]
    fn what_most_have_counts_and_of_two_the_leader() {
        let by_most = |said: &[(ReplicaId, u64)], can_speak: &[ReplicaId]| {
            let mut hashes = Hashes::default();
            hashes.record_peer(3, 1024, 5);
            said.iter().for_each(|(replica, hash)| hashes.record_peer(*replica, 2048, *hash));
            hashes.record_peer(3, 1024, 5);
            hashes.compare_with_majority(1, &BTreeSet::from([1, 2, 3]), |voter| {
                can_speak.contains(&voter)
            })
        };
        assert_eq!(by_most(&[(1, 7)], &[2, 3]), HashComparison::Open);
        assert_eq!(by_most(&[(2, 7), (3, 7)], &[2, 3]), HashComparison::Open);
        assert_eq!(by_most(&[(1, 7), (3, 7)], &[2, 3]), HashComparison::Same);
        assert_eq!(by_most(&[(1, 8), (2, 7)], &[2, 3]), HashComparison::Open);
        assert_eq!(by_most(&[(1, 8), (2, 7), (3, 7)], &[2, 3]), HashComparison::Different);
        assert_eq!(by_most(&[(1, 8), (2, 7)], &[2]), HashComparison::Same);
        assert_eq!(by_most(&[(1, 8), (2, 7), (4, 7)], &[2]), HashComparison::Same, "4 has no vote");
    }

    #[test]
    fn memory_is_bounded() {
        let mut hashes = Hashes::default();
        for index in 0..1000 {
            hashes.record_own(index, 1);
            hashes.record_leader(index + 5000, 1);
        }
        assert_eq!((hashes.ours.len(), hashes.leaders.len()), (KEPT, KEPT));
    }
}
