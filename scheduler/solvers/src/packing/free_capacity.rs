//! Indexes hosts by free capacity, so that a search visits distinct free vectors instead of all
//! hosts.
//!
//! Guarantees: [`FreeCapacityIndex::best`] evaluates each distinct free vector of the open hosts
//! once, and the lowest host index wins ties. [`FreeCapacityIndex::take`] and
//! [`FreeCapacityIndex::give`] undo each other exactly.
//!
//! Does not: evaluate rules. The caller supplies a predicate for the allowed hosts.

use super::guide::Guide;
use berth_model::{Bytes, MilliCpus, Resources};
use std::collections::{BTreeMap, BTreeSet};

/// The free capacity of all hosts. The hosts that may receive VMs ("open" hosts) are also indexed
/// by their free capacity.
#[derive(Clone, Debug)]
pub struct FreeCapacityIndex {
    free: Vec<Resources>,
    open: Vec<bool>,
    by_free: BTreeMap<(u64, u64), BTreeSet<usize>>,
}

impl FreeCapacityIndex {
    pub fn new(hosts: impl IntoIterator<Item = (Resources, bool)>) -> FreeCapacityIndex {
        let (free, open): (Vec<_>, Vec<_>) = hosts.into_iter().unzip();
        let mut hosts =
            FreeCapacityIndex { open: vec![false; open.len()], free, by_free: BTreeMap::new() };
        for (host, open) in open.into_iter().enumerate() {
            if open {
                hosts.open(host);
            }
        }
        hosts
    }

    pub fn free(&self, host: usize) -> Resources {
        self.free[host]
    }

    pub fn is_open(&self, host: usize) -> bool {
        self.open[host]
    }

    pub fn open(&mut self, host: usize) {
        if !self.open[host] {
            self.open[host] = true;
            self.by_free.entry(key(self.free[host])).or_default().insert(host);
        }
    }

    pub fn close(&mut self, host: usize) {
        if self.open[host] {
            self.open[host] = false;
            self.unindex(host);
        }
    }

    /// Allocates `charge` on `host`, which must have enough free capacity.
    pub fn take(&mut self, host: usize, charge: Resources) {
        self.set(host, self.free[host] - charge);
    }

    /// Releases `charge` on `host`.
    pub fn give(&mut self, host: usize, charge: Resources) {
        self.set(host, self.free[host] + charge);
    }

    /// Returns the host on which placing `charge` is cheapest according to the cost model `guide`,
    /// among the allowed hosts that may receive VMs. Ties are broken by least free capacity, then
    /// lowest host index.
    pub fn best(
        &self,
        guide: &Guide,
        charge: Resources,
        allowed: impl Fn(usize) -> bool,
    ) -> Option<usize> {
        let mut best: Option<((u32, u64, u64), usize)> = None;
        for (free, hosts) in self.by_free.range((charge.cpu.0, 0)..) {
            if free.1 < charge.memory.0 {
                continue;
            }
            let capacity = Resources { cpu: MilliCpus(free.0), memory: Bytes(free.1) };
            let rank = (guide.cost(capacity, charge), free.0, free.1);
            if best.is_some_and(|(least, _)| rank >= least) {
                continue;
            }
            if let Some(host) = hosts.iter().copied().find(|&host| allowed(host)) {
                best = Some((rank, host));
            }
        }
        best.map(|(_, host)| host)
    }

    /// The number of distinct (free CPU, free memory) pairs among the hosts that may receive VMs.
    pub fn distinct(&self) -> usize {
        self.by_free.len()
    }

    fn set(&mut self, host: usize, free: Resources) {
        if !self.open[host] {
            self.free[host] = free;
            return;
        }
        self.unindex(host);
        self.free[host] = free;
        self.by_free.entry(key(free)).or_default().insert(host);
    }

    fn unindex(&mut self, host: usize) {
        let key = key(self.free[host]);
        if let Some(hosts) = self.by_free.get_mut(&key) {
            hosts.remove(&host);
            if hosts.is_empty() {
                self.by_free.remove(&key);
            }
        }
    }
}

pub fn key(free: Resources) -> (u64, u64) {
    (free.cpu.0, free.memory.0)
}
