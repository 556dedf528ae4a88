//! CPU and memory amounts, and a tree that finds the first host with enough free capacity.
//!
//! Guarantees: [`CapacityTree::first`] returns the same host as a scan from left to right. It costs O(log n)
//! if hosts are short of only one dimension. It costs more if a subtree has its free CPU on one
//! host and its free memory on another, because the two maxima then overestimate.
//!
//! Does not: know which hosts a VM may use. A caller that rejects a result searches again from the
//! next host.
//!
//! Source: a segment tree of maxima. Descending to the first leaf that fits makes first fit run in
//! O(n log n) (Johnson, "Near-optimal bin packing algorithms", 1973).

use std::fmt;

/// An amount of CPU and memory: the free capacity of a host, or the demand of a VM.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct CpuMemory {
    /// CPU in thousandths of a core.
    pub cpu: u64,
    /// Memory in bytes.
    pub memory: u64,
}

impl CpuMemory {
    pub const NONE: Self = Self { cpu: 0, memory: 0 };

    #[must_use]
    pub fn new(cpu: u64, memory: u64) -> Self {
        Self { cpu, memory }
    }

    /// Whether `self` is enough for `need`, in both dimensions.
    #[must_use]
    pub fn covers(self, need: Self) -> bool {
        self.cpu >= need.cpu && self.memory >= need.memory
    }

    #[must_use]
    pub fn plus(self, other: Self) -> Self {
        Self {
            cpu: self.cpu.saturating_add(other.cpu),
            memory: self.memory.saturating_add(other.memory),
        }
    }

    /// Subtracts `other`, saturating at zero in each dimension.
    #[must_use]
    pub fn less(self, other: Self) -> Self {
        Self {
            cpu: self.cpu.saturating_sub(other.cpu),
            memory: self.memory.saturating_sub(other.memory),
        }
    }

    pub(super) fn max_per_dimension(self, other: Self) -> Self {
        Self { cpu: self.cpu.max(other.cpu), memory: self.memory.max(other.memory) }
    }
}

impl fmt::Display for CpuMemory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const MIB: u64 = 1 << 20;
        write!(f, "{}m cpu and {} MiB memory", self.cpu, self.memory.div_ceil(MIB))
    }
}

/// A segment tree over the hosts. Each node stores the largest free CPU and the largest free memory
/// of any host below it.
#[derive(Clone, Debug)]
pub(super) struct CapacityTree {
    /// Node 1 is the root, node `i` has the children `2i` and `2i + 1`, leaves start at `width`.
    nodes: Vec<CpuMemory>,
    width: usize,
}

impl CapacityTree {
    pub(super) fn new(leaves: usize) -> Self {
        let width = leaves.next_power_of_two().max(1);
        Self { nodes: vec![CpuMemory::NONE; 2 * width], width }
    }

    pub(super) fn set(&mut self, leaf: u32, capacity: CpuMemory) {
        let mut node = self.width + leaf as usize;
        self.nodes[node] = capacity;
        while node > 1 {
            node /= 2;
            let maximum = self.nodes[2 * node].max_per_dimension(self.nodes[2 * node + 1]);
            if self.nodes[node] == maximum {
                break;
            }
            self.nodes[node] = maximum;
        }
    }

    /// Returns the first host (leaf index) in `from..to` with enough free capacity for `need`.
    pub(super) fn first(&self, from: u32, to: u32, need: CpuMemory) -> Option<u32> {
        if from >= to {
            return None;
        }
        let mut node = self.width + from as usize;
        loop {
            if self.nodes[node].covers(need) {
                if node >= self.width {
                    let leaf = (node - self.width) as u32;
                    return (leaf < to).then_some(leaf);
                }
                node *= 2;
                continue;
            }
            // No host in this subtree has enough free capacity. Continue with the largest subtree
            // that starts directly to its right.
            while node % 2 == 1 {
                node /= 2;
            }
            if node == 0 {
                return None;
            }
            node += 1;
            if self.first_leaf(node) >= to {
                return None;
            }
        }
    }

    /// The leftmost leaf below `node`.
    fn first_leaf(&self, node: usize) -> u32 {
        let depth = self.width.ilog2() - node.ilog2();
        ((node << depth) - self.width) as u32
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn tree_search_matches_linear_scan(
            capacities in prop::collection::vec((0u64..6, 0u64..6), 1..40),
            from in 0u32..40,
            to in 0u32..41,
            need in (0u64..6, 0u64..6),
        ) {
            let to = to.min(capacities.len() as u32);
            let mut tree = CapacityTree::new(capacities.len());
            for (leaf, capacity) in capacities.iter().enumerate() {
                tree.set(leaf as u32, CpuMemory::new(9, 9));
                tree.set(leaf as u32, CpuMemory::new(capacity.0, capacity.1));
            }
            let need = CpuMemory::new(need.0, need.1);
            let scanned = (from..to)
                .find(|leaf| {
                    let capacity = capacities[*leaf as usize];
                    CpuMemory::new(capacity.0, capacity.1).covers(need)
                });
            prop_assert_eq!(tree.first(from, to, need), scanned);
        }
    }
}
