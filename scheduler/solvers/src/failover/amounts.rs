//! Countable resources, and VMs that must restart on one host. Both count as more than one member of a
//! group.

use super::{CpuMemory, Failover, Slot, Vm};
use std::collections::{BTreeMap, BTreeSet};

/// Larger amounts are cut to this, so that no sum overflows.
const UNITS_MAX: u64 = 1 << 44;

impl Failover {
    /// Makes `group` the users of a countable resource, of which the host has `units`. The group needs a
    /// scope with one bucket for each host.
    pub fn set_supply(&mut self, group: u32, slot: Slot, units: u64) {
        let Some(bucket) = self.cluster.bucket(group, self.cluster.ring.position(slot)) else {
            return;
        };
        let units = units.min(UNITS_MAX) as i64;
        if self.cluster.group(group).supply.get(&bucket) == Some(&units) {
            return;
        }
        self.roll_back_trial();
        self.cluster.group_mut(group).supply.insert(bucket, units);
        for member in self.cluster.group(group).members().to_vec() {
            self.mark_with_pairs(self.cluster.expect_placed(member).home);
        }
    }

    /// Sets the units that each VM of `class` takes in `group`. The class must have no VM yet.
    pub fn set_amount(&mut self, group: u32, class: u32, units: u64) {
        self.cluster.group_mut(group).amounts.insert(class, units.clamp(1, UNITS_MAX) as i64);
    }

    /// Returns one VM that stands for all `parts`. It has `class`, which is defined at its first use. Later
    /// calls with that class need parts of the same classes and groups.
    pub fn combine(&mut self, parts: &[&Vm], class: u32) -> Vm {
        self.roll_back_trial();
        let mut amounts: BTreeMap<u32, u64> = BTreeMap::new();
        for (part, group) in
            parts.iter().flat_map(|part| part.groups.iter().map(move |it| (part, *it)))
        {
            *amounts.entry(group).or_default() +=
                self.cluster.group(group).amount(part.class).unsigned_abs();
        }
        if self.cluster.allowed(class).is_none() {
            let cluster = &self.cluster;
            let suits_all = |slot: &Slot| {
                let mut classes = parts.iter().filter_map(|part| cluster.allowed(part.class));
                classes.all(|hosts| hosts.contains(cluster.ring.position(*slot)))
            };
            let allowed: BTreeSet<Slot> = (0..cluster.hosts()).filter(suits_all).collect();
            self.cluster.set_class(class, |slot| allowed.contains(&slot));
            amounts.iter().for_each(|(group, units)| self.set_amount(*group, class, *units));
        }
        Vm {
            demand: parts.iter().fold(CpuMemory::NONE, |sum, part| sum.plus(part.demand)),
            priority: parts.iter().map(|part| part.priority).max().unwrap_or(0),
            hash: parts.iter().fold(0, |hash, part| hash ^ part.hash),
            class,
            groups: amounts.into_keys().collect(),
        }
    }
}
