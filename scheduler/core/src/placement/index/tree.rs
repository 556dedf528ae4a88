//! Finds the minimum of many keys quickly after a few of them changed.
//!
//! Each leaf holds a key. A block holds the minimum of 16 leaves, and a super block the minimum of
//! 16 blocks. The levels are three flat integer arrays, so setting a leaf touches at most three
//! other cache lines, and finding the minimum of 10,000 leaves reads about 70 values. This is a
//! tournament tree whose fan-out suits the cache line (Knuth, TAOCP vol. 3, 5.4.1, describes the
//! binary version).
//!
//! Guarantees: [`MinTree::least`] returns the leftmost leaf with the smallest key.
//! [`MinTree::search`] does the same among the leaves that a filter admits. It uses branch and
//! bound, and is exact for any filter.
//!
//! Does not: interpret keys, except that `REFUSED` is never returned.

use crate::placement::score::worse;
use std::ops::Range;

/// Key of a leaf that must not be selected.
pub const REFUSED: u64 = u64::MAX;

/// Fan-out of the tree: leaves per block, and blocks per super block.
pub const BLOCK: usize = 16;
const SUPER: usize = BLOCK * BLOCK;

/// A tournament tree that finds the smallest key.
#[derive(Clone, Debug, Default)]
pub struct MinTree {
    keys: Vec<u64>,
    blocks: Vec<u64>,
    supers: Vec<u64>,
    /// Indexes of the super blocks (groups of 256 leaves) whose minimum key must be recomputed.
    /// `is_dirty` holds the same set as flags.
    dirty: Vec<u32>,
    is_dirty: Vec<bool>,
}

/// A filter that can refuse or penalize blocks and leaves during [`MinTree::search`].
pub trait SearchFilter {
    /// Returns a lower bound on the penalty of the block's leaves, or `None` if all are refused.
    fn block(&mut self, block: usize) -> Option<u32>;

    /// Returns the leaf's penalty, or `None` if the leaf is refused.
    fn leaf(&mut self, leaf: usize) -> Option<u32>;
}

impl MinTree {
    pub fn new(mut keys: Vec<u64>) -> MinTree {
        keys.resize(keys.len().next_multiple_of(SUPER), REFUSED);
        let blocks: Vec<u64> = keys.chunks_exact(BLOCK).map(least_of).collect();
        let supers: Vec<u64> = blocks.chunks_exact(BLOCK).map(least_of).collect();
        let is_dirty = vec![false; supers.len()];
        MinTree { keys, blocks, supers, dirty: Vec::new(), is_dirty }
    }

    pub fn key(&self, leaf: usize) -> u64 {
        self.keys[leaf]
    }

    /// Changes one key. Call [`MinTree::close`] before the next query.
    #[inline]
    pub fn set(&mut self, leaf: usize, key: u64) {
        let before = std::mem::replace(&mut self.keys[leaf], key);
        if before == key {
            return;
        }
        let block = leaf / BLOCK;
        let least = self.blocks[block];
        let least = if key <= least {
            key
        } else if before == least {
            least_of(row(&self.keys, block))
        } else {
            return;
        };
        let before = std::mem::replace(&mut self.blocks[block], least);
        let super_block = block / BLOCK;
        if before != least && !self.is_dirty[super_block] {
            self.is_dirty[super_block] = true;
            self.dirty.push(super_block as u32);
        }
    }

    /// Recomputes the minimum key of each super block (group of 256 leaves) that [`MinTree::set`]
    /// marked dirty.
    pub fn close(&mut self) {
        while let Some(super_block) = self.dirty.pop() {
            let super_block = super_block as usize;
            self.is_dirty[super_block] = false;
            self.supers[super_block] = least_of(row(&self.blocks, super_block));
        }
    }

    /// Returns the smallest key and the leftmost leaf that has it.
    pub fn least(&self) -> Option<(u64, usize)> {
        let (super_block, key) = position_of_least(&self.supers);
        if key == REFUSED {
            return None;
        }
        let block = super_block * BLOCK + first(row(&self.blocks, super_block), key);
        let leaf = block * BLOCK + first(row(&self.keys, block), key);
        Some((key, leaf))
    }

    /// Returns the smallest key, including the penalties from `filter`, and the leftmost leaf that
    /// has it. Considers only the leaves in `range` that `filter` admits.
    pub fn search(
        &self,
        range: Range<usize>,
        filter: &mut impl SearchFilter,
    ) -> Option<(u64, usize)> {
        let mut best = (REFUSED, usize::MAX);
        // Search the super block that holds the tree's smallest key first. The filter usually
        // admits that leaf or a neighbour, and the result lets the search skip most other blocks.
        if let Some((_, leaf)) = self.least()
            && range.contains(&leaf)
        {
            self.search_super(leaf / SUPER, &range, filter, &mut best);
        }
        for super_block in range.start / SUPER..range.end.min(self.keys.len()).div_ceil(SUPER) {
            if self.supers[super_block] <= best.0 {
                self.search_super(super_block, &range, filter, &mut best);
            }
        }
        (best.0 != REFUSED).then_some(best)
    }

    fn search_super(
        &self,
        super_block: usize,
        range: &Range<usize>,
        filter: &mut impl SearchFilter,
        best: &mut (u64, usize),
    ) {
        let first = super_block * BLOCK;
        for block in first..first + BLOCK {
            let least = self.blocks[block];
            let leaf = block * BLOCK;
            // A block whose smallest key equals the best key so far is searched only if the block
            // starts left of the best leaf.
            if least == REFUSED
                || (least, leaf) >= *best
                || leaf + BLOCK <= range.start
                || leaf >= range.end
            {
                continue;
            }
            let Some(added) = filter.block(block) else { continue };
            if (worse(least, added), leaf) < *best {
                self.search_block(block, range, filter, best);
            }
        }
    }

    fn search_block(
        &self,
        block: usize,
        range: &Range<usize>,
        filter: &mut impl SearchFilter,
        best: &mut (u64, usize),
    ) {
        let from = block * BLOCK;
        for leaf in from.max(range.start)..(from + BLOCK).min(range.end) {
            let key = self.keys[leaf];
            if key == REFUSED || (key, leaf) >= *best {
                continue;
            }
            let Some(added) = filter.leaf(leaf) else { continue };
            let found = (worse(key, added), leaf);
            if found < *best {
                *best = found;
            }
        }
    }
}

fn row(keys: &[u64], parent: usize) -> &[u64] {
    &keys[parent * BLOCK..(parent + 1) * BLOCK]
}

/// Returns the smallest of `keys`. Keeps four independent running minimums, so that the CPU can do
/// the comparisons in parallel.
fn least_of(keys: &[u64]) -> u64 {
    let mut lanes = [REFUSED; 4];
    let mut fours = keys.chunks_exact(4);
    for four in &mut fours {
        for (lane, key) in lanes.iter_mut().zip(four) {
            *lane = (*lane).min(*key);
        }
    }
    let rest = fours.remainder().iter().copied().fold(REFUSED, u64::min);
    rest.min(lanes[0].min(lanes[1]).min(lanes[2].min(lanes[3])))
}

fn first(keys: &[u64], key: u64) -> usize {
    keys.iter().position(|found| *found == key).unwrap_or(0)
}

fn position_of_least(keys: &[u64]) -> (usize, u64) {
    let least = least_of(keys);
    (first(keys, least), least)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// A filter that refuses the leaves below `from` and those with penalty 3, and penalizes the
    /// others.
    struct PenaltyFilter {
        from: usize,
        added: Vec<u32>,
    }

    impl SearchFilter for PenaltyFilter {
        fn block(&mut self, block: usize) -> Option<u32> {
            let leaves = block * BLOCK..(block + 1) * BLOCK;
            leaves.filter_map(|leaf| self.leaf(leaf)).min()
        }

        fn leaf(&mut self, leaf: usize) -> Option<u32> {
            let added = self.added.get(leaf).copied().unwrap_or(0);
            (leaf >= self.from && added != 3).then_some(added)
        }
    }

    proptest! {
        #[test]
        fn minimum_and_filtered_search_match_brute_force_after_random_updates(
            keys in prop::collection::vec(0..40_u64, 1..700),
            changes in prop::collection::vec((0..700_usize, 0..45_u64), 0..60),
            added in prop::collection::vec(0..4_u32, 700),
            from in 0..300_usize,
            (start, end) in (0..700_usize, 0..900_usize),
        ) {
            let mut keys = keys;
            let mut tree = MinTree::new(keys.clone());
            for (leaf, key) in changes {
                let leaf = leaf % keys.len();
                let key = if key > 40 { REFUSED } else { key };
                tree.set(leaf, key);
                keys[leaf] = key;
            }
            tree.close();
            let numbered = || keys.iter().enumerate().filter(|(_, key)| **key != REFUSED);
            let least = numbered().map(|(leaf, key)| (*key, leaf)).min();
            prop_assert_eq!(tree.least(), least);
            let mut test = PenaltyFilter { from, added };
            let expected = numbered()
                .filter(|(leaf, _)| (start..end).contains(leaf))
                .filter_map(|(leaf, key)| Some((worse(*key, test.leaf(leaf)?), leaf)))
                .min();
            prop_assert_eq!(tree.search(start..end, &mut test), expected);
        }
    }
}
