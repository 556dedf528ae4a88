//! Migration history for the planner: which migrations failed, and which container VMs moved in the
//! last hour.
//!
//! Guarantees: the history is derived only from the fleet's ended migrations, so a new leader
//! recovers everything that the fleet still records.

use super::later;
use crate::fleet::Fleet;
use berth_model::mobility::{Cause, Migration};
use berth_model::{ContainerId, HostId, Timestamp};
use std::collections::BTreeMap;

const HOUR_MS: u64 = 3_600_000;
/// Delay before the planner moves a VM again after its migration failed or was cancelled. The delay
/// doubles with each consecutive failure, up to 640 s.
const BACK_OFF_MS: u64 = 10_000;
const DOUBLINGS_MAX: u32 = 6;
/// Interval at which entries older than an hour are dropped.
const PRUNE_INTERVAL_MS: u64 = 60_000;

/// Recent moves and failures, by container VM.
#[derive(Debug, Default)]
pub(super) struct MigrationHistory {
    /// The fleet's count of ended migrations at the last update.
    processed_count: u64,
    pruned_at: Timestamp,
    failures: BTreeMap<ContainerId, Failure>,
    /// The time, source host and cause of each container VM's completed migrations.
    moves: BTreeMap<ContainerId, Vec<(Timestamp, HostId, Cause)>>,
}

/// The last migration of a container VM, which failed or was cancelled.
#[derive(Clone, Debug)]
pub(super) struct Failure {
    pub to: HostId,
    pub why: String,
    /// Earliest time for the next migration attempt.
    pub until: Timestamp,
    /// Number of consecutive failed or cancelled migrations.
    count: u32,
}

impl MigrationHistory {
    pub fn of(fleet: &Fleet, now: Timestamp) -> MigrationHistory {
        let mut history = MigrationHistory::default();
        history.update(fleet, now);
        history
    }

    pub fn update(&mut self, fleet: &Fleet, now: Timestamp) {
        fleet
            .migrations_ended_after(self.processed_count)
            .for_each(|migration| self.record_migration(migration));
        self.processed_count = fleet.ended_migration_count();
        if later(self.pruned_at, PRUNE_INTERVAL_MS) <= now {
            self.pruned_at = now;
            self.failures.retain(|_, failure| now < later(failure.until, HOUR_MS));
            self.moves.retain(|_, moves| {
                moves.retain(|(at, ..)| now < later(*at, HOUR_MS));
                !moves.is_empty()
            });
        }
    }

    fn record_migration(&mut self, migration: &Migration) {
        let Some((at, outcome)) = &migration.ended else { return };
        let id = migration.container;
        let before = self.failures.remove(&id).map_or(0, |failure| failure.count);
        match outcome.why() {
            None => {
                self.moves.entry(id).or_default().push((
                    *at,
                    migration.from,
                    migration.reason.cause,
                ));
            }
            Some(why) => {
                let until = later(*at, BACK_OFF_MS << before.min(DOUBLINGS_MAX));
                let (to, why, count) = (migration.to, why.to_owned(), before.saturating_add(1));
                self.failures.insert(id, Failure { to, why, until, count });
            }
        }
    }

    pub fn failure(&self, id: ContainerId) -> Option<&Failure> {
        self.failures.get(&id)
    }

    pub fn backs_off(&self, id: ContainerId, now: Timestamp) -> bool {
        self.failure(id).is_some_and(|failure| now < failure.until)
    }

    /// Returns how many times balancing moved the container VM in the last hour.
    pub fn balancing_move_count(&self, id: ContainerId) -> usize {
        self.moves_of(id).filter(|(.., cause)| *cause == Cause::Balance).count()
    }

    /// Returns whether the container VM migrated off `host` in the last hour for a reason other
    /// than a drain.
    pub fn has_left(&self, id: ContainerId, host: HostId) -> bool {
        self.hosts_left(id).any(|left| left == host)
    }

    /// Returns the hosts that the container VM left in the last hour for a reason other than a drain.
    pub fn hosts_left(&self, id: ContainerId) -> impl Iterator<Item = HostId> {
        self.moves_of(id).filter(|(.., cause)| *cause != Cause::Drain).map(|(_, from, _)| *from)
    }

    fn moves_of(&self, id: ContainerId) -> impl Iterator<Item = &(Timestamp, HostId, Cause)> {
        self.moves.get(&id).into_iter().flatten()
    }
}
