//! The contents of the simulated datastores, and the locks that their server maintains.
//!
//! Guarantees: every read sees the latest write. Only delta disks have a lock, so the cell alone
//! must prevent concurrent writers of a volume. Does not: check reachability; hosts do.

use super::TICK_MS;
use berth_model::availability::witness::Fence;
use berth_model::migration::MigrationNumber;
use berth_model::{ContainerId, HostId};
use berth_node::keeper::decide::RunId;
use berth_node::vm::migration::MigrationDecision;
use berth_node::witness::judge::LeaseReading;
use berth_node_base::clock::Millis;
use std::collections::{BTreeMap, BTreeSet};

/// Possible durations for which the storage server keeps a disk lock held by an unreachable host.
/// The seed selects one duration.
const RETENTIONS: [Millis; 3] = [0, 90_000, Millis::MAX];

#[derive(Default)]
pub struct Store {
    /// Leases, keyed by host and datastore number.
    pub leases: BTreeMap<(HostId, usize), LeaseReading>,
    pub fences: BTreeMap<(HostId, usize), Vec<Fence>>,
    pub decisions: BTreeMap<MigrationNumber, MigrationDecision>,
    /// The runs that have left files on a datastore.
    pub launched: BTreeSet<RunId>,
    /// The deleted directories, by datastore number. A container VM can get a new delta disk afterwards.
    pub discarded: BTreeSet<(usize, ContainerId)>,
    retention: Millis,
    locks: BTreeMap<ContainerId, Lock>,
}

struct Lock {
    host: HostId,
    datastore: usize,
    refreshed_at: Millis,
}

impl Store {
    pub fn of(seed: u64) -> Store {
        Store { retention: RETENTIONS[(seed % 3) as usize], ..Store::default() }
    }

    /// Writes a fence. If several witnesses write the same fence, the first write wins.
    pub fn write_fence(&mut self, host: HostId, datastore: usize, fence: &Fence) {
        let stored = self.fences.entry((host, datastore)).or_default();
        if stored.iter().all(|other| other.number != fence.number) {
            stored.push(fence.clone());
        }
    }

    pub fn is_locked_against(&self, host: HostId, container: ContainerId, now: Millis) -> bool {
        let is_kept = |lock: &Lock| now - lock.refreshed_at <= self.retention.max(TICK_MS);
        self.locks.get(&container).is_some_and(|lock| lock.host != host && is_kept(lock))
    }

    pub fn lock(&mut self, host: HostId, container: ContainerId, datastore: usize, now: Millis) {
        self.locks.insert(container, Lock { host, datastore, refreshed_at: now });
    }

    /// Refreshes a host's disk locks on a datastore, and releases the lock of each container VM for
    /// which `needs` returns false.
    pub fn refresh_locks(
        &mut self,
        (host, datastore): (HostId, usize),
        needs: impl Fn(&ContainerId) -> bool,
        now: Millis,
    ) {
        self.locks.retain(|container, lock| {
            if lock.datastore != datastore || lock.host != host {
                return true;
            }
            lock.refreshed_at = now;
            needs(container)
        });
    }
}
