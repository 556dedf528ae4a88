//! Migrations of container VMs, and host drains.
//!
//! ```text
//!  Migrate ─► open, target capacity reserved ─┬─ live: VmMoved ─────────────────────► moved
//!               │                             ├─ cold: the run ends, the next is placed ─┘
//!               │                             └─ VmStayed, or the run exits ─► failed, cancelled
//!               └─ CancelMigration, a stop, a silent host ─► live: abort ordered; cold: cancelled
//! ```
//!
//! Guarantees: until a migration ends, its container VM is allocated on the source and a
//! reservation holds the same amount on the target. Rules count the VM on both hosts, and quotas
//! count it once. Only the two nodes decide the outcome of a live migration, and neither receives
//! an order to end the run before they have decided.
//!
//! Does not: choose container VMs or targets; `mobility` does. `offline` has the cold migrations that copy disks.

mod begin;
mod candidates;
mod copies;
mod drains;
mod evictions;
mod groups;
mod limits;
mod lookahead;
mod offline;
mod outcomes;

pub(crate) use candidates::{MigrationCandidate, immovable};
pub(crate) use copies::DiskTransfer;

use crate::fleet::Fleet;
use crate::fleet::hash::{self, HashSum};
use berth_model::migration::MigrationNumber;
use berth_model::mobility::{Drain, Migration};
use berth_model::{ContainerId, Epoch, HostId, Reservation, ReservationId};
use imbl::{OrdMap, OrdSet, Vector};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// Maximum number of ended migrations that are kept.
const ENDED_MAX: usize = 1024;

#[derive(Clone, Debug, Default)]
pub(in crate::fleet) struct Migrations {
    /// Total number of migrations ever started.
    started_count: u64,
    open: OrdMap<ContainerId, Arc<Migration>>,
    /// The most recently ended migrations, oldest first.
    ended: Vector<Arc<Migration>>,
    drains: OrdMap<HostId, Drain>,
    /// The host and epoch of each container VM that was stopped because its host is shutting down.
    /// The VM restarts when the host returns.
    frozen: OrdMap<ContainerId, (HostId, Epoch)>,
    /// For each container VM that left a host for maintenance, the host to which it should return.
    homes: OrdMap<ContainerId, HostId>,
    /// Container VMs that were stopped for a cold migration or a host shutdown, and may be started
    /// again at the end of the current command. Empty between commands.
    due: OrdSet<ContainerId>,
    /// Sum of the hashes of the stored migrations, drains and other entries of this struct; zero if
    /// there are none.
    hash: HashSum,
}

/// The form in which snapshots store [`Migrations`]. Each list is in the iteration order of the
/// corresponding field of `Migrations`.
#[derive(Serialize, Deserialize)]
pub(in crate::fleet) struct StoredMigrations {
    begun: u64,
    open: Vec<Arc<Migration>>,
    ended: Vec<Arc<Migration>>,
    drains: Vec<(HostId, Drain)>,
    frozen: Vec<(ContainerId, (HostId, Epoch))>,
    homes: Vec<(ContainerId, HostId)>,
}

impl Fleet {
    /// Returns the container VM's migration in progress.
    pub fn migration_of(&self, container: ContainerId) -> Option<&Migration> {
        self.migrations.open.get(&container).map(AsRef::as_ref)
    }

    /// Returns the migrations in progress, ordered by container id.
    pub fn migrations(&self) -> impl ExactSizeIterator<Item = &Migration> {
        self.migrations.open.values().map(AsRef::as_ref)
    }

    /// Returns the migrations in progress whose target is `host`.
    pub fn migrations_to(&self, host: HostId) -> impl Iterator<Item = &Migration> {
        self.migrations().filter(move |migration| migration.to == host)
    }

    /// Looks up a migration that is in progress or has recently ended.
    pub fn migration(&self, number: MigrationNumber) -> Option<&Migration> {
        let mut all = self.migrations().chain(self.ended_migrations().rev());
        all.find(|migration| migration.number == number)
    }

    /// Returns the last 1,024 ended migrations, in the order in which they ended.
    pub fn ended_migrations(&self) -> impl DoubleEndedIterator<Item = &Migration> {
        self.migrations.ended.iter().map(AsRef::as_ref)
    }

    /// Returns the total number of migrations that have ever ended.
    pub fn ended_migration_count(&self) -> u64 {
        self.migrations.started_count.saturating_sub(self.migrations.open.len() as u64)
    }

    /// Returns the migrations that have ended since [`Self::ended_migration_count`] returned
    /// `count`, as far as their records are still kept.
    pub fn migrations_ended_after(&self, count: u64) -> impl Iterator<Item = &Migration> {
        let ended = &self.migrations.ended;
        let more = usize::try_from(self.ended_migration_count().saturating_sub(count));
        let first = ended.len().saturating_sub(more.unwrap_or(usize::MAX));
        (first..ended.len()).filter_map(|position| ended.get(position)).map(AsRef::as_ref)
    }

    /// Returns the reservation that holds capacity on the target of a migration in progress.
    pub fn room_of(&self, migration: &Migration) -> Option<&Reservation> {
        self.reservation(ReservationId::of_migration(migration.number.count))
    }

    pub fn drain_of(&self, host: HostId) -> Option<&Drain> {
        self.migrations.drains.get(&host)
    }

    pub fn drains(&self) -> impl Iterator<Item = (HostId, &Drain)> {
        self.migrations.drains.iter().map(|(host, drain)| (*host, drain))
    }

    /// Returns the container VMs that were stopped for a shutdown of `host` and restart when it
    /// returns.
    pub fn frozen_on(&self, host: HostId) -> impl Iterator<Item = ContainerId> {
        self.migrations.frozen.iter().filter(move |(_, (on, _))| *on == host).map(|(id, _)| *id)
    }

    /// Returns whether the container VM was stopped for a host shutdown and restarts when the host
    /// returns.
    pub fn is_frozen(&self, id: ContainerId) -> bool {
        self.migrations.frozen.contains_key(&id)
    }

    pub(in crate::fleet) fn frozen(&self) -> impl Iterator<Item = &berth_model::ContainerVm> {
        self.migrations.frozen.keys().filter_map(|id| self.container(*id))
    }

    /// Container VMs that left a host for its maintenance and are to return to it.
    pub fn homes(&self) -> impl Iterator<Item = (ContainerId, HostId)> {
        self.migrations.homes.iter().map(|(id, host)| (*id, *host))
    }

    /// Checks the invariants of migrations and drains, and describes the first violation.
    pub(in crate::fleet) fn check_migrations(&self) -> Result<(), String> {
        for migration in self.migrations() {
            let vm = self.container(migration.container).filter(|vm| vm.epoch == migration.epoch);
            let source = vm.and_then(|vm| vm.state.charged()).map(|(host, _)| host);
            let target = self.room_of(migration).map(|held| held.place.host);
            let is_at_rest = vm.is_some() && self.offline_copy_of(migration.container).is_some();
            if !is_at_rest && source != Some(migration.from) || target != Some(migration.to) {
                return Err(format!("{migration:?} has {source:?} and {target:?} as its ends"));
            }
        }
        let reservation_count = self.reservations().filter(|held| held.is_for_migration()).count();
        if reservation_count != self.migrations.open.len() {
            return Err("room is held for a migration that is not open".to_owned());
        }
        for (id, _) in self.drains() {
            if !self.host(id).is_some_and(|host| host.maintenance) {
                return Err(format!("{id} is drained and not in maintenance"));
            }
        }
        let Migrations { frozen, homes, due, hash, .. } = &self.migrations;
        if let Some(id) =
            frozen.keys().chain(homes.keys()).find(|id| self.container(**id).is_none())
        {
            return Err(format!("{id} is to return to a host, and is gone"));
        }
        if !due.is_empty() || Migrations::from(self.migrations.stored()).hash != *hash {
            return Err("migrations are not what a snapshot would make of them".to_owned());
        }
        Ok(())
    }
}

impl Migrations {
    /// Returns the migrations' part of the state hash; zero if the cell never had a migration or a
    /// drain.
    pub fn hash(&self) -> u64 {
        self.hash.get().wrapping_add(self.started_count)
    }

    /// Dates nothing later than `now`.
    pub fn rewind(&mut self, now: berth_model::Timestamp) {
        let mut stored = self.stored();
        for one in stored.open.iter_mut().chain(&mut stored.ended).map(Arc::make_mut) {
            one.since = one.since.min(now);
            one.ended.iter_mut().for_each(|(at, _)| *at = now.min(*at));
        }
        stored.drains.iter_mut().for_each(|(_, it)| it.since = it.since.min(now));
        *self = stored.into();
    }

    pub fn stored(&self) -> StoredMigrations {
        StoredMigrations {
            begun: self.started_count,
            open: self.open.values().cloned().collect(),
            ended: self.ended.iter().cloned().collect(),
            drains: self.drains.clone().into_iter().collect(),
            frozen: self.frozen.clone().into_iter().collect(),
            homes: self.homes.clone().into_iter().collect(),
        }
    }

    fn put_open(&mut self, id: ContainerId, new: Option<Arc<Migration>>) -> Option<Arc<Migration>> {
        put(&mut self.open, &mut self.hash, id, new)
    }

    fn put_drain(&mut self, host: HostId, new: Option<Drain>) -> Option<Drain> {
        put(&mut self.drains, &mut self.hash, host, new)
    }

    fn put_frozen(&mut self, id: ContainerId, new: Option<(HostId, Epoch)>) {
        put(&mut self.frozen, &mut self.hash, id, new);
    }

    fn put_home(&mut self, id: ContainerId, new: Option<HostId>) {
        put(&mut self.homes, &mut self.hash, id, new);
    }

    fn push_ended(&mut self, migration: Arc<Migration>) {
        self.hash.add(hash::auxiliary_entry(&migration));
        self.ended.push_back(migration);
        if self.ended.len() > ENDED_MAX
            && let Some(oldest) = self.ended.pop_front()
        {
            self.hash.take(hash::auxiliary_entry(&oldest));
        }
    }
}

impl From<StoredMigrations> for Migrations {
    fn from(stored: StoredMigrations) -> Self {
        let mut all = Migrations { started_count: stored.begun, ..Migrations::default() };
        for migration in stored.open {
            all.put_open(migration.container, Some(migration));
        }
        for (host, drain) in stored.drains {
            all.put_drain(host, Some(drain));
        }
        stored.ended.into_iter().for_each(|migration| all.push_ended(migration));
        stored.frozen.into_iter().for_each(|(id, run)| all.put_frozen(id, Some(run)));
        stored.homes.into_iter().for_each(|(id, host)| all.put_home(id, Some(host)));
        all
    }
}

/// Inserts a map entry, or removes it if `new` is `None`, and updates the hash sum. Returns the
/// previous value.
fn put<K: Ord + Copy + Serialize, V: Clone + Serialize>(
    map: &mut OrdMap<K, V>,
    sum: &mut HashSum,
    key: K,
    new: Option<V>,
) -> Option<V> {
    let before = match new {
        Some(new) => {
            sum.add(hash::auxiliary_entry(&(key, &new)));
            map.insert(key, new)
        }
        None if map.contains_key(&key) => map.remove(&key),
        None => None,
    };
    before.inspect(|before| sum.take(hash::auxiliary_entry(&(key, before))))
}
