//! Quantises CPU and memory amounts onto a grid, even if they are not multiples of each other.
//!
//! Guarantees: shapes are rounded up and free capacity down, so anything that fits on the grid also
//! fits exactly. Candidate step sizes are derived from the shapes, and the candidate with the least
//! rounding loss is chosen. The loss is zero if the amounts have a large enough common divisor.
//!
//! Does not: decide whether a VM fits. The grid only indexes a table of values.

/// The unit to which amounts of one resource, CPU or memory, are rounded to index a table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GridStep {
    pub size: u64,
    /// Capacity of the largest host, in steps.
    pub max_steps: usize,
}

impl GridStep {
    /// Chooses the rounding unit for one resource. It divides the `largest` host into at most
    /// `max_steps` units, and minimises the error from rounding up the VM sizes in `amounts`, given
    /// as (size, count).
    pub fn choose(largest: u64, max_steps: u64, amounts: &[(u64, u64)]) -> GridStep {
        let max_steps = max_steps.max(1);
        let finest = largest.div_ceil(max_steps).max(1);
        let common = amounts.iter().fold(0, |common, &(amount, _)| gcd(common, amount));
        if common >= finest {
            return GridStep::of(common, largest);
        }
        let mut best = (loss(finest, amounts), finest);
        for &(amount, _) in amounts {
            // Try whole fractions of this VM size as the rounding unit. A unit that divides the
            // smallest VM sizes well tends to suit the larger sizes, which are often their
            // multiples.
            for parts in 1..=MAX_PARTS {
                let step = amount.div_ceil(parts);
                if step < finest {
                    break;
                }
                let lost = loss(step, amounts);
                if lost < best.0 || (lost == best.0 && step > best.1) {
                    best = (lost, step);
                }
            }
        }
        GridStep::of(best.1, largest)
    }

    fn of(size: u64, largest: u64) -> GridStep {
        GridStep { size, max_steps: usize::try_from(largest / size).unwrap_or(usize::MAX) }
    }

    pub fn up(self, amount: u64) -> usize {
        usize::try_from(amount.div_ceil(self.size)).unwrap_or(usize::MAX)
    }

    pub fn down(self, amount: u64) -> u64 {
        amount / self.size
    }
}

/// Largest number by which a VM size is divided to derive a candidate grid step.
const MAX_PARTS: u64 = 128;

/// Returns the greatest common divisor.
fn gcd(mut a: u64, mut b: u64) -> u64 {
    while b > 0 {
        (a, b) = (b, a % b);
    }
    a
}

/// Returns the total error from rounding all `amounts` up to multiples of `step`.
fn loss(step: u64, amounts: &[(u64, u64)]) -> u128 {
    amounts
        .iter()
        .map(|&(amount, count)| {
            u128::from(amount.div_ceil(step) * step - amount) * u128::from(count)
        })
        .sum()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn common_divisor_of_vm_sizes_is_chosen_as_grid_step() {
        let step = GridStep::choose(112 << 10, 1024, &[(1792, 5), (3584, 3), (57_344, 1)]);
        assert_eq!(step, GridStep { size: 1792, max_steps: 64 });
    }

    #[test]
    fn per_vm_overhead_causes_little_rounding_loss() {
        let amounts = [(1792 + 25, 27), (3584 + 25, 9), (7168 + 25, 3), (14_336 + 25, 1)];
        let step = GridStep::choose(112 << 10, 2048, &amounts);
        let total: u128 = amounts.iter().map(|&(a, n)| u128::from(a) * u128::from(n)).sum();
        assert!(loss(step.size, &amounts) * 50 < total, "{step:?}");
    }

    proptest! {
        #[test]
        fn demands_round_up_and_capacity_rounds_down(
            largest in 1_u64..5_000_000, most in 1_u64..3000,
            amounts in prop::collection::vec((0_u64..3_000_000, 0_u64..100), 0..6)
        ) {
            let step = GridStep::choose(largest, most, &amounts);
            prop_assert!(step.max_steps as u64 <= most);
            for (amount, _) in amounts {
                prop_assert!(step.up(amount) as u64 * step.size >= amount);
                prop_assert!(step.down(amount) * step.size <= amount);
            }
        }
    }
}
