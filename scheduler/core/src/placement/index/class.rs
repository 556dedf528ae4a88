//! Shape classes, each holding the score keys of all hosts for one request shape, and a bounded
//! cache of these classes.
//!
//! Guarantees: after [`ShapeClass::refresh`], each leaf has the current value of
//! [`RequestShape::key`]. The work is proportional to the changes since the previous refresh.
//!
//! Does not: update a class until it is queried.

use super::dense::Dense;
use super::journal::Journal;
use super::shape::{RequestShape, TAKES_DISK};
use super::stores::StoreKeys;
use super::tree::{MinTree, REFUSED};
use crate::fleet::Fleet;
use crate::fleet::rules::MatchedRules;
use crate::placement::PlacementQuery;
use std::collections::{BTreeMap, BTreeSet};

/// Number of hosts whose rows are prefetched together before their scores are recomputed.
const BATCH_LEN: usize = 32;

/// Maximum number of request shapes (sets of equivalent requests) for which host scores are cached.
const CLASSES_MAX: usize = 256;

/// The cached scores of all hosts for one request shape, meaning a set of requests for which every
/// host scores the same.
#[derive(Clone, Debug)]
pub struct ShapeClass {
    pub shape: RequestShape,
    hash: u64,
    last_used: u64,
    /// Positions in the host and datastore change journals up to which the scores are current.
    /// `None` forces a full rebuild.
    at: Option<(usize, usize)>,
    /// For each host, by leaf index: whether it meets the request's labels, networks and required
    /// host rules.
    pub demanded: Vec<bool>,
    host_penalties: Vec<u32>,
    /// Per datastore, whether it can take the request's new disk, holds its image, or holds its
    /// delta disk. See [`RequestShape::mask`].
    pub masks: Vec<u8>,
    store_penalties: Vec<u32>,
    pub tree: MinTree,
    /// Datastore scores, maintained only for requests that choose a datastore before a host.
    pub store_keys: Option<StoreKeys>,
}

impl ShapeClass {
    fn new(shape: RequestShape, hash: u64) -> ShapeClass {
        ShapeClass {
            shape,
            hash,
            last_used: 0,
            at: None,
            demanded: Vec::new(),
            host_penalties: Vec::new(),
            masks: Vec::new(),
            store_penalties: Vec::new(),
            tree: MinTree::default(),
            store_keys: None,
        }
    }

    /// Recomputes the scores of the hosts and datastores that changed since the last refresh, as
    /// listed in their change journals.
    pub fn refresh(&mut self, fleet: &Fleet, dense: &Dense, hosts: &Journal, stores: &Journal) {
        let now = Some((hosts.end(), stores.end()));
        if self.at == now {
            return;
        }
        // If more than a quarter of the hosts changed, recomputing all scores is cheaper than
        // updating them one by one.
        let at = self.at.filter(|(host, _)| hosts.end() - host <= dense.rows.len() / 4 + 64);
        let changed = at.and_then(|(host, store)| Some((hosts.since(host)?, stores.since(store)?)));
        let Some((changed_hosts, changed_stores)) = changed else {
            self.rebuild(fleet, dense);
            self.at = now;
            return;
        };
        for store in changed_stores {
            self.refresh_store(fleet, dense, store);
        }
        // Prefetch the rows of a batch of changed hosts, so that their cache misses overlap.
        let mut batch = [0; BATCH_LEN];
        let mut changed_hosts = changed_hosts.peekable();
        while changed_hosts.peek().is_some() {
            let mut length = 0;
            for (place, leaf) in batch.iter_mut().zip(&mut changed_hosts) {
                *place = leaf;
                length += 1;
            }
            let touch = |leaf: &usize| self.tree.key(*leaf) ^ u64::from(dense.rows[*leaf].placed);
            std::hint::black_box(batch[..length].iter().map(touch).fold(0, |all, one| all ^ one));
            for leaf in &batch[..length] {
                self.refresh_leaf(dense, *leaf);
            }
        }
        self.tree.close();
        if let Some(keys) = &mut self.store_keys {
            keys.close();
        }
        self.at = now;
    }

    fn rebuild(&mut self, fleet: &Fleet, dense: &Dense) {
        let (leaves, stores) = (dense.rows.len(), dense.stores.len());
        let shape = &self.shape;
        if self.demanded.is_empty() {
            self.demanded = (0..leaves).map(|leaf| shape.demands(fleet, dense, leaf)).collect();
            if shape.has_preference() {
                let penalty = |leaf| shape.host_penalty(fleet, dense, leaf);
                self.host_penalties = (0..leaves).map(penalty).collect();
            }
        }
        self.masks = (0..stores).map(|store| shape.mask(fleet, dense, store)).collect();
        if shape.has_preference() {
            let penalty = |store| shape.store_penalty(fleet, dense, store);
            self.store_penalties = (0..stores).map(penalty).collect();
        }
        self.tree = MinTree::new((0..leaves).map(|leaf| self.key(dense, leaf)).collect());
        if self.store_keys.is_some() {
            self.store_keys = Some(StoreKeys::of(self, dense));
        }
    }

    /// Starts maintaining datastore scores, unless they are already maintained. Call it after a
    /// refresh.
    pub fn track_stores(&mut self, dense: &Dense) {
        if self.store_keys.is_none() {
            self.store_keys = Some(StoreKeys::of(self, dense));
        }
    }

    fn refresh_store(&mut self, fleet: &Fleet, dense: &Dense, store: usize) {
        let mask = self.shape.mask(fleet, dense, store);
        let before = std::mem::replace(&mut self.masks[store], mask);
        let mut penalty_moved = false;
        if self.shape.has_preference() {
            let penalty = self.shape.store_penalty(fleet, dense, store);
            penalty_moved = std::mem::replace(&mut self.store_penalties[store], penalty) != penalty;
        }
        if before != mask || penalty_moved {
            for leaf in &dense.stores[store].leaves {
                self.refresh_leaf(dense, *leaf as usize);
            }
        }
        if let Some(mut keys) = self.store_keys.take() {
            keys.refresh_store(self, dense, store);
            self.store_keys = Some(keys);
        }
    }

    #[inline]
    fn refresh_leaf(&mut self, dense: &Dense, leaf: usize) {
        let key = self.key(dense, leaf);
        self.tree.set(leaf, key);
        if let Some(mut keys) = self.store_keys.take() {
            keys.refresh_leaf(self, dense, leaf);
            self.store_keys = Some(keys);
        }
    }

    #[inline]
    fn key(&self, dense: &Dense, leaf: usize) -> u64 {
        if !self.demanded[leaf] {
            return REFUSED;
        }
        let host_penalty = self.host_penalties.get(leaf).copied().unwrap_or(0);
        let mask = |store: usize| self.masks[store];
        let penalty = |store: usize| self.store_penalty(store);
        self.shape.key(dense, leaf, mask, penalty, host_penalty)
    }

    pub fn store_penalty(&self, store: usize) -> u32 {
        self.store_penalties.get(store).copied().unwrap_or(0)
    }

    pub fn takes(&self, store: usize) -> bool {
        self.masks[store] & TAKES_DISK != 0
    }
}

/// The cache of host scores, by request shape. The least recently used entry is evicted first.
#[derive(Clone, Debug, Default)]
pub struct ShapeClasses {
    all: Vec<ShapeClass>,
    by_hash: BTreeMap<u64, Vec<u32>>,
    latest: usize,
    clock: u64,
    /// Hashes of the latest shapes that the full cache did not admit.
    missed: BTreeSet<u64>,
}

impl ShapeClasses {
    /// Returns the cache position of the [`ShapeClass`] for a request, and creates the class if
    /// needed.
    pub fn of(
        &mut self,
        query: &PlacementQuery<'_>,
        matched: &MatchedRules,
        needs_datastore: bool,
    ) -> usize {
        self.clock += 1;
        let latest = self.all.get(self.latest);
        if !latest.is_some_and(|class| class.shape.is_of(query, matched, needs_datastore)) {
            self.latest = self.find_or_add(query, matched, needs_datastore);
        }
        self.all[self.latest].last_used = self.clock;
        self.latest
    }

    pub fn get(&self, number: usize) -> &ShapeClass {
        &self.all[number]
    }

    pub fn get_mut(&mut self, number: usize) -> &mut ShapeClass {
        &mut self.all[number]
    }

    /// Makes the cached scores of every request shape be recomputed for all hosts on their next
    /// refresh.
    pub fn rebuild_all(&mut self) {
        for class in &mut self.all {
            class.at = None;
        }
    }

    /// Whether caching a [`ShapeClass`] for this request would evict another class.
    pub fn would_evict(
        &self,
        query: &PlacementQuery<'_>,
        matched: &MatchedRules,
        needs_datastore: bool,
    ) -> bool {
        self.all.len() >= CLASSES_MAX && self.lookup(query, matched, needs_datastore).is_none()
    }

    /// Whether a start of this shape should use a class. The full cache admits a shape only when it
    /// recurs, because building a class costs many times more than one decision without it.
    pub fn admits(&mut self, query: &PlacementQuery<'_>, matched: &MatchedRules) -> bool {
        if !self.would_evict(query, matched, false) {
            return true;
        }
        if self.missed.len() >= CLASSES_MAX {
            self.missed.clear();
        }
        !self.missed.insert(RequestShape::hash_of(query, matched))
    }

    fn lookup(
        &self,
        query: &PlacementQuery<'_>,
        matched: &MatchedRules,
        needs_datastore: bool,
    ) -> Option<usize> {
        let candidates = self.by_hash.get(&RequestShape::hash_of(query, matched))?;
        let mut numbers = candidates.iter().map(|number| *number as usize);
        numbers.find(|number| self.all[*number].shape.is_of(query, matched, needs_datastore))
    }

    fn find_or_add(
        &mut self,
        query: &PlacementQuery<'_>,
        matched: &MatchedRules,
        needs_datastore: bool,
    ) -> usize {
        self.lookup(query, matched, needs_datastore).unwrap_or_else(|| {
            let hash = RequestShape::hash_of(query, matched);
            self.add(ShapeClass::new(RequestShape::of(query, matched, needs_datastore), hash))
        })
    }

    fn add(&mut self, class: ShapeClass) -> usize {
        let hash = class.hash;
        let number = if self.all.len() < CLASSES_MAX {
            self.all.push(class);
            self.all.len() - 1
        } else {
            let last_used = |number: &usize| self.all[*number].last_used;
            let oldest = (0..self.all.len()).min_by_key(last_used).unwrap_or(0);
            let evicted = std::mem::replace(&mut self.all[oldest], class);
            if let Some(numbers) = self.by_hash.get_mut(&evicted.hash) {
                numbers.retain(|number| *number as usize != oldest);
                if numbers.is_empty() {
                    self.by_hash.remove(&evicted.hash);
                }
            }
            oldest
        };
        self.by_hash.entry(hash).or_default().push(number as u32);
        number
    }
}
