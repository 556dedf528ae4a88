//! Placement constraints other than capacity: classes of allowed hosts, and anti-affinity groups.
//!
//! Guarantees: a group's count for a bucket equals the number of its members running there.
//!
//! Does not: account for lost hosts or partial plans. The planner applies those adjustments.

use std::collections::BTreeMap;

/// A set of hosts on which a VM may restart, identified by their positions in the ring of hosts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Allowed {
    words: Vec<u64>,
}

impl Allowed {
    pub(super) fn new(hosts: u32, allowed: impl Fn(u32) -> bool) -> Self {
        let mut words = vec![0; hosts.div_ceil(64) as usize];
        for position in (0..hosts).filter(|position| allowed(*position)) {
            words[position as usize / 64] |= 1 << (position % 64);
        }
        Self { words }
    }

    pub(super) fn contains(&self, position: u32) -> bool {
        self.words[position as usize / 64] >> (position % 64) & 1 == 1
    }

    /// Returns the ring position of the first allowed host at or after `from`, or `u32::MAX` if
    /// there is none.
    pub(super) fn next(&self, from: u32) -> u32 {
        let mut word = from as usize / 64;
        let mut mask = u64::MAX << (from % 64);
        while let Some(bits) = self.words.get(word) {
            let found = bits & mask;
            if found != 0 {
                return word as u32 * 64 + found.trailing_zeros();
            }
            mask = u64::MAX;
            word += 1;
        }
        u32::MAX
    }
}

/// A partition of the hosts into buckets, such as single hosts, racks, clusters or datastores.
#[derive(Clone, Debug)]
pub(super) struct Scope {
    /// Bucket (for example the rack) of each host, indexed by the host's ring position. A host
    /// without a bucket accepts no VM of an anti-affinity group that uses this scope.
    buckets: Vec<Option<u32>>,
    hosts: BTreeMap<u32, Vec<u32>>,
}

impl Scope {
    pub(super) fn new(buckets: Vec<Option<u32>>) -> Self {
        let mut hosts: BTreeMap<u32, Vec<u32>> = BTreeMap::new();
        for (position, bucket) in buckets.iter().enumerate() {
            if let Some(bucket) = bucket {
                hosts.entry(*bucket).or_default().push(position as u32);
            }
        }
        Self { buckets, hosts }
    }

    pub(super) fn bucket(&self, position: u32) -> Option<u32> {
        self.buckets[position as usize]
    }

    pub(super) fn hosts(&self, bucket: u32) -> &[u32] {
        self.hosts.get(&bucket).map_or(&[], Vec::as_slice)
    }
}

/// A set of VMs, of which at most `limit` may run in one bucket of `scope`. The users of a countable
/// resource are such a group too, with a limit for each bucket and an amount for each member.
#[derive(Clone, Debug)]
pub(super) struct AntiAffinityGroup {
    pub(super) scope: u32,
    pub(super) limit: u32,
    /// The units of a countable resource in each bucket. Empty for a rule.
    pub(super) supply: BTreeMap<u32, i64>,
    /// The units that a member of each class takes. The default is one.
    pub(super) amounts: BTreeMap<u32, i64>,
    /// Handles of the member VMs, sorted in ascending order.
    members: Vec<u32>,
    /// Number of the group's VMs in each bucket (such as a host or rack), as (bucket, count) pairs
    /// sorted by bucket. Empty buckets are omitted.
    counts: Vec<(u32, i64)>,
}

impl AntiAffinityGroup {
    pub(super) fn new(scope: u32, limit: u32) -> Self {
        let (supply, amounts) = Default::default();
        Self { scope, limit, supply, amounts, members: Vec::new(), counts: Vec::new() }
    }

    pub(super) fn limit_in(&self, bucket: u32) -> i64 {
        self.supply.get(&bucket).copied().unwrap_or(self.limit.into())
    }

    pub(super) fn amount(&self, class: u32) -> i64 {
        self.amounts.get(&class).copied().unwrap_or(1)
    }

    pub(super) fn members(&self) -> &[u32] {
        &self.members
    }

    pub(super) fn count(&self, bucket: u32) -> i64 {
        self.counts
            .binary_search_by_key(&bucket, |(bucket, _)| *bucket)
            .map_or(0, |at| self.counts[at].1)
    }

    pub(super) fn add_member(&mut self, vm: u32, class: u32, bucket: Option<u32>) {
        let amount = self.amount(class);
        if let Err(at) = self.members.binary_search(&vm) {
            self.members.insert(at, vm);
        }
        let Some(bucket) = bucket else { return };
        match self.counts.binary_search_by_key(&bucket, |(bucket, _)| *bucket) {
            Ok(at) => self.counts[at].1 += amount,
            Err(at) => self.counts.insert(at, (bucket, amount)),
        }
    }

    pub(super) fn remove_member(&mut self, vm: u32, class: u32, bucket: Option<u32>) {
        let amount = self.amount(class);
        if let Ok(at) = self.members.binary_search(&vm) {
            self.members.remove(at);
        }
        let Some(bucket) = bucket else { return };
        if let Ok(at) = self.counts.binary_search_by_key(&bucket, |(bucket, _)| *bucket) {
            self.counts[at].1 -= amount;
            if self.counts[at].1 == 0 {
                self.counts.remove(at);
            }
        }
    }
}
