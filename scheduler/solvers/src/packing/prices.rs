//! Prices the VM shapes of a mix, so that the value of a well-filled host is as low as possible.
//!
//! The linear programme computes how many copies of the whole mix fit on the hosts: it maximises t
//! such that packing patterns (fills of one host), limited by the number of hosts of each size,
//! contain t times the mix. The dual values are the prices of the shapes. A fill that is worth less
//! than its host wastes the difference. With a single host size, this is the inverse of the
//! cutting-stock relaxation, whose optimum is the number of hosts divided by t.
//!
//! Guarantees: the work is bounded, and the prices have a positive sum over the mix. Any set of
//! prices is usable: prices from a truncated search only rank hosts slightly worse.
//!
//! Does not: make placement decisions. Floats are used only internally, and the results are
//! integers.
//!
//! Sources: Gilmore and Gomory, "A Linear Programming Approach to the Cutting-Stock Problem" I and
//! II, Operations Research 1961 and 1963 (column generation with a knapsack as its pricing);
//! Farley, "A Note on Bounding a Class of Linear Programming Problems", 1990 (when to stop).

use super::knapsack::{KnapsackFill, KnapsackItem, SearchLimits, fill};
use super::simplex::Simplex;
use berth_model::Resources;

/// A VM size, its number of VMs in the workload mix, and the value per VM (its price) that the
/// linear programme assigns to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Priced {
    pub charge: Resources,
    pub count: u64,
    pub price: u64,
}

/// Limits on the work of the column generation that computes the prices of VM sizes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PricingEffort {
    /// Maximum number of packing patterns (ways to fill one host) to generate.
    pub patterns: u32,
    /// Limits on the knapsack search for each pattern.
    pub search: SearchLimits,
    /// Column generation stops when its upper bound exceeds the linear programme's current
    /// objective by at most this fraction, in millionths.
    pub gap_millionths: u32,
    /// Whether a packing pattern (the VMs on one host) may contain only as many VMs of a size as
    /// the workload mix has. Set for the lower bound on hosts. Unset for the placement cost model,
    /// which predicts future arrivals, so that the limit would overprice rare sizes.
    pub only_present: bool,
}

/// Fixed-point scale that converts float prices to integers for the knapsack.
const PRICE_SCALE: f64 = (1_u64 << 40) as f64;

/// Prices `shapes` for `hosts`, given as (size, count). Every shape must fit on some host. Prices
/// are scaled so that the most valuable host is worth `one`.
pub fn price(
    hosts: &[(Resources, u64)],
    shapes: &[(Resources, u64)],
    effort: PricingEffort,
    one: u64,
) -> Vec<Priced> {
    let mut priced: Vec<Priced> =
        shapes.iter().map(|&(charge, count)| Priced { charge, count, price: 0 }).collect();
    let Some(values) = Master::start(hosts, shapes).map(|master| master.solve(effort)) else {
        return priced;
    };
    let items = items_of(shapes, &values, effort.only_present);
    let max_host_value = hosts
        .iter()
        .map(|(size, _)| fill(size.cpu.0, size.memory.0, &items, effort.search).value)
        .max()
        .unwrap_or(0)
        .max(1);
    for (priced, item) in priced.iter_mut().zip(&items) {
        let scaled = u128::from(item.value) * u128::from(one) / u128::from(max_host_value);
        priced.price = u64::try_from(scaled).unwrap_or(one).min(one);
    }
    priced
}

fn items_of(shapes: &[(Resources, u64)], values: &[f64], only_present: bool) -> Vec<KnapsackItem> {
    shapes
        .iter()
        .zip(values)
        .map(|(&(charge, count), &value)| KnapsackItem {
            cpu: charge.cpu.0,
            memory: charge.memory.0,
            value: (value.max(0.0) * PRICE_SCALE) as u64,
            max_count: if only_present { count } else { u64::MAX },
        })
        .collect()
}

/// Search tree node limit of the first knapsack searches in column generation. While the VM prices
/// are far from optimal, any way to fill a host that improves the objective is good enough.
const INITIAL_NODES: u64 = 250;

/// Factor by which the knapsack search's node limit grows when it finds no packing pattern that
/// improves the linear programme.
const NODE_GROWTH_FACTOR: u64 = 9;

/// The restricted master problem of column generation: a linear programme with one row per VM size,
/// followed by one row per host size.
struct Master {
    simplex: Simplex,
    kinds: Vec<(Resources, f64)>,
    shapes: Vec<(Resources, u64)>,
    /// Each VM size's fraction of the workload mix, scaled so that the linear programme's dual
    /// prices are close to 1.
    shares: Vec<f64>,
}

impl Master {
    /// Builds the initial simplex basis. It has one pattern per VM shape, which contains only that
    /// shape and whose variable starts at zero.
    fn start(hosts: &[(Resources, u64)], shapes: &[(Resources, u64)]) -> Option<Master> {
        let total: u64 = hosts.iter().map(|(_, count)| count).sum();
        if shapes.is_empty() || total == 0 {
            return None;
        }
        let kinds: Vec<(Resources, f64)> =
            hosts.iter().map(|&(size, count)| (size, count as f64 / total as f64)).collect();
        let (width, rows) = (shapes.len(), shapes.len() + kinds.len());
        let mut inverse = vec![0.0; rows * rows];
        let mut level = vec![0.0; rows];
        let mut shares = Vec::with_capacity(width);
        let mut whole = 0.0;
        for (row, &(charge, count)) in shapes.iter().enumerate() {
            let (per_host, kind) = kinds
                .iter()
                .enumerate()
                .map(|(kind, &(size, _))| (fits(size, charge).min(count), kind))
                .max_by_key(|&(per_host, kind)| (per_host, std::cmp::Reverse(kind)))?;
            if per_host == 0 {
                return None;
            }
            inverse[row * rows + row] = 1.0 / per_host as f64;
            inverse[(width + kind) * rows + row] = -1.0 / per_host as f64;
            shares.push(count as f64);
            whole += count as f64 / per_host as f64;
        }
        for (kind, &(_, share)) in kinds.iter().enumerate() {
            inverse[(width + kind) * rows + width + kind] = 1.0;
            level[width + kind] = share;
        }
        for share in &mut shares {
            *share /= whole;
        }
        let simplex = Simplex::new(inverse, level);
        Some(Master { simplex, kinds, shapes: shapes.to_vec(), shares })
    }

    /// Runs column generation. Returns the price of each VM size, from the iteration with the
    /// tightest upper bound on the objective.
    fn solve(mut self, effort: PricingEffort) -> Vec<f64> {
        let (width, rows) = (self.shapes.len(), self.shapes.len() + self.kinds.len());
        let mut column = vec![0.0; rows];
        for (entry, share) in column.iter_mut().zip(&self.shares) {
            *entry = -share;
        }
        self.simplex.enter(&column, 1.0);
        let mut best: (f64, Vec<f64>) = (f64::INFINITY, vec![1.0; width]);
        let mut search = effort.search;
        search.nodes = INITIAL_NODES.min(search.nodes);
        for _ in 0..effort.patterns {
            let duals = self.simplex.duals();
            if let Some(row) = most_negative(&duals, width) {
                // A VM size gets a negative price when the chosen packing patterns hold more VMs of
                // that size than needed. Pivot the row's slack variable into the basis.
                column.fill(0.0);
                column[row] = if row < width { -1.0 } else { 1.0 };
                if !self.simplex.enter(&column, 0.0) {
                    break;
                }
                continue;
            }
            let values: Vec<f64> = duals[..width].iter().map(|dual| (-dual).max(0.0)).collect();
            let items = items_of(&self.shapes, &values, effort.only_present);
            let fills: Vec<KnapsackFill> = self
                .kinds
                .iter()
                .map(|(size, _)| fill(size.cpu.0, size.memory.0, &items, search))
                .collect();
            let objective: f64 = self.kinds.iter().zip(&duals[width..]).map(|(k, u)| k.1 * u).sum();
            let bound: f64 = self
                .kinds
                .iter()
                .zip(&fills)
                .map(|(kind, fill)| kind.1 * (fill.ceiling as f64 / PRICE_SCALE))
                .sum();
            if bound < best.0 {
                best = (bound, values.clone());
            }
            if bound <= objective * (1.0 + f64::from(effort.gap_millionths) / 1e6) {
                break;
            }
            if self.enter_best(&fills, &duals, &mut column) {
                continue;
            }
            if search.nodes >= effort.search.nodes {
                // Even at the full node limit, the knapsack search found no packing pattern that
                // improves the objective. So return the current VM prices, even if an earlier
                // iteration had a tighter bound.
                best.1 = values;
                break;
            }
            search.nodes = search.nodes.saturating_mul(NODE_GROWTH_FACTOR).min(effort.search.nodes);
        }
        best.1
    }

    /// Brings the pattern with the highest reduced cost (its value minus its host's dual) into the
    /// basis.
    fn enter_best(&mut self, fills: &[KnapsackFill], duals: &[f64], column: &mut [f64]) -> bool {
        let width = self.shapes.len();
        let mut best: Option<(f64, usize)> = None;
        for (kind, fill) in fills.iter().enumerate() {
            let reduced_cost = fill.value as f64 / PRICE_SCALE - duals[width + kind];
            if reduced_cost > 1e-9 && best.is_none_or(|(most, _)| reduced_cost > most) {
                best = Some((reduced_cost, kind));
            }
        }
        let Some((_, kind)) = best else { return false };
        column.fill(0.0);
        for (entry, count) in column.iter_mut().zip(&fills[kind].counts) {
            *entry = *count as f64;
        }
        column[width + kind] = 1.0;
        self.simplex.enter(column, 0.0)
    }
}

/// Returns the row whose slack variable has the best positive reduced cost, if any. A slack's
/// coefficient is -1 in a shape row and +1 in a host row.
fn most_negative(duals: &[f64], width: usize) -> Option<usize> {
    let mut worst: Option<(f64, usize)> = None;
    for (row, dual) in duals.iter().enumerate() {
        let gain = if row < width { *dual } else { -dual };
        if gain > 1e-9 && worst.is_none_or(|(most, _)| gain > most) {
            worst = Some((gain, row));
        }
    }
    worst.map(|(_, row)| row)
}

/// Returns how many VMs of size `charge` fit on an empty host of `size`.
pub fn fits(size: Resources, charge: Resources) -> u64 {
    let by_cpu = size.cpu.0.checked_div(charge.cpu.0).unwrap_or(u64::MAX);
    let by_memory = size.memory.0.checked_div(charge.memory.0).unwrap_or(u64::MAX);
    by_cpu.min(by_memory)
}

#[cfg(test)]
mod tests {
    use super::*;
    use berth_model::{Bytes, MilliCpus};

    fn shape(cpu: u64, memory: u64) -> Resources {
        Resources { cpu: MilliCpus::whole(cpu), memory: Bytes::gib(memory) }
    }

    const EFFORT: PricingEffort = PricingEffort {
        patterns: 200,
        search: SearchLimits { nodes: 100_000, slack_millionths: 0 },
        gap_millionths: 10,
        only_present: true,
    };

    #[test]
    fn price_is_proportional_to_cpu_when_only_cpu_is_scarce() {
        let shapes = [(shape(1, 1), 600), (shape(2, 2), 200), (shape(8, 40), 10)];
        let priced = price(&[(shape(40, 200), 10)], &shapes, EFFORT, 1_000_000);
        for row in &priced {
            let expected = row.charge.cpu.0 * 1_000_000 / 40_000;
            assert!(row.price.abs_diff(expected) < 100, "{priced:?}");
        }
    }

    #[test]
    fn prices_of_two_shapes_that_fill_a_host_sum_to_host_value() {
        let shapes = [(shape(6, 2), 100), (shape(4, 8), 100)];
        let priced = price(&[(shape(10, 10), 100)], &shapes, EFFORT, 1_000_000);
        assert!(priced[0].price + priced[1].price >= 999_000, "{priced:?}");
    }
}
