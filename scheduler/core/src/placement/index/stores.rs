//! Ranks datastores for a new container VM by the number of hosts that could run it from each.
//!
//! Guarantees: counts and keys are current after each refresh. A query only reads the root of a
//! tree.
//!
//! Does not: handle requests with several new disks, or rules with datastore scope. Those use the full
//! scan.

use super::class::ShapeClass;
use super::dense::Dense;
use super::shape::{RequestShape, TAKES_DISK};
use super::tree::{MinTree, REFUSED};
use crate::placement::score::DatastoreScore;
use std::cmp::Reverse;

/// Host flags. `EVER`: the container VM would fit on the empty host. `NOW`: the host also has
/// enough free CPU and memory.
const EVER: u8 = 1;
const NOW: u8 = 2;

#[derive(Clone, Debug)]
pub struct StoreKeys {
    /// For each host, by its leaf in the score tree: whether the VM would fit if the host were
    /// empty (`EVER`), and whether it fits now (`NOW`).
    hosts: Vec<u8>,
    /// Per datastore, two counts of the hosts that reach it: hosts that could run the VM if they
    /// were empty, and hosts that can run it now.
    counts: Vec<(u32, u32)>,
    tree: MinTree,
}

impl StoreKeys {
    pub fn of(class: &ShapeClass, dense: &Dense) -> StoreKeys {
        let mut keys = StoreKeys {
            hosts: vec![0; dense.rows.len()],
            counts: vec![(0, 0); dense.stores.len()],
            tree: MinTree::default(),
        };
        for leaf in 0..dense.rows.len() {
            let state = state_of(class, dense, leaf);
            keys.hosts[leaf] = state;
            if state != 0 {
                keys.count(class, dense, leaf, 0, state);
            }
        }
        let all = (0..dense.stores.len()).map(|store| keys.key(class, dense, store)).collect();
        keys.tree = MinTree::new(all);
        keys
    }

    pub fn least(&self) -> Option<usize> {
        self.tree.least().map(|(_, store)| store)
    }

    /// Applies the pending changes of datastore scores to the tree.
    pub fn close(&mut self) {
        self.tree.close();
    }

    pub fn refresh_store(&mut self, class: &ShapeClass, dense: &Dense, store: usize) {
        self.tree.set(store, self.key(class, dense, store));
    }

    pub fn refresh_leaf(&mut self, class: &ShapeClass, dense: &Dense, leaf: usize) {
        let state = state_of(class, dense, leaf);
        let before = std::mem::replace(&mut self.hosts[leaf], state);
        if before == state {
            return;
        }
        self.count(class, dense, leaf, before, state);
        if let Some(cold) = &dense.cold[leaf] {
            for store in &cold.stores {
                let store = *store as usize;
                self.tree.set(store, self.key(class, dense, store));
            }
        }
    }

    fn count(&mut self, class: &ShapeClass, dense: &Dense, leaf: usize, before: u8, state: u8) {
        let Some(cold) = &dense.cold[leaf] else { return };
        let takes = |store: &&u32| class.shape.on_host(cold, **store, TAKES_DISK) != 0;
        for store in cold.stores.iter().filter(takes) {
            let (ever, now) = &mut self.counts[*store as usize];
            *ever = *ever + u32::from(state & EVER) - u32::from(before & EVER);
            *now = *now + u32::from(state & NOW != 0) - u32::from(before & NOW != 0);
        }
    }

    fn key(&self, class: &ShapeClass, dense: &Dense, store: usize) -> u64 {
        let (ever, now) = self.counts[store];
        if ever == 0 || !class.takes(store) {
            return REFUSED;
        }
        score(&class.shape, dense, store, (ever, now), class.store_penalty(store)).key()
    }
}

/// Scores a datastore from which `ever` hosts could run the VM if they were empty, and `now` hosts
/// can run it now.
pub fn score(
    shape: &RequestShape,
    dense: &Dense,
    store: usize,
    (ever, now): (u32, u32),
    rule_penalty: u32,
) -> DatastoreScore {
    let row = &dense.stores[store];
    let size = shape.one_disk().map_or(0, |disk| disk.size.0);
    DatastoreScore {
        rule_penalty,
        crowded: now == 0,
        hosts: Reverse(ever + u32::from(row.shared)),
        load: DatastoreScore::load(row.charged.0.saturating_add(size), row.limit.0),
        datastore: row.id,
    }
}

/// Computes whether the VM would fit on the host if it were empty (`EVER`), and whether it fits now
/// (`NOW`). These flags show only that some datastore of the host accepts the disk, so
/// `StoreKeys::key` checks each datastore separately.
fn state_of(class: &ShapeClass, dense: &Dense, leaf: usize) -> u8 {
    if class.tree.key(leaf) == REFUSED {
        return 0;
    }
    EVER | if has_room(&class.shape, dense, leaf) { NOW } else { 0 }
}

/// Whether the host has enough free CPU and memory now.
pub fn has_room(shape: &RequestShape, dense: &Dense, leaf: usize) -> bool {
    let row = &dense.rows[leaf];
    let charge = shape.charge(row.overhead);
    charge.cpu <= row.limit.cpu.saturating_sub(row.charged.cpu)
        && charge.memory <= row.limit.memory.saturating_sub(row.charged.memory)
}
