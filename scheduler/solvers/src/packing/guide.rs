//! The packing guide, which estimates how much usable capacity a placement wastes for the current
//! workload mix.
//!
//! The guide prices the VM shapes that it has learned (see `prices`). For every free (CPU, memory)
//! vector on a grid, it stores the *worth*: the value of the best fill at these prices. The cost of
//! a placement is the worth that the host's free capacity loses, minus the shape's own price. The
//! cost is zero if the shape is part of a best fill, and high if it takes CPU that memory-heavy
//! shapes would need. A small weight on the remaining free capacity makes the guide prefer full
//! hosts to empty ones, as best fit does. That capacity is measured in CPU and memory shares, not
//! by price, because a resource that is worthless to the current mix may be needed by a later mix.
//!
//! The mix drifts, so prices and worth are averaged over three forecasts: the present mix, one with
//! twice its memory-heavy VMs, and one with twice its CPU-heavy VMs. A dimension that is nearly
//! scarce thus has a price, and hosts keep capacity for the shapes that would use it.
//!
//! The weights depend on how much capacity is idle. While a fleet grows, partly filled hosts are
//! few and fill up quickly, so only waste matters. Once departures match arrivals, there are more
//! gaps than arrivals can fill, and opening an empty host raises the number of hosts in use.
//! [`Guide::adapt`] therefore raises both weights in proportion to the idle worth on the hosts in
//! use.
//!
//! Guarantees: [`Guide::learn`] is a pure function with bounded running time. [`Guide::cost`] takes
//! `&self` and needs two table look-ups and integer arithmetic. A guide that has learned nothing is
//! best fit.
//!
//! Does not: check any constraint other than capacity, or track hosts. Only learning uses floats,
//! and it runs in the planner, never in apply.
//!
//! Sources: bid prices (Talluri and van Ryzin, "An Analysis of Bid-Price Controls for Network
//! Revenue Management", 1998); online packing guided by the duals of the offline relaxation (Gupta
//! and Radovanović, "Interior-Point-Based Online Stochastic Bin Packing", 2020).

use super::Settings;
use super::grid::GridStep;
use super::knapsack::{FillTable, SearchLimits};
use super::prices::{Priced, PricingEffort, fits, price};
use super::shapes::{count_shapes, dominant_shapes};
use berth_model::Resources;
use std::sync::Arc;

/// Fixed-point value that the packing cost model assigns to its most valuable empty host.
/// [`Guide::cost`] uses this unit before it applies weights.
const ONE: u64 = 1 << 20;

/// Placement cost of a VM that does not fit on the host. Every feasible placement costs less.
const DOES_NOT_FIT: u32 = u32::MAX;

/// A placement cost model learned from a mix of VM shapes and host sizes. Clones share the learned
/// tables.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Guide {
    learned: Option<Arc<Learned>>,
    weights: GuideWeights,
}

/// Weights, in 256ths, of the terms that the placement cost adds to the cost of wasted capacity.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct GuideWeights {
    /// Weight in the placement cost of the capacity that remains free on the host. A higher weight
    /// favours fuller hosts.
    remaining: u32,
    /// Extra cost of placing the first VM on an empty host, in 256ths of the value of the host's
    /// capacity.
    opening: u32,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Learned {
    cpu: GridStep,
    memory: GridStep,
    worth: FillTable,
    prices: Vec<Priced>,
    /// The host sizes. A host whose free capacity equals one of these sizes is treated as empty.
    sizes: Vec<Resources>,
    /// The largest CPU and the largest memory of any host.
    largest: Resources,
}

impl Guide {
    /// Returns a cost model that has learned no workload mix and ranks hosts by best fit.
    pub fn best_fit() -> Guide {
        Guide { learned: None, weights: GuideWeights::default() }
    }

    /// Builds the packing cost model from the host sizes and the current VM sizes, both given as
    /// (size, count), with the default settings.
    pub fn learn(hosts: &[(Resources, u32)], mix: &[(Resources, u64)]) -> Guide {
        Guide::learn_with(hosts, mix, &Settings::default())
    }

    pub fn learn_with(
        hosts: &[(Resources, u32)],
        mix: &[(Resources, u64)],
        settings: &Settings,
    ) -> Guide {
        let host_sizes = count_shapes(hosts.iter().map(|&(size, count)| (size, u64::from(count))));
        let Some(largest) = largest(&host_sizes) else { return Guide::best_fit() };
        let host_sizes = dominant_shapes(host_sizes, largest, settings.host_kinds as usize);
        let shapes = count_shapes(mix.iter().copied().filter(|&(charge, _)| {
            (charge.cpu.0 > 0 || charge.memory.0 > 0)
                && host_sizes.iter().any(|&(size, _)| fits(size, charge) > 0)
        }));
        let shapes = dominant_shapes(shapes, largest, settings.shapes as usize);
        if shapes.is_empty() {
            return Guide::best_fit();
        }
        let effort = PricingEffort {
            patterns: settings.patterns,
            search: SearchLimits {
                nodes: u64::from(settings.nodes),
                slack_millionths: u64::from(settings.gap_millionths) / 4,
            },
            gap_millionths: settings.gap_millionths,
            only_present: false,
        };
        let cells = u64::from(settings.cells);
        let amounts: Vec<_> = shapes.iter().map(|&(charge, n)| (charge.cpu.0, n)).collect();
        let cpu = GridStep::choose(largest.cpu.0, cells.isqrt(), &amounts);
        let amounts: Vec<_> = shapes.iter().map(|&(charge, n)| (charge.memory.0, n)).collect();
        let memory =
            GridStep::choose(largest.memory.0, cells / (cpu.max_steps as u64 + 1), &amounts);
        let value = |mix: &[(Resources, u64)]| {
            let prices = price(&host_sizes, mix, effort, ONE);
            (fill_table(cpu, memory, &prices), prices)
        };
        let [more_cpu, more_memory] = forecasts(&shapes).map(|mix| value(&mix));
        let (worth, prices) = mean(value(&shapes), mean(more_cpu, more_memory));
        Guide {
            learned: Some(Arc::new(Learned {
                cpu,
                memory,
                worth,
                prices,
                largest,
                sizes: host_sizes.into_iter().map(|(size, _)| size).collect(),
            })),
            weights: GuideWeights {
                remaining: settings.stay_weight,
                opening: settings.opening_weight,
            },
        }
    }

    /// Returns a copy of the cost model that favours full hosts more strongly, the more capacity is
    /// idle on the hosts in use. `in_use` yields (size, free) for each non-empty host. Takes linear
    /// time and shares the learned tables.
    pub fn adapt(
        &self,
        in_use: impl IntoIterator<Item = (Resources, Resources)>,
        settings: &Settings,
    ) -> Guide {
        let Some(learned) = &self.learned else { return self.clone() };
        let (mut total_worth, mut idle, mut hosts) = (0_u64, 0_u64, 0_u64);
        for (size, free) in in_use {
            total_worth += u64::from(learned.worth(size));
            idle += u64::from(learned.worth(free));
            hosts += 1;
        }
        // A few hosts are always still being filled, whatever the fleet's size. Do not count their
        // free capacity as idle.
        let exempt = total_worth * u64::from(settings.open_hosts) / hosts.max(1);
        let idle = idle.saturating_sub(exempt);
        let raise = |weight: u32, slope: u32, max: u32| {
            let more = u128::from(idle) * u128::from(slope) / u128::from(total_worth.max(1));
            weight.max(max.min(weight.saturating_add(u32::try_from(more).unwrap_or(u32::MAX))))
        };
        let weights = GuideWeights {
            remaining: raise(settings.stay_weight, settings.stay_slope, settings.stay_most),
            opening: raise(settings.opening_weight, settings.opening_slope, settings.opening_most),
        };
        Guide { learned: self.learned.clone(), weights }
    }

    /// Returns the cost of placing `shape` on a host with `free_before` free. Lower is better.
    pub fn cost(&self, free_before: Resources, shape: Resources) -> u32 {
        if shape.cpu > free_before.cpu || shape.memory > free_before.memory {
            return DOES_NOT_FIT;
        }
        let after = free_before - shape;
        match &self.learned {
            Some(learned) => learned.cost(free_before, after, shape, self.weights),
            None => best_fit_cost(after),
        }
    }

    /// Returns the value that the cost model assigns to one VM of size `shape`, on a scale where
    /// the most valuable host is worth 2^20. Returns `None` for a size that is not in the learned
    /// workload mix.
    pub fn price(&self, shape: Resources) -> Option<u32> {
        self.learned.as_ref()?.price(shape)
    }

    /// Returns the total price of the most valuable set of VMs that fits into `free`, in the unit
    /// of [`Guide::price`]. Returns 0 if no workload mix was learned.
    pub fn worth(&self, free: Resources) -> u32 {
        self.learned.as_ref().map_or(0, |learned| learned.worth(free))
    }
}

impl Learned {
    /// Returns the mean of the free CPU and memory shares, relative to the largest host and scaled
    /// to at most 2^20.
    fn free_share(&self, free: Resources) -> u32 {
        let share = |part: u64, whole: u64| {
            u128::from(part.min(whole)) * u128::from(ONE / 2) / u128::from(whole.max(1))
        };
        let Resources { cpu, memory } = self.largest;
        let both = share(free.cpu.0, cpu.0) + share(free.memory.0, memory.0);
        u32::try_from(both).unwrap_or(u32::MAX)
    }

    fn worth(&self, free: Resources) -> u32 {
        self.worth.value(self.cpu.down(free.cpu.0), self.memory.down(free.memory.0))
    }

    fn price(&self, shape: Resources) -> Option<u32> {
        let key = (shape.cpu.0, shape.memory.0);
        let at = self
            .prices
            .binary_search_by_key(&key, |row| (row.charge.cpu.0, row.charge.memory.0))
            .ok()?;
        u32::try_from(self.prices[at].price).ok()
    }

    fn cost(
        &self,
        before: Resources,
        after: Resources,
        shape: Resources,
        weights: GuideWeights,
    ) -> u32 {
        let worth_before = self.worth(before);
        let worth_after = self.worth(after);
        let waste =
            worth_before.saturating_sub(worth_after).saturating_sub(self.price(shape).unwrap_or(0));
        let opening_weight = if self.sizes.contains(&before) { weights.opening } else { 0 };
        // The values of free capacity are at most about 2^20 and the weights are below 2^10, so the
        // saturating arithmetic below does not saturate in practice.
        waste
            .saturating_mul(WEIGHT_ONE)
            .saturating_add(self.free_share(after).saturating_mul(weights.remaining))
            .saturating_add(worth_before.saturating_mul(opening_weight))
            .min(DOES_NOT_FIT - 1)
    }
}

/// A table of the value of each amount of free capacity, with the VM shape prices from which it was
/// computed.
type Valuation = (FillTable, Vec<Priced>);

fn mean((table, mut prices): Valuation, (other_table, other_prices): Valuation) -> Valuation {
    for (row, other) in prices.iter_mut().zip(other_prices) {
        row.price = row.price.midpoint(other.price);
    }
    (table.mean(&other_table), prices)
}

/// Returns two variants of `mix`: one with its CPU-heavy VMs doubled, and one with its memory-heavy
/// VMs doubled.
fn forecasts(mix: &[(Resources, u64)]) -> [Vec<(Resources, u64)>; 2] {
    let total = |of: fn(Resources) -> u64| -> f64 {
        mix.iter().map(|&(charge, count)| of(charge) as f64 * count as f64).sum()
    };
    let (cpu, memory) = (total(|charge| charge.cpu.0), total(|charge| charge.memory.0));
    [false, true].map(|doubled| {
        let scaled = |&(charge, count): &(Resources, u64)| {
            let is_memory_heavy = charge.memory.0 as f64 * cpu > charge.cpu.0 as f64 * memory;
            (charge, if is_memory_heavy == doubled { count.saturating_mul(2) } else { count })
        };
        mix.iter().map(scaled).collect()
    })
}

/// Builds the table that gives, for each amount of free capacity, the total price of the best set
/// of VMs that fits. Rare VM sizes are left out: the table assumes unlimited VMs of each size, so
/// it would overvalue capacity that only rare sizes can use.
fn fill_table(cpu: GridStep, memory: GridStep, prices: &[Priced]) -> FillTable {
    /// A VM shape is rare if it makes up less than `1 / RARE` of the workload mix's total value.
    const RARE: u128 = 40;
    let worth = |row: &Priced| u128::from(row.count) * u128::from(row.price);
    // VM sizes with less than `least` of the workload's total value are left out as rare. With more
    // than `RARE` sizes, lower that threshold so that a size of average value is kept.
    let least = prices.iter().map(worth).sum::<u128>() / RARE.max(prices.len() as u128);
    let items = prices.iter().filter(|row| worth(row) >= least).map(|row| {
        let price = u32::try_from(row.price).unwrap_or(u32::MAX);
        (cpu.up(row.charge.cpu.0), memory.up(row.charge.memory.0), price)
    });
    FillTable::new(cpu.max_steps, memory.max_steps, &items.collect::<Vec<_>>())
}

/// Fixed-point scale of the weights: this value represents 1.0.
const WEIGHT_ONE: u32 = 256;

/// Best-fit cost for a cost model without known host sizes. One core counts as about 4 GiB, and the
/// resolution is half a MiB.
fn best_fit_cost(after: Resources) -> u32 {
    let cpu = after.cpu.0.saturating_mul(8);
    let memory = after.memory.0 >> 19;
    u32::try_from(cpu.saturating_add(memory)).unwrap_or(DOES_NOT_FIT).min(DOES_NOT_FIT - 1)
}

/// Returns the largest CPU and the largest memory of any host.
fn largest(host_sizes: &[(Resources, u64)]) -> Option<Resources> {
    host_sizes
        .iter()
        .map(|&(size, _)| size)
        .reduce(|a, b| Resources { cpu: a.cpu.max(b.cpu), memory: a.memory.max(b.memory) })
}

#[cfg(test)]
mod tests {
    use super::*;
    use berth_model::{Bytes, MilliCpus};
    use proptest::prelude::*;

    fn shape(cpu: u64, memory: u64) -> Resources {
        Resources { cpu: MilliCpus::whole(cpu), memory: Bytes::gib(memory) }
    }

    #[test]
    fn memory_heavy_vm_is_paired_with_low_memory_vms() {
        // One memory-heavy VM and eight low-memory VMs fill a host. Two memory-heavy VMs leave the
        // host's CPU unusable.
        let host = shape(40, 112);
        let (memory_heavy, lean) = (shape(8, 56), shape(4, 7));
        let guide = Guide::learn(&[(host, 100)], &[(memory_heavy, 100), (lean, 800)]);
        let free_after_memory_heavy = host - memory_heavy;
        assert!(guide.cost(free_after_memory_heavy, lean) < guide.cost(host, lean));
        assert!(guide.cost(free_after_memory_heavy, memory_heavy) > guide.cost(host, memory_heavy));
        // Best fit would put both memory-heavy VMs on the same host.
        let plain = Guide::best_fit();
        assert!(plain.cost(free_after_memory_heavy, memory_heavy) < plain.cost(host, memory_heavy));
    }

    #[test]
    fn free_capacity_that_fits_only_rare_vm_shape_has_no_value() {
        let guide = Guide::learn(&[(shape(32, 128), 10)], &[(shape(1, 1), 5), (shape(4, 8), 900)]);
        assert_eq!(guide.worth(shape(6, 6)), 0);
        assert!(guide.worth(shape(4, 8)) > 0);
    }

    #[test]
    fn memory_has_a_price_only_when_nearly_scarce() {
        let (host, heavy, lean) = (shape(32, 128), shape(4, 32), shape(4, 8));
        let premium = |heavy_count| {
            let guide = Guide::learn(&[(host, 100)], &[(heavy, heavy_count), (lean, 100)]);
            f64::from(guide.price(heavy).unwrap()) / f64::from(guide.price(lean).unwrap())
        };
        assert!(premium(10) < 1.01, "{}", premium(10));
        assert!(premium(30) > 1.1, "{}", premium(30));
    }

    #[test]
    fn oversized_shape_has_maximum_cost() {
        let host = shape(40, 112);
        for guide in [Guide::best_fit(), Guide::learn(&[(host, 1)], &[(shape(1, 1), 5)])] {
            assert_eq!(guide.cost(shape(4, 4), shape(5, 1)), u32::MAX);
            assert_eq!(guide.cost(shape(4, 4), shape(1, 5)), u32::MAX);
            assert!(guide.cost(shape(4, 4), shape(4, 4)) < u32::MAX);
        }
    }

    #[test]
    fn unlearned_vm_shape_prefers_host_with_least_waste() {
        let host = shape(40, 112);
        let guide = Guide::learn(&[(host, 10)], &[(shape(8, 56), 10), (shape(4, 7), 80)]);
        let odd = shape(3, 5);
        assert_eq!(guide.price(odd), None);
        assert!(guide.cost(shape(3, 6), odd) < guide.cost(shape(8, 56), odd));
    }

    #[test]
    fn idle_capacity_raises_cost_of_opening_empty_host() {
        let (host, settings) = (shape(40, 112), Settings::default());
        let guide = Guide::learn(&[(host, 100)], &[(shape(4, 11), 500), (shape(8, 22), 100)]);
        let full = guide.adapt(vec![(host, shape(0, 0)); 100], &settings);
        let idle = guide.adapt(vec![(host, shape(20, 56)); 100], &settings);
        let lean = shape(4, 11);
        assert_eq!(full, guide);
        assert!(idle.cost(host, lean) > guide.cost(host, lean));
        assert!(idle.cost(shape(12, 40), lean) < idle.cost(host, lean));
    }

    #[test]
    fn different_host_sizes_share_one_price_scale() {
        let hosts = [(shape(40, 112), 10), (shape(96, 192), 10)];
        let guide = Guide::learn(&hosts, &[(shape(8, 14), 40), (shape(8, 56), 20)]);
        assert!(guide.worth(shape(96, 192)) > guide.worth(shape(40, 112)));
        assert!(guide.worth(shape(40, 112)) > 0);
    }

    fn mix() -> impl Strategy<Value = Vec<(Resources, u64)>> {
        let one = (0_u64..9_000, 0_u64..(40 << 30), 0_u64..1_000);
        prop::collection::vec(one, 0..40).prop_map(|rows| {
            rows.into_iter()
                .map(|(cpu, memory, count)| {
                    (Resources { cpu: MilliCpus(cpu), memory: Bytes(memory) }, count)
                })
                .collect()
        })
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(24))]
        #[test]
        fn learning_is_deterministic_and_value_grows_with_free_capacity(
            mix in mix(),
            hosts in prop::collection::vec((0_u64..64, 0_u64..256, 0_u32..50), 0..9),
            (cpu, memory) in (0_u64..64_000, 0_u64..(256 << 30)),
        ) {
            let hosts: Vec<_> = hosts.into_iter().map(|(c, m, n)| (shape(c, m), n)).collect();
            let settings = Settings { nodes: 500, cells: 1 << 12, ..Settings::default() };
            let guide = Guide::learn_with(&hosts, &mix, &settings);
            prop_assert_eq!(&guide, &Guide::learn_with(&hosts, &mix, &settings));
            let free = Resources { cpu: MilliCpus(cpu), memory: Bytes(memory) };
            let more = free + shape(1, 1);
            prop_assert!(guide.worth(free) <= guide.worth(more));
            for (charge, _) in &mix {
                let fits = charge.cpu <= free.cpu && charge.memory <= free.memory;
                prop_assert_eq!(guide.cost(free, *charge) < u32::MAX, fits);
            }
        }
    }
}
