//! Finds the most valuable set of items for a given free capacity: an unbounded or bounded knapsack
//! over CPU and memory.
//!
//! Guarantees: there are two exact solvers. [`fill`] solves one free (CPU, memory) vector in exact
//! units and also returns the item counts. [`FillTable`] precomputes the value of every free vector
//! of a grid, for look-ups in nanoseconds. Both use only integers, so results are identical on
//! every platform.
//!
//! Does not: round. The inputs are already integers.
//!
//! Sources: depth-first branch and bound in order of density with fractional bounds (Kellerer,
//! Pferschy and Pisinger, "Knapsack Problems", 2004, chapters 2 and 9: a surrogate bound per
//! weighting of the dimensions). The table is the textbook dynamic programme in two dimensions.

use std::cmp::Reverse;

/// One type of knapsack item, in integer units.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KnapsackItem {
    pub cpu: u64,
    pub memory: u64,
    pub value: u64,
    /// Maximum number of copies of this item.
    pub max_count: u64,
}

/// The best knapsack solution for one free (CPU, memory) vector.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KnapsackFill {
    pub value: u64,
    /// Number of copies of each item, in input order.
    pub counts: Vec<u64>,
    /// Upper bound on the value of any solution. Equals `value` unless the search hit its node
    /// limit or pruned near-ties (`slack_millionths`).
    pub ceiling: u64,
}

/// (CPU, memory) weights that combine both resources into one knapsack constraint, which gives an
/// upper bound on a branch's value (a surrogate bound). Each resource is normalised so that the
/// free capacity is 1. Several such bounds are cheap to compute, and the tightest prunes most of
/// the search tree.
const WEIGHTINGS: [(u64, u64); 5] = [(1, 0), (0, 1), (1, 1), (1, 3), (3, 1)];

/// Number of fractional bits in a fixed-point share of the free capacity.
const SHARE_BITS: u32 = 32;

/// Number of fractional bits in a fixed-point density (value per weight).
const DENSITY_BITS: u32 = 24;

/// Value per weight of a knapsack item whose combined CPU and memory weight is zero. No upper bound
/// can be derived from it.
const NO_BOUND: u128 = u128::MAX;

/// Limits on the branch-and-bound search.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SearchLimits {
    /// Maximum number of search tree nodes to visit.
    pub nodes: u64,
    /// Prune branches that could improve the best knapsack value by less than this fraction, in
    /// millionths. VM sizes that are multiples of each other produce thousands of nearly equal
    /// solutions that differ only by rounding.
    pub slack_millionths: u64,
}

/// Solves the knapsack for the capacity `cpu` and `memory`, within the search `limits`.
pub fn fill(cpu: u64, memory: u64, items: &[KnapsackItem], limits: SearchLimits) -> KnapsackFill {
    let mut order: Vec<usize> = (0..items.len())
        .filter(|&at| {
            let item = &items[at];
            item.value > 0
                && item.max_count > 0
                && item.cpu <= cpu
                && item.memory <= memory
                && (item.cpu > 0 || item.memory > 0)
        })
        .collect();
    let capacity = (cpu, memory);
    order.sort_by_key(|&at| (Reverse(density(&items[at], capacity, (1, 1))), at));
    let sorted: Vec<KnapsackItem> = order.iter().map(|&at| items[at]).collect();
    let mut search = KnapsackSearch {
        densities: suffix_densities(&sorted, capacity),
        shares: sorted.iter().map(|item| shares(item, capacity)).collect(),
        counts: vec![0; sorted.len()],
        best_counts: vec![0; sorted.len()],
        best: 0,
        prune_threshold: 0,
        slack_millionths: limits.slack_millionths,
        nodes_left: limits.nodes,
        truncated: false,
        items: sorted,
    };
    let root = SearchNode { cpu, memory, shares: (1 << SHARE_BITS, 1 << SHARE_BITS), value: 0 };
    let ceiling = search.bound(0, root);
    search.descend(0, root);
    let mut counts = vec![0; items.len()];
    for (at, count) in order.iter().zip(&search.best_counts) {
        counts[*at] = *count;
    }
    let ceiling =
        if search.truncated { ceiling.max(search.prune_threshold) } else { search.prune_threshold };
    KnapsackFill { value: search.best, counts, ceiling }
}

/// Returns the item's share of the capacity in each dimension, rounded down.
fn shares(item: &KnapsackItem, capacity: (u64, u64)) -> (u64, u64) {
    let share = |part: u64, capacity: u64| {
        let share = (u128::from(part) << SHARE_BITS) / u128::from(capacity.max(1));
        u64::try_from(share).unwrap_or(u64::MAX)
    };
    (share(item.cpu, capacity.0), share(item.memory, capacity.1))
}

/// Returns the knapsack item's value per unit of weight, where `weighting` combines its CPU and
/// memory into one weight. Rounded up, so that upper bounds derived from it remain valid.
fn density(item: &KnapsackItem, capacity: (u64, u64), weighting: (u64, u64)) -> u128 {
    let (cpu, memory) = shares(item, capacity);
    let weight =
        u128::from(cpu) * u128::from(weighting.0) + u128::from(memory) * u128::from(weighting.1);
    if weight == 0 {
        // An item with zero weight has an unlimited value per weight, so this CPU and memory
        // weighting gives no upper bound.
        return NO_BOUND;
    }
    (u128::from(item.value) << DENSITY_BITS).div_ceil(weight)
}

/// For each item index and each entry of `WEIGHTINGS`, returns the highest value per weight among
/// the items from that index on.
fn suffix_densities(items: &[KnapsackItem], capacity: (u64, u64)) -> Vec<[u128; WEIGHTINGS.len()]> {
    let mut densities = vec![[0; WEIGHTINGS.len()]; items.len() + 1];
    for (depth, item) in items.iter().enumerate().rev() {
        let mut row = densities[depth + 1];
        for (densest, weighting) in row.iter_mut().zip(WEIGHTINGS) {
            *densest = density(item, capacity, weighting).max(*densest);
        }
        densities[depth] = row;
    }
    densities
}

/// A node of the knapsack search tree: the remaining free capacity and the value packed so far.
/// `shares` is the remaining capacity as fractions of the total. It is never too low, because each
/// item's fractions are rounded down.
#[derive(Clone, Copy)]
struct SearchNode {
    cpu: u64,
    memory: u64,
    shares: (u64, u64),
    value: u64,
}

/// The state of the branch-and-bound search.
struct KnapsackSearch {
    items: Vec<KnapsackItem>,
    densities: Vec<[u128; WEIGHTINGS.len()]>,
    shares: Vec<(u64, u64)>,
    counts: Vec<u64>,
    best_counts: Vec<u64>,
    best: u64,
    /// The best knapsack value so far, increased by `slack_millionths`. Branches whose upper bound
    /// does not exceed it are pruned.
    prune_threshold: u64,
    slack_millionths: u64,
    nodes_left: u64,
    truncated: bool,
}

impl KnapsackSearch {
    /// Returns an upper bound on the value reachable from `node` with the items from `depth` on.
    fn bound(&self, depth: usize, node: SearchNode) -> u64 {
        let mut bound = u128::MAX;
        for (density, weighting) in self.densities[depth].iter().zip(WEIGHTINGS) {
            if *density == NO_BOUND {
                continue;
            }
            let weight = node.shares.0 * weighting.0 + node.shares.1 * weighting.1;
            bound = bound.min(u128::from(weight).saturating_mul(*density) >> DENSITY_BITS);
        }
        node.value.saturating_add(u64::try_from(bound).unwrap_or(u64::MAX))
    }

    fn descend(&mut self, depth: usize, node: SearchNode) {
        if node.value > self.best {
            self.best = node.value;
            let slack = u128::from(self.best) * u128::from(self.slack_millionths) / 1_000_000;
            self.prune_threshold =
                self.best.saturating_add(u64::try_from(slack).unwrap_or(u64::MAX));
            self.best_counts.copy_from_slice(&self.counts);
        }
        if depth == self.items.len() {
            return;
        }
        if self.nodes_left == 0 {
            self.truncated = true;
            return;
        }
        self.nodes_left -= 1;
        let (item, shares) = (self.items[depth], self.shares[depth]);
        let by_cpu = node.cpu.checked_div(item.cpu).unwrap_or(u64::MAX);
        let by_memory = node.memory.checked_div(item.memory).unwrap_or(u64::MAX);
        for count in (0..=by_cpu.min(by_memory).min(item.max_count)).rev() {
            let next = SearchNode {
                cpu: node.cpu - count * item.cpu,
                memory: node.memory - count * item.memory,
                shares: (node.shares.0 - count * shares.0, node.shares.1 - count * shares.1),
                value: node.value.saturating_add(count.saturating_mul(item.value)),
            };
            // Prune only this count of the item, and still try the smaller counts. With fewer
            // copies, the upper bound may rise again if another item makes better use of the CPU or
            // memory left over.
            if self.bound(depth + 1, next) <= self.prune_threshold && next.value <= self.best {
                continue;
            }
            self.counts[depth] = count;
            self.descend(depth + 1, next);
            if self.truncated {
                break;
            }
        }
        self.counts[depth] = 0;
    }
}

/// The optimal knapsack value for every (CPU, memory) capacity on a grid, with unlimited copies of
/// each item.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FillTable {
    cpu_steps: usize,
    memory_steps: usize,
    values: Vec<u32>,
}

impl FillTable {
    /// Builds the table for all free vectors up to and including `cpu_steps` and `memory_steps`.
    /// `items` are (CPU, memory, value), with sizes in grid steps.
    pub fn new(cpu_steps: usize, memory_steps: usize, items: &[(usize, usize, u32)]) -> FillTable {
        let width = memory_steps + 1;
        let mut values = vec![0_u32; (cpu_steps + 1) * width];
        for cpu in 0..=cpu_steps {
            let (done, rest) = values.split_at_mut(cpu * width);
            let row = &mut rest[..width];
            if let Some(last) = done.len().checked_sub(width) {
                row.copy_from_slice(&done[last..]);
            }
            for &(item_cpu, item_memory, value) in items {
                if item_cpu == 0 || item_cpu > cpu || item_memory > memory_steps {
                    continue;
                }
                let from = &done[(cpu - item_cpu) * width..][..width - item_memory];
                for (cell, before) in row[item_memory..].iter_mut().zip(from) {
                    *cell = (*cell).max(before.saturating_add(value));
                }
            }
            for memory in 1..width {
                let mut best = row[memory].max(row[memory - 1]);
                for &(item_cpu, item_memory, value) in items {
                    if item_cpu == 0 && item_memory > 0 && item_memory <= memory {
                        best = best.max(row[memory - item_memory].saturating_add(value));
                    }
                }
                row[memory] = best;
            }
        }
        FillTable { cpu_steps, memory_steps, values }
    }

    /// The cell-wise mean of two tables over the same grid.
    pub fn mean(mut self, other: &FillTable) -> FillTable {
        for (value, other) in self.values.iter_mut().zip(&other.values) {
            *value = value.midpoint(*other);
        }
        self
    }

    /// Returns the optimal knapsack value for a capacity in grid steps. Larger capacities are
    /// clamped to the grid.
    pub fn value(&self, cpu: u64, memory: u64) -> u32 {
        let cpu = usize::try_from(cpu).map_or(self.cpu_steps, |cpu| cpu.min(self.cpu_steps));
        let memory = usize::try_from(memory)
            .map_or(self.memory_steps, |memory| memory.min(self.memory_steps));
        self.values[cpu * (self.memory_steps + 1) + memory]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn brute_force(cpu: u64, memory: u64, items: &[KnapsackItem]) -> u64 {
        let Some((item, rest)) = items.split_first() else { return 0 };
        let mut best = 0;
        for count in 0..=item.max_count {
            if count * item.cpu > cpu || count * item.memory > memory {
                break;
            }
            let below = brute_force(cpu - count * item.cpu, memory - count * item.memory, rest);
            best = best.max(count * item.value + below);
        }
        best
    }

    const EXACT: SearchLimits = SearchLimits { nodes: u64::MAX, slack_millionths: 0 };

    fn items() -> impl Strategy<Value = Vec<KnapsackItem>> {
        prop::collection::vec((0_u64..6, 0_u64..9, 1_u64..50, 1_u64..5), 1..5).prop_map(|rows| {
            rows.into_iter()
                .filter(|row| row.0 + row.1 > 0)
                .map(|(cpu, memory, value, most)| KnapsackItem {
                    cpu,
                    memory,
                    value,
                    max_count: most,
                })
                .collect()
        })
    }

    proptest! {
        #[test]
        fn search_matches_brute_force(
            cpu in 0_u64..20, memory in 0_u64..30, items in items()
        ) {
            let fill = fill(cpu, memory, &items, EXACT);
            prop_assert_eq!(fill.value, brute_force(cpu, memory, &items));
            prop_assert_eq!(fill.ceiling, fill.value);
            let sum = |pick: fn(&KnapsackItem) -> u64| -> u64 {
                fill.counts.iter().zip(&items).map(|(count, item)| count * pick(item)).sum()
            };
            prop_assert!(sum(|item| item.cpu) <= cpu && sum(|item| item.memory) <= memory);
            prop_assert_eq!(sum(|item| item.value), fill.value);
        }

        #[test]
        fn truncated_search_returns_valid_upper_bound(
            cpu in 0_u64..20, memory in 0_u64..30, items in items(),
            nodes in 0_u64..40, slack_millionths in 0_u64..300_000,
        ) {
            let fill = fill(cpu, memory, &items, SearchLimits { nodes, slack_millionths });
            let best = brute_force(cpu, memory, &items);
            prop_assert!(fill.value <= best && best <= fill.ceiling);
        }

        #[test]
        fn precomputed_table_matches_branch_and_bound_search(items in items()) {
            let unbounded: Vec<KnapsackItem> =
                items.iter().map(|item| KnapsackItem { max_count: u64::MAX, ..*item }).collect();
            let rows: Vec<(usize, usize, u32)> = items
                .iter()
                .map(|item| (item.cpu as usize, item.memory as usize, item.value as u32))
                .collect();
            let table = FillTable::new(14, 21, &rows);
            for cpu in 0..=14 {
                for memory in 0..=21 {
                    let found = fill(cpu, memory, &unbounded, EXACT).value;
                    prop_assert_eq!(u64::from(table.value(cpu, memory)), found);
                }
            }
        }
    }
}
