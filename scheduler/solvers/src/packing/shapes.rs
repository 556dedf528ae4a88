//! Summarises VM sizes as a multiset of shapes, in a deterministic order.
//!
//! Guarantees: [`count_shapes`] merges equal charges. [`dominant_shapes`] keeps the shapes that use
//! the most capacity, and merges each rare shape into the most similar remaining shape.
//!
//! Does not: change any VM's charge. The result only approximates the mix.

use berth_model::Resources;
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// Merges equal VM sizes and sums their counts. The result is sorted by CPU, then memory.
pub fn count_shapes(charges: impl IntoIterator<Item = (Resources, u64)>) -> Vec<(Resources, u64)> {
    let mut counts: BTreeMap<(u64, u64), (Resources, u64)> = BTreeMap::new();
    for (charge, count) in charges {
        counts.entry((charge.cpu.0, charge.memory.0)).or_insert((charge, 0)).1 += count;
    }
    counts.into_values().filter(|(_, count)| *count > 0).collect()
}

/// Reduces `shapes` to the `max_shapes` VM sizes whose VMs use the most CPU and memory in total,
/// measured as fractions of the host size `largest`. Each other size is merged into the most
/// similar remaining size.
pub fn dominant_shapes(
    mut shapes: Vec<(Resources, u64)>,
    largest: Resources,
    max_shapes: usize,
) -> Vec<(Resources, u64)> {
    if shapes.len() <= max_shapes {
        return shapes;
    }
    shapes.sort_by_key(|&(charge, count)| {
        (Reverse(footprint(charge, largest) * u128::from(count)), charge.cpu.0, charge.memory.0)
    });
    let rare = shapes.split_off(max_shapes);
    for (charge, count) in rare {
        let nearest = shapes.iter_mut().min_by_key(|(kept, _)| distance(*kept, charge, largest));
        if let Some((kept, total)) = nearest {
            // Convert the rare VM size's count into the number of VMs of the kept size that use the
            // same total CPU and memory.
            let equivalent_count =
                footprint(charge, largest) * u128::from(count) / footprint(*kept, largest).max(1);
            *total = total.saturating_add(u64::try_from(equivalent_count).unwrap_or(u64::MAX));
        }
    }
    shapes.sort_by_key(|(charge, _)| (charge.cpu.0, charge.memory.0));
    shapes
}

/// Returns the CPU fraction plus the memory fraction of `largest` that `charge` uses, in
/// millionths.
fn footprint(charge: Resources, largest: Resources) -> u128 {
    share(charge.cpu.0, largest.cpu.0) + share(charge.memory.0, largest.memory.0)
}

fn distance(a: Resources, b: Resources, largest: Resources) -> u128 {
    share(a.cpu.0.abs_diff(b.cpu.0), largest.cpu.0)
        + share(a.memory.0.abs_diff(b.memory.0), largest.memory.0)
}

fn share(part: u64, whole: u64) -> u128 {
    u128::from(part) * 1_000_000 / u128::from(whole.max(1))
}

#[cfg(test)]
mod tests {
    use super::*;
    use berth_model::{Bytes, MilliCpus};

    fn shape(cpu: u64, memory: u64) -> Resources {
        Resources { cpu: MilliCpus(cpu), memory: Bytes(memory) }
    }

    #[test]
    fn rare_shape_is_merged_into_most_similar_shape() {
        let shapes = count_shapes([(shape(1, 1), 50), (shape(8, 8), 50), (shape(7, 9), 1)]);
        let kept = dominant_shapes(shapes, shape(16, 16), 2);
        assert_eq!(kept, vec![(shape(1, 1), 50), (shape(8, 8), 51)]);
    }
}
