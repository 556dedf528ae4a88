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

/// Number of state machine hashes retained for detecting divergence. Hashes can be compared as long
/// as the leader is at most this many hashes ahead of or behind this replica.
const HASHES_MAX: usize = 64;

#[derive(Default)]
pub(crate) struct Hashes {
    ours: VecDeque<(u64, u64)>,
    leaders: VecDeque<(u64, u64)>,
    /// The leader's newest state machine hash as `(log index, hash)`, until it has been sent to the
    /// followers.
    pub(crate) unsent: Option<(u64, u64)>,
    /// The newest log index for which any replica has reported a state machine hash. `reported`
    /// holds each replica's hash at that index.
    newest: u64,
    reported: BTreeMap<ReplicaId, u64>,
}

/// The result of comparing state hashes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HashComparison {
    /// The replicas' states cannot be compared yet, because the other side's hash for the same log
    /// index is missing.
    Open,
    Same,
    Different,
}

impl Hashes {
    /// Records this replica's state hash after `index`, and compares it with the leader's.
    pub(crate) fn record_own(&mut self, index: u64, hash: u64) -> HashComparison {
        let verdict = compare(&mut self.leaders, index, hash);
        if verdict == HashComparison::Open {
            remember(&mut self.ours, index, hash);
        }
        verdict
    }

    /// Records the leader's state hash after `index`, and compares it with this replica's.
    pub(crate) fn record_leader(&mut self, index: u64, hash: u64) -> HashComparison {
        let verdict = compare(&mut self.ours, index, hash);
        if verdict == HashComparison::Open {
            remember(&mut self.leaders, index, hash);
        }
        verdict
    }

    /// Records the state hash of `replica` after `index`. Only the newest index is retained.
    pub(crate) fn record_peer(&mut self, replica: ReplicaId, index: u64, hash: u64) {
        if index > self.newest {
            self.newest = index;
            self.reported.clear();
        }
        if index == self.newest {
            self.reported.insert(replica, hash);
        }
    }

    /// Returns whether every state machine hash that the replicas reported equals `ours`.
    pub(crate) fn is_undisputed(&self, ours: u64) -> bool {
        self.reported.values().all(|hash| *hash == ours)
    }

    /// Compares the state machine hash of `leader` with the hash that a majority of voters
    /// reported. If all reachable voters have reported and no hash has a majority, the leader's
    /// hash counts as correct.
    pub(crate) fn compare_with_majority(
        &self,
        leader: ReplicaId,
        voters: &BTreeSet<ReplicaId>,
        is_reachable: impl Fn(ReplicaId) -> bool,
    ) -> HashComparison {
        let Some(leaders) = self.reported.get(&leader) else { return HashComparison::Open };
        let has_majority = |hash: &u64| {
            let matching = voters.iter().filter(|voter| self.reported.get(voter) == Some(hash));
            matching.count() > voters.len() / 2
        };
        let is_pending =
            |voter: &ReplicaId| !self.reported.contains_key(voter) && is_reachable(*voter);
        if has_majority(leaders) {
            HashComparison::Same
        } else if self.reported.values().any(has_majority) {
            HashComparison::Different
        } else if voters.iter().any(is_pending) {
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

fn remember(list: &mut VecDeque<(u64, u64)>, index: u64, hash: u64) {
    list.retain(|(at, _)| *at != index);
    list.push_back((index, hash));
    if list.len() > HASHES_MAX {
        list.pop_front();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn local_and_leader_hashes_are_compared_in_either_arrival_order() {
        let mut hashes = Hashes::default();
        assert_eq!(hashes.record_own(1024, 7), HashComparison::Open);
        assert_eq!(hashes.record_leader(1024, 7), HashComparison::Same);
        assert_eq!(hashes.record_leader(2048, 8), HashComparison::Open);
        assert_eq!(hashes.record_own(2048, 9), HashComparison::Different);
    }

    #[test]
    fn majority_hash_wins_and_leader_breaks_ties() {
        let compare_with_majority = |reported: &[(ReplicaId, u64)], is_reachable: &[ReplicaId]| {
            let mut hashes = Hashes::default();
            hashes.record_peer(3, 1024, 5);
            reported.iter().for_each(|(replica, hash)| hashes.record_peer(*replica, 2048, *hash));
            hashes.record_peer(3, 1024, 5);
            hashes.compare_with_majority(1, &BTreeSet::from([1, 2, 3]), |voter| {
                is_reachable.contains(&voter)
            })
        };
        assert_eq!(compare_with_majority(&[(1, 7)], &[2, 3]), HashComparison::Open);
        assert_eq!(compare_with_majority(&[(2, 7), (3, 7)], &[2, 3]), HashComparison::Open);
        assert_eq!(compare_with_majority(&[(1, 7), (3, 7)], &[2, 3]), HashComparison::Same);
        assert_eq!(compare_with_majority(&[(1, 8), (2, 7)], &[2, 3]), HashComparison::Open);
        assert_eq!(
            compare_with_majority(&[(1, 8), (2, 7), (3, 7)], &[2, 3]),
            HashComparison::Different
        );
        assert_eq!(compare_with_majority(&[(1, 8), (2, 7)], &[2]), HashComparison::Same);
        assert_eq!(
            compare_with_majority(&[(1, 8), (2, 7), (4, 7)], &[2]),
            HashComparison::Same,
            "replica 4 is not a voter"
        );
    }

    #[test]
    fn number_of_stored_hashes_is_bounded() {
        let mut hashes = Hashes::default();
        for index in 0..1000 {
            hashes.record_own(index, 1);
            hashes.record_leader(index + 5000, 1);
        }
        assert_eq!((hashes.ours.len(), hashes.leaders.len()), (HASHES_MAX, HASHES_MAX));
    }
}
