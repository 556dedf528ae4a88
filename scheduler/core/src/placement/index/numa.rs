//! Chooses NUMA nodes on a host in the same way as `fleet::admit`, with pending decisions counted.

use super::dense::ColdRow;
use crate::fleet::admit::numa_share;
use crate::placement::LoadBasis;
use berth_model::{Bytes, MilliCpus, NumaNodes, Resources};

/// Yields `(memory left, CPU left, position)` for each NUMA node that has room for its share of
/// `charge`.
pub fn fitting(
    cold: &ColdRow,
    charge: Resources,
    width: u32,
    load: LoadBasis,
) -> impl Iterator<Item = (Bytes, MilliCpus, usize)> + '_ {
    let share = numa_share(charge, width);
    cold.numa.iter().enumerate().filter_map(move |(position, limit)| {
        let held = match load {
            LoadBasis::Now => cold.held.numa.get(position).copied().unwrap_or_default(),
            LoadBasis::Ever => Resources::default(),
        };
        let cpu = limit.cpu.saturating_sub(held.cpu);
        let memory = limit.memory.saturating_sub(held.memory);
        let fits = share.cpu <= cpu && share.memory <= memory;
        fits.then(|| (memory - share.memory, cpu - share.cpu, position))
    })
}

/// Chooses the `width` best-fitting NUMA nodes. Returns `None` if too few nodes have room.
pub fn choose(cold: &ColdRow, charge: Resources, width: u8) -> Option<NumaNodes> {
    let mut fitting: Vec<_> = fitting(cold, charge, u32::from(width), LoadBasis::Now).collect();
    fitting.sort_unstable();
    let tightest = fitting.get(..usize::from(width))?;
    Some(NumaNodes::of(&tightest.iter().map(|(_, _, position)| *position).collect::<Vec<_>>()))
}
