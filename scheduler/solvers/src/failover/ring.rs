//! The order in which restarts try hosts: a shuffled ring, which each VM enters at a position
//! derived from its hash.
//!
//! The ring is a fixed pseudo-random permutation of the slots. Adjacent slots belong to one rack,
//! and the `pack` strategy fills them together. Shuffling spreads the hosts with free capacity
//! evenly among the full hosts, so a VM skips few hosts and restarts spread over all hosts with
//! capacity. Standby hosts form a separate ring, which is tried first.
//!
//! Guarantees: the order depends only on the number of slots and on which slots are standby.
//!
//! Does not: change. Adding or removing a host requires a new ring.
//!
//! Source: the mixing function is the finalizer of SplitMix64 (Steele, Lea, Flood, "Fast splittable
//! pseudorandom number generators", 2014).

/// Ring position that stands for no host: the target of a VM that fits nowhere, or the second host
/// of a single-host failure.
pub(super) const NOWHERE: u32 = u32::MAX;

/// The positions at which the search for a VM's restart host starts, in the ring of standby hosts
/// and in the main ring.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RingEntry {
    standby: u32,
    ordinary: u32,
}

/// Ranges `from..to` of positions in the ring of hosts, in the order in which a restart tries them.
pub(super) type RingRanges = [(u32, u32); 4];

#[derive(Clone, Debug)]
pub(super) struct Ring {
    positions: Vec<u32>,
    slots: Vec<u32>,
    /// Number of standby hosts. They occupy the lowest ring positions.
    standby: u32,
}

impl Ring {
    pub(super) fn new(standby: &[bool]) -> Self {
        let mut slots: Vec<u32> = (0..standby.len() as u32).collect();
        slots.sort_unstable_by_key(|slot| (!standby[*slot as usize], mixed(*slot), *slot));
        let mut positions = vec![0; slots.len()];
        for (position, slot) in slots.iter().enumerate() {
            positions[*slot as usize] = position as u32;
        }
        let standby = standby.iter().filter(|standby| **standby).count() as u32;
        Self { positions, slots, standby }
    }

    pub(super) fn len(&self) -> u32 {
        self.slots.len() as u32
    }

    /// Returns the ring position of the host in `slot`.
    ///
    /// # Panics
    /// If the slot does not exist.
    pub(super) fn position(&self, slot: u32) -> u32 {
        assert!((slot as usize) < self.positions.len(), "there is no host slot {slot}");
        self.positions[slot as usize]
    }

    pub(super) fn slot(&self, position: u32) -> u32 {
        self.slots[position as usize]
    }

    pub(super) fn entry(&self, hash: u64) -> RingEntry {
        RingEntry {
            standby: scaled(hash, 0, self.standby),
            ordinary: scaled(hash, self.standby, self.len()),
        }
    }

    /// Returns all host positions in the order in which a restart tries them: once around the ring
    /// of standby hosts, then once around the main ring, each starting at `entry`.
    pub(super) fn search_order(&self, entry: RingEntry) -> RingRanges {
        let (standby, all) = (self.standby, self.len());
        [
            (entry.standby, standby),
            (0, entry.standby.min(standby)),
            (entry.ordinary, all),
            (standby, entry.ordinary.min(all)),
        ]
    }

    /// Returns the host positions that a search starting at `entry` passes before it reaches
    /// `target`, or all positions if `target` is [`NOWHERE`].
    pub(super) fn skipped(&self, entry: RingEntry, target: u32) -> RingRanges {
        let mut ranges = self.search_order(entry);
        let found = ranges.iter().position(|(from, to)| (*from..*to).contains(&target));
        if let Some(found) = found {
            ranges[found].1 = target;
            for later in &mut ranges[found + 1..] {
                *later = (0, 0);
            }
        }
        ranges
    }

    /// Returns the positions that [`Self::skipped`] leaves out, beginning with `target`.
    pub(super) fn rest(&self, entry: RingEntry, target: u32) -> RingRanges {
        let mut ranges = self.search_order(entry);
        for range in &mut ranges {
            if (range.0..range.1).contains(&target) {
                range.0 = target;
                break;
            }
            *range = (0, 0);
        }
        ranges
    }
}

pub(super) fn ranges_contain(ranges: &RingRanges, position: u32) -> bool {
    ranges.iter().any(|(from, to)| (*from..*to).contains(&position))
}

/// Maps `hash` proportionally onto `from..to`. Returns `from` if the range is empty.
fn scaled(hash: u64, from: u32, to: u32) -> u32 {
    let width = u128::from(to - from);
    from + ((u128::from(hash) * width) >> 64) as u32
}

fn mixed(slot: u32) -> u64 {
    let mut word = (u64::from(slot) + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    word = (word ^ (word >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    word = (word ^ (word >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    word ^ (word >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn search_order_visits_each_host_once_with_standby_first() {
        for hosts in 0..12u32 {
            let standby: Vec<bool> = (0..hosts).map(|slot| slot % 4 == 1).collect();
            let ring = Ring::new(&standby);
            let count = standby.iter().filter(|standby| **standby).count();
            for hash in [0, 1 << 62, 1 << 63, 3 << 62, u64::MAX] {
                let tried: Vec<u32> = ring
                    .search_order(ring.entry(hash))
                    .iter()
                    .flat_map(|(from, to)| *from..*to)
                    .collect();
                let slots: Vec<u32> = tried.iter().map(|at| ring.slot(*at)).collect();
                assert!(slots[..count].iter().all(|slot| standby[*slot as usize]));
                let mut sorted = slots.clone();
                sorted.sort_unstable();
                assert_eq!(sorted, (0..hosts).collect::<Vec<_>>());
                for (nth, target) in tried.iter().enumerate() {
                    let skipped = ring.skipped(ring.entry(hash), *target);
                    let flat: Vec<u32> = skipped.iter().flat_map(|(from, to)| *from..*to).collect();
                    assert_eq!(flat, tried[..nth]);
                }
            }
        }
    }
}
