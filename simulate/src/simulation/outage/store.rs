//! What lies on the datastores, and the locks that their server keeps.
//!
//! Guarantees: what one has written the next one reads. Only deltas have a lock, so that nothing but the cell keeps
//! the writers of a volume apart. Does not: ask who reaches it; hosts do.

use super::TICK_MS;
use berth_model::availability::witness::Fence;
use berth_model::migration::MigrationNumber;
use berth_model::{ContainerId, HostId};
use berth_node::keeper::decide::RunId;
use berth_node::vm::migration::MigrationDecision;
use berth_node::witness::judge::LeaseReading;
use berth_node_base::clock::Millis;
use std::collections::{BTreeMap, BTreeSet};

/// For how long the lock of a host that is gone is kept.
const RETENTIONS: [Millis; 3] = [0, 90_000, Millis::MAX];

#[derive(Default)]
pub struct Store {
    /// By host, and position of the datastore.
    pub leases: BTreeMap<(HostId, usize), LeaseReading>,
    pub fences: BTreeMap<(HostId, usize), Vec<Fence>>,
    pub decisions: BTreeMap<MigrationNumber, MigrationDecision>,
    /// Runs that have left something.
    pub traces: BTreeSet<RunId>,
    pub discarded: BTreeSet<ContainerId>,
    retention: Millis,
    locks: BTreeMap<ContainerId, Lock>,
}

struct Lock {
    host: HostId,
    datastore: usize,
    heard: Millis,
}

impl Store {
    pub fn of(seed: u64) -> Store {
        Store { retention: RETENTIONS[(seed % 3) as usize], ..Store::default() }
    }

    /// Of several who write one fence the first counts.
    pub fn write_fence(&mut self, host: HostId, datastore: usize, fence: &Fence) {
        let there = self.fences.entry((host, datastore)).or_default();
        if there.iter().all(|other| other.number != fence.number) {
            there.push(fence.clone());
        }
    }

    pub fn is_locked_against(&self, host: HostId, container: ContainerId, now: Millis) -> bool {
        let is_kept = |lock: &Lock| now - lock.heard <= self.retention.max(TICK_MS);
        self.locks.get(&container).is_some_and(|lock| lock.host != host && is_kept(lock))
    }

    pub fn lock(&mut self, host: HostId, container: ContainerId, datastore: usize, now: Millis) {
        self.locks.insert(container, Lock { host, datastore, heard: now });
    }

    /// The server hears a host, and which of its locks it still `needs`.
    pub fn hear(
        &mut self,
        (host, datastore): (HostId, usize),
        needs: impl Fn(&ContainerId) -> bool,
        now: Millis,
    ) {
        self.locks.retain(|container, lock| {
            if lock.datastore != datastore || lock.host != host {
                return true;
            }
            lock.heard = now;
            needs(container)
        });
    }
}
