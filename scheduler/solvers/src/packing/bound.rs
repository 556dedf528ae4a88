//! A lower bound on the number of equal-sized hosts for a set of container VMs, from the linear
//! programming relaxation with fractional packing patterns.
//!
//! Guarantees: no packing uses fewer hosts. The bound is derived from the dual prices in integer
//! arithmetic, so neither an unfinished search nor a rounding error can make it too high.
//!
//! Does not: claim that the bound is achievable.
//!
//! Source: for any prices, the number of hosts is at least the total value of all container VMs
//! divided by the value of the best fill of one host (weak duality; Farley 1990 for the prices of
//! an unfinished search).

use super::knapsack::{KnapsackItem, SearchLimits, fill};
use super::prices::{PricingEffort, fits, price};
use super::shapes::count_shapes;
use berth_model::Resources;

/// Limits on the search for the lower bound on hosts. Only benchmarks use the bound, so the search
/// is thorough, but takes a few seconds at most.
const EFFORT: PricingEffort = PricingEffort {
    patterns: 3_000,
    search: SearchLimits { nodes: 2_000_000, slack_millionths: 0 },
    gap_millionths: 0,
    only_present: true,
};

/// Fixed-point scale of the prices that the linear programme assigns to VM sizes.
const ONE: u64 = 1 << 44;

/// Returns a lower bound on the hosts of `size` needed for `charges`. A VM that fits no host counts
/// as one host.
pub fn lower_bound(size: Resources, charges: &[Resources]) -> u64 {
    let shapes = count_shapes(charges.iter().map(|charge| (*charge, 1)));
    let (fitting, oversized): (Vec<_>, Vec<_>) =
        shapes.into_iter().partition(|&(charge, _)| fits(size, charge) > 0);
    let oversized_hosts: u64 = oversized.iter().map(|(_, count)| count).sum();
    oversized_hosts + by_volume(size, &fitting).max(by_prices(size, &fitting))
}

/// Returns the bound from total CPU or total memory, whichever is larger, as if VMs could be split
/// between hosts.
fn by_volume(size: Resources, shapes: &[(Resources, u64)]) -> u64 {
    let sum = |of: fn(Resources) -> u64| -> u128 {
        shapes.iter().map(|&(charge, count)| u128::from(of(charge)) * u128::from(count)).sum()
    };
    let cpu = sum(|charge| charge.cpu.0).div_ceil(u128::from(size.cpu.0.max(1)));
    let memory = sum(|charge| charge.memory.0).div_ceil(u128::from(size.memory.0.max(1)));
    u64::try_from(cpu.max(memory)).unwrap_or(u64::MAX)
}

fn by_prices(size: Resources, shapes: &[(Resources, u64)]) -> u64 {
    let priced = price(&[(size, 1)], shapes, EFFORT, ONE);
    let items: Vec<KnapsackItem> = priced
        .iter()
        .map(|row| KnapsackItem {
            cpu: row.charge.cpu.0,
            memory: row.charge.memory.0,
            value: row.price,
            max_count: row.count,
        })
        .collect();
    let ceiling = fill(size.cpu.0, size.memory.0, &items, EFFORT.search).ceiling;
    let total_value: u128 =
        priced.iter().map(|row| u128::from(row.price) * u128::from(row.count)).sum();
    // Each VM size has a price, and the VMs on one host are worth at most `ceiling`, so at least
    // `total_value / ceiling` hosts are needed. Rounding the prices down keeps this valid, because
    // `ceiling` uses the same rounded prices.
    u64::try_from(total_value.div_ceil(u128::from(ceiling.max(1)))).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use berth_model::{Bytes, MilliCpus};

    fn shape(cpu: u64, memory: u64) -> Resources {
        Resources { cpu: MilliCpus::whole(cpu), memory: Bytes::gib(memory) }
    }

    #[test]
    fn complementary_vm_sizes_need_one_host_per_pair() {
        let mut charges = vec![shape(6, 2); 100];
        charges.extend(vec![shape(4, 8); 100]);
        assert_eq!(lower_bound(shape(10, 10), &charges), 100);
    }

    #[test]
    fn vms_larger_than_half_a_host_need_one_host_each() {
        // The three VMs need 18 CPUs in total, so a bound from total CPU alone would be two hosts.
        assert_eq!(lower_bound(shape(10, 10), &[shape(6, 1), shape(6, 1), shape(6, 1)]), 3);
    }

    #[test]
    fn no_vms_need_no_hosts() {
        assert_eq!(lower_bound(shape(10, 10), &[]), 0);
    }
}
