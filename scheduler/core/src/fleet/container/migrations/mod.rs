//! Migrations of container VMs, and host drains.
//!
//! ```text
//!  Migrate ─► open, room held on the target ─┬─ live: VmMoved ─────────────────────► moved
//!               │                            ├─ cold: its run ends, the next is placed ─┘
//!               │                            └─ VmStayed, or the run is over ─► failed, cancelled
//!               └─ CancelMigration, a stop, a silent host ─► live: to be given up; cold: cancelled
//! ```
//!
//! Guarantees: until a migration ends, its container VM is allocated on the source and a
//! reservation holds the same amount on the target. Rules count it on both hosts, and quotas count
//! it once. Only the two nodes decide the outcome of a live migration, and neither receives an
//! order to end the run before they have.
//!
//! Does not: choose container VMs or targets; `mobility` does.

mod begin;
mod candidates;
mod copies;
mod drains;
mod groups;
mod lookahead;
mod settle;

pub(crate) use candidates::{MigrationCandidate, immovable};

use crate::fleet::Fleet;
use crate::fleet::hash::{self, HashSum};
use berth_model::migration::MigrationNumber;
use berth_model::mobility::{Drain, Migration};
use berth_model::{ContainerId, Epoch, HostId, Reservation, ReservationId};
use imbl::{OrdMap, OrdSet, Vector};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// How many that have ended are remembered.
const ENDED_MAX: usize = 1024;

#[derive(Clone, Debug, Default)]
pub(in crate::fleet) struct Migrations {
    /// How many there ever were.
    begun: u64,
    open: OrdMap<ContainerId, Arc<Migration>>,
    /// In the order of their ends.
    ended: Vector<Arc<Migration>>,
    drains: OrdMap<HostId, Drain>,
    /// Runs that were stopped for a shutdown of their host.
    frozen: OrdMap<ContainerId, (HostId, Epoch)>,
    /// The hosts that container VMs left for a maintenance and are to return to.
    homes: OrdMap<ContainerId, HostId>,
    /// Those that may be started once the present command is done; empty between commands.
    due: OrdSet<ContainerId>,
    /// Of the entries; zero without any.
    hash: HashSum,
}

/// What a snapshot holds of them, each list in its order.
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
    /// The one that is open.
    pub fn migration_of(&self, container: ContainerId) -> Option<&Migration> {
        self.migrations.open.get(&container).map(AsRef::as_ref)
    }

    /// Those that are open, in the order of their container VMs.
    pub fn migrations(&self) -> impl ExactSizeIterator<Item = &Migration> {
        self.migrations.open.values().map(AsRef::as_ref)
    }

    /// Those that are open, and lead to this host.
    pub fn migrations_to(&self, host: HostId) -> impl Iterator<Item = &Migration> {
        self.migrations().filter(move |migration| migration.to == host)
    }

    /// An open one, or one that is remembered.
    pub fn migration(&self, number: MigrationNumber) -> Option<&Migration> {
        let mut all = self.migrations().chain(self.ended_migrations().rev());
        all.find(|migration| migration.number == number)
    }

    /// The last thousand or so, in the order of their ends.
    pub fn ended_migrations(&self) -> impl DoubleEndedIterator<Item = &Migration> {
        self.migrations.ended.iter().map(AsRef::as_ref)
    }

    /// How many have ever ended.
    pub fn ended_migration_count(&self) -> u64 {
        self.migrations.begun.saturating_sub(self.migrations.open.len() as u64)
    }

    /// Those that ended after so many had, as far as they are remembered.
    pub fn migrations_ended_after(&self, count: u64) -> impl Iterator<Item = &Migration> {
        let ended = &self.migrations.ended;
        let more = usize::try_from(self.ended_migration_count().saturating_sub(count));
        let first = ended.len().saturating_sub(more.unwrap_or(usize::MAX));
        (first..ended.len()).filter_map(|position| ended.get(position)).map(AsRef::as_ref)
    }

    /// What holds the room of an open one on its target.
    pub fn room_of(&self, migration: &Migration) -> Option<&Reservation> {
        self.reservation(ReservationId::of_migration(migration.number.count))
    }

    pub fn drain_of(&self, host: HostId) -> Option<&Drain> {
        self.migrations.drains.get(&host)
    }

    pub fn drains(&self) -> impl Iterator<Item = (HostId, &Drain)> {
        self.migrations.drains.iter().map(|(host, drain)| (*host, drain))
    }

    /// Those that were stopped for its shutdown, and start again when it is back.
    pub fn frozen_on(&self, host: HostId) -> impl Iterator<Item = ContainerId> {
        self.migrations.frozen.iter().filter(move |(_, (on, _))| *on == host).map(|(id, _)| *id)
    }

    /// Whether it is among [`Self::frozen_on`] of any host.
    pub fn is_frozen(&self, id: ContainerId) -> bool {
        self.migrations.frozen.contains_key(&id)
    }

    /// Container VMs that left a host for its maintenance and are to return to it.
    pub fn homes(&self) -> impl Iterator<Item = (ContainerId, HostId)> {
        self.migrations.homes.iter().map(|(id, host)| (*id, *host))
    }

    /// Names what is not so of migrations and drains.
    pub(in crate::fleet) fn check_migrations(&self) -> Result<(), String> {
        for migration in self.migrations() {
            let vm = self.container(migration.container).filter(|vm| vm.epoch == migration.epoch);
            let source = vm.and_then(|vm| vm.state.charged()).map(|(host, _)| host);
            let target = self.room_of(migration).map(|held| held.place.host);
            if (source, target) != (Some(migration.from), Some(migration.to)) {
                return Err(format!("{migration:?} has {source:?} and {target:?} as its ends"));
            }
        }
        let rooms = self.reservations().filter(|held| held.is_for_migration()).count();
        if rooms != self.migrations.open.len() {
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
    /// Their part of the state hash; zero in a cell that never had any, nor a drain.
    pub fn hash(&self) -> u64 {
        self.hash.get().wrapping_add(self.begun)
    }

    pub fn stored(&self) -> StoredMigrations {
        StoredMigrations {
            begun: self.begun,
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

    fn remember(&mut self, migration: Arc<Migration>) {
        self.hash.add(hash::kept(&migration));
        self.ended.push_back(migration);
        if self.ended.len() > ENDED_MAX
            && let Some(oldest) = self.ended.pop_front()
        {
            self.hash.take(hash::kept(&oldest));
        }
    }
}

impl From<StoredMigrations> for Migrations {
    fn from(stored: StoredMigrations) -> Self {
        let mut all = Migrations { begun: stored.begun, ..Migrations::default() };
        for migration in stored.open {
            all.put_open(migration.container, Some(migration));
        }
        for (host, drain) in stored.drains {
            all.put_drain(host, Some(drain));
        }
        stored.ended.into_iter().for_each(|migration| all.remember(migration));
        stored.frozen.into_iter().for_each(|(id, run)| all.put_frozen(id, Some(run)));
        stored.homes.into_iter().for_each(|(id, host)| all.put_home(id, Some(host)));
        all
    }
}

/// Puts another entry in place of one, or none, and keeps the sum of their hashes. Gives what was there.
fn put<K: Ord + Copy + Serialize, V: Clone + Serialize>(
    map: &mut OrdMap<K, V>,
    sum: &mut HashSum,
    key: K,
    new: Option<V>,
) -> Option<V> {
    let before = match new {
        Some(new) => {
            sum.add(hash::kept(&(key, &new)));
            map.insert(key, new)
        }
        None if map.contains_key(&key) => map.remove(&key),
        None => None,
    };
    before.inspect(|before| sum.take(hash::kept(&(key, before))))
}
