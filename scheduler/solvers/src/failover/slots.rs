//! Admission control by slots. Hosts are divided into slots of one size, and the slot count of the
//! largest hosts is kept free.
//!
//! With a fixed size, a VM takes as many slots as its larger dimension needs. If the size is the
//! largest demand, each VM takes one slot, and a single big VM reduces the number of slots.
//!
//! Guarantees: an update costs O(log n) and a query costs O(tolerated hosts). If the largest demand
//! changes, the slots are recounted in O(n).
//!
//! Does not: track which host a slot is on, so the free slots for a multi-slot VM may be scattered
//! over several hosts. [`super::Failover`] accounts for fragmentation.
//!
//! Source: the slot policy of vSphere HA.

use std::collections::BTreeMap;

use super::Slot;
use super::capacity::CpuMemory;
use super::shortfall::Shortfall;

/// How the size of a slot is determined.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SlotSize {
    /// A fixed slot size. A dimension of zero is ignored.
    Fixed(CpuMemory),
    /// The largest CPU demand and the largest memory demand among all VMs.
    LargestDemand,
}

/// Admission control that counts a cluster's capacity and VMs in slots of one size, and keeps
/// enough slots free for host failures.
#[derive(Clone, Debug)]
pub struct SlotPolicy {
    size: SlotSize,
    /// Number of host failures to tolerate. The largest hosts are assumed to fail.
    tolerated: u32,
    /// CPU and memory capacity of each host that accepts restarted VMs, by host index.
    /// `slot_counts` holds the same capacities counted in VM slots.
    hosts: BTreeMap<Slot, CpuMemory>,
    slot_counts: SlotCounts,
    /// Number of VMs for each CPU demand, used to find the largest demand when VMs come and go.
    /// `memory` does the same for memory.
    cpu: BTreeMap<u64, u32>,
    memory: BTreeMap<u64, u32>,
    /// Number of slots in use.
    used: u64,
}

/// The number of VM slots that each host offers, for one slot size.
#[derive(Clone, Debug, Default)]
struct SlotCounts {
    size: CpuMemory,
    total: u64,
    /// Histogram from slots per host to number of hosts.
    hosts: BTreeMap<u64, u32>,
}

impl SlotCounts {
    fn of(hosts: &BTreeMap<Slot, CpuMemory>, size: CpuMemory) -> Self {
        let mut slot_counts = Self { size, ..Self::default() };
        for capacity in hosts.values() {
            slot_counts.add(*capacity);
        }
        slot_counts
    }

    fn add(&mut self, capacity: CpuMemory) {
        let slots = slots_of(capacity, self.size);
        self.total = self.total.saturating_add(slots);
        *self.hosts.entry(slots).or_default() += 1;
    }

    fn take(&mut self, capacity: CpuMemory) {
        let slots = slots_of(capacity, self.size);
        self.total -= slots.min(self.total);
        decrement(&mut self.hosts, slots);
    }

    /// Returns the total slots of the `count` largest hosts.
    fn largest(&self, count: u32) -> u64 {
        let (mut left, mut sum) = (count, 0u64);
        for (slots, hosts) in self.hosts.iter().rev() {
            let taken = left.min(*hosts);
            sum = sum.saturating_add(slots.saturating_mul(u64::from(taken)));
            left -= taken;
            if left == 0 {
                break;
            }
        }
        sum
    }
}

impl SlotPolicy {
    #[must_use]
    pub fn new(size: SlotSize, tolerated: u32) -> Self {
        let fixed = match size {
            SlotSize::Fixed(size) => size,
            SlotSize::LargestDemand => CpuMemory::NONE,
        };
        Self {
            size,
            tolerated,
            hosts: BTreeMap::new(),
            slot_counts: SlotCounts { size: fixed, ..SlotCounts::default() },
            cpu: BTreeMap::new(),
            memory: BTreeMap::new(),
            used: 0,
        }
    }

    /// Sets a host's capacity. Pass `None` for a host that was removed or accepts no restarts.
    pub fn set_host(&mut self, slot: Slot, capacity: Option<CpuMemory>) {
        let before = match capacity {
            Some(capacity) => self.hosts.insert(slot, capacity),
            None => self.hosts.remove(&slot),
        };
        if let Some(before) = before {
            self.slot_counts.take(before);
        }
        if let Some(capacity) = capacity {
            self.slot_counts.add(capacity);
        }
    }

    pub fn place(&mut self, demand: CpuMemory) {
        self.used = self.used.saturating_add(self.slots_needed(demand));
        *self.cpu.entry(demand.cpu).or_default() += 1;
        *self.memory.entry(demand.memory).or_default() += 1;
        self.recount_slots();
    }

    pub fn remove(&mut self, demand: CpuMemory) {
        self.used = self.used.saturating_sub(self.slots_needed(demand));
        decrement(&mut self.cpu, demand.cpu);
        decrement(&mut self.memory, demand.memory);
        self.recount_slots();
    }

    /// Checks whether enough slots would stay free after adding a VM with `demand`.
    ///
    /// # Errors
    /// Returns the numbers of reserved and used slots, and of tolerated host failures.
    pub fn would_hold(&self, demand: CpuMemory) -> Result<(), Shortfall> {
        let used = self.used.saturating_add(self.slots_needed(demand));
        match self.size {
            SlotSize::LargestDemand if !self.slot_counts.size.covers(demand) => self.check_slots(
                &SlotCounts::of(&self.hosts, self.slot_counts.size.max_per_dimension(demand)),
                used,
            ),
            SlotSize::LargestDemand | SlotSize::Fixed(_) => {
                self.check_slots(&self.slot_counts, used)
            }
        }
    }

    /// Checks whether enough slots are currently free.
    ///
    /// # Errors
    /// See [`SlotPolicy::would_hold`].
    pub fn holds(&self) -> Result<(), Shortfall> {
        self.check_slots(&self.slot_counts, self.used)
    }

    fn check_slots(&self, slot_counts: &SlotCounts, used: u64) -> Result<(), Shortfall> {
        let kept = slot_counts.largest(self.tolerated);
        if used <= slot_counts.total.saturating_sub(kept) {
            return Ok(());
        }
        let (hosts, size, total) = (self.tolerated, slot_counts.size, slot_counts.total);
        Err(Shortfall::Slots { hosts, kept, size, total, used })
    }

    fn slots_needed(&self, demand: CpuMemory) -> u64 {
        match self.size {
            SlotSize::LargestDemand => 1,
            SlotSize::Fixed(size) => {
                let cpu = slots_for(demand.cpu, size.cpu);
                cpu.max(slots_for(demand.memory, size.memory)).max(1)
            }
        }
    }

    fn recount_slots(&mut self) {
        let largest = |demands: &BTreeMap<u64, u32>| demands.keys().next_back().copied();
        let size = match self.size {
            SlotSize::Fixed(_) => return,
            SlotSize::LargestDemand => CpuMemory {
                cpu: largest(&self.cpu).unwrap_or(0),
                memory: largest(&self.memory).unwrap_or(0),
            },
        };
        if size != self.slot_counts.size {
            self.slot_counts = SlotCounts::of(&self.hosts, size);
        }
    }
}

/// Returns the slots needed for `demand` in one dimension, or 0 if the slot size is zero.
fn slots_for(demand: u64, size: u64) -> u64 {
    if size == 0 { 0 } else { demand.div_ceil(size) }
}

/// Returns how many slots of `size` fit into a host's `capacity`. Returns 0 if `size` is zero,
/// which happens in a cluster without VMs, where no slots are needed.
fn slots_of(capacity: CpuMemory, size: CpuMemory) -> u64 {
    let cpu = capacity.cpu.checked_div(size.cpu);
    let memory = capacity.memory.checked_div(size.memory);
    cpu.into_iter().chain(memory).min().unwrap_or(0)
}

fn decrement(counts: &mut BTreeMap<u64, u32>, key: u64) {
    if let Some(count) = counts.get_mut(&key) {
        *count -= 1;
        if *count == 0 {
            counts.remove(&key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn three_hosts(size: SlotSize) -> SlotPolicy {
        let mut policy = SlotPolicy::new(size, 1);
        policy.set_host(0, Some(CpuMemory::new(9_000, 9)));
        policy.set_host(1, Some(CpuMemory::new(9_000, 6)));
        policy.set_host(2, Some(CpuMemory::new(6_000, 6)));
        policy
    }

    /// The worked example of the vSphere availability guide: slots of 2 cores and 2 GB, hosts of
    /// 4, 3 and 3 slots, and six left after the largest fails.
    #[test]
    fn largest_demand_sets_slot_size_and_largest_host_is_reserved() {
        let mut policy = three_hosts(SlotSize::LargestDemand);
        for (cpu, memory) in [(2_000, 1), (2_000, 1), (1_000, 2), (1_000, 1), (1_000, 1)] {
            policy.place(CpuMemory::new(cpu, memory));
        }
        assert_eq!(policy.would_hold(CpuMemory::new(1_000, 1)), Ok(()));
        policy.place(CpuMemory::new(1_000, 1));
        let refusal =
            policy.would_hold(CpuMemory::new(1, 1)).expect_err("only six slots are usable");
        let size = CpuMemory::new(2_000, 2);
        assert_eq!(refusal, Shortfall::Slots { hosts: 1, kept: 4, size, total: 10, used: 7 });
        assert!(
            policy.would_hold(CpuMemory::new(3_000, 1)).is_err(),
            "a larger slot size gives fewer slots"
        );
        policy.remove(CpuMemory::new(1_000, 2));
        assert_eq!(
            policy.would_hold(CpuMemory::new(1, 1)),
            Ok(()),
            "a smaller slot size gives more slots"
        );
    }

    #[test]
    fn large_vm_takes_several_fixed_size_slots() {
        let mut policy = three_hosts(SlotSize::Fixed(CpuMemory::new(1_000, 1)));
        policy.place(CpuMemory::new(2_500, 1));
        policy.place(CpuMemory::new(500, 7));
        assert_eq!(
            policy.would_hold(CpuMemory::new(1_000, 2)),
            Ok(()),
            "12 slots fit: 21 in total, 9 reserved"
        );
        assert!(policy.would_hold(CpuMemory::new(1_000, 3)).is_err());
        policy.set_host(0, None);
        assert!(
            policy.holds().is_err(),
            "10 slots are used, but only 6 remain after reserving a host"
        );
        policy.remove(CpuMemory::new(500, 7));
        assert_eq!(policy.holds(), Ok(()));
    }

    #[test]
    fn removing_largest_vm_restores_slot_size() {
        let mut policy = three_hosts(SlotSize::LargestDemand);
        policy.place(CpuMemory::new(1_000, 1));
        let before = format!("{policy:?}");
        policy.place(CpuMemory::new(4_000, 4));
        policy.remove(CpuMemory::new(4_000, 4));
        assert_eq!(format!("{policy:?}"), before);
    }
}
