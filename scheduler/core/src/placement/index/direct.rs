//! Decisions that check the candidate hosts one by one, for a request that may use only a small part
//! of the cell or has a rare shape. A [`ShapeClass`](super::class::ShapeClass) would score every host
//! for it.

use super::checks::{FinalCheck, HostChecks};
use super::dense::Dense;
use super::shape::{RequestShape, TAKES_DISK};
use super::stores;
use super::tree::{REFUSED, SearchFilter};
use crate::fleet::{Fleet, visit};
use crate::placement::score::{DatastoreScore, Score, worse};
use berth_model::DatastoreId;
use std::cell::OnceCell;
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// Scores hosts for one request shape.
pub struct Scorer<'a> {
    fleet: &'a Fleet,
    dense: &'a Dense,
    shape: &'a RequestShape,
    /// A direct-mapped cache of datastores: the number, flags and penalty of each.
    stores: [OnceCell<(usize, u8, u32)>; 32],
}

impl<'a> Scorer<'a> {
    pub fn new(fleet: &'a Fleet, dense: &'a Dense, shape: &'a RequestShape) -> Self {
        Scorer { fleet, dense, shape, stores: Default::default() }
    }

    /// Returns the flags and the penalty of a datastore.
    pub fn store(&self, store: usize) -> (u8, u32) {
        let Scorer { fleet, dense, shape, .. } = *self;
        let compute =
            || (store, shape.mask(fleet, dense, store), shape.store_penalty(fleet, dense, store));
        let cached = *self.stores[store % self.stores.len()].get_or_init(compute);
        let (_, mask, penalty) = if cached.0 == store { cached } else { compute() };
        (mask, penalty)
    }

    /// Returns the host's key, assuming that it meets the request's constraints.
    pub fn key(&self, leaf: usize) -> u64 {
        let penalty = self.shape.host_penalty(self.fleet, self.dense, leaf);
        let (mask, store_penalty) = (|it| self.store(it).0, |it| self.store(it).1);
        self.shape.key(self.dense, leaf, mask, store_penalty, penalty)
    }

    pub fn is_demanded(&self, leaf: usize) -> bool {
        self.shape.demands(self.fleet, self.dense, leaf)
    }

    /// Whether the host certainly has a higher key. Reads only its `HotRow`.
    #[inline]
    fn is_worse_than(&self, leaf: usize, key: u64) -> bool {
        visit();
        let Scorer { dense, shape, .. } = *self;
        let (fill, charge) = (dense.fill(leaf), shape.charge(dense.rows[leaf].overhead));
        dense.policy(leaf).is_some_and(|it| Score::exceeds(it.rank, &fill, charge, key))
    }

    /// Returns the key and leaf of the best host.
    pub fn best_host<L: FinalCheck>(
        &self,
        leaves: Vec<usize>,
        checks: &mut HostChecks<'_, L>,
    ) -> Option<(u64, usize)> {
        let mut best = (REFUSED, 0);
        for leaf in leaves {
            // The lower leaf wins a tie.
            if self.is_worse_than(leaf, best.0.saturating_sub(u64::from(leaf > best.1))) {
                continue;
            }
            let key = self.key(leaf);
            if (key, leaf) < best
                && self.is_demanded(leaf)
                && let Some(added) = checks.leaf(leaf)
            {
                best = best.min((worse(key, added), leaf));
            }
        }
        (best.0 != REFUSED).then_some(best)
    }

    /// Returns the best datastore for a new delta disk, counting only these hosts. A VM that is
    /// pinned to a host cannot restart elsewhere, so a shared datastore has no advantage for it.
    pub fn best_datastore(&self, leaves: Vec<usize>, is_pinned: bool) -> Option<DatastoreId> {
        let Scorer { dense, shape, .. } = *self;
        let mut counts: BTreeMap<usize, (u32, u32)> = BTreeMap::new();
        for leaf in leaves.into_iter().filter(|it| self.key(*it) != REFUSED) {
            let Some(cold) = dense.cold[leaf].as_ref().filter(|_| self.is_demanded(leaf)) else {
                continue;
            };
            let has_room = stores::has_room(shape, dense, leaf);
            for store in &cold.stores {
                if shape.on_host(cold, *store, self.store(*store as usize).0) & TAKES_DISK != 0 {
                    let (ever, now) = counts.entry(*store as usize).or_default();
                    (*ever, *now) = (*ever + 1, *now + u32::from(has_room));
                }
            }
        }
        let score = |(store, count)| stores::score(shape, dense, store, count, self.store(store).1);
        let rank = |it| if is_pinned { DatastoreScore { hosts: Reverse(1), ..it } } else { it };
        let best =
            counts.into_iter().map(score).map(rank).min_by_key(|it| (it.key(), it.datastore));
        best.map(|score| score.datastore)
    }
}
