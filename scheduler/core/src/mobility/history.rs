//! Migration history for the planner: which migrations failed, and which container VMs moved in the
//! last hour.
//!
//! Guarantees: it is derived only from the fleet's history, so a new leader knows everything that the
//! fleet still records.

use super::later;
use crate::fleet::Fleet;
use berth_model::mobility::{Cause, Migration};
use berth_model::{ContainerId, HostId, Timestamp};
use std::collections::BTreeMap;

const HOUR_MS: u64 = 3_600_000;
/// After a migration that did not move it; twice as long with each further one, up to 640 s.
const BACK_OFF_MS: u64 = 10_000;
const DOUBLINGS_MAX: u32 = 6;
/// How often what is older than an hour is dropped.
const PRUNING_MS: u64 = 60_000;

/// Recent moves and failures, by container VM.
#[derive(Debug, Default)]
pub(super) struct MigrationHistory {
    /// How many had ended when it last looked.
    seen: u64,
    pruned: Timestamp,
    failures: BTreeMap<ContainerId, Failure>,
    /// When each left which host, and why.
    moves: BTreeMap<ContainerId, Vec<(Timestamp, HostId, Cause)>>,
}

/// The last migration of a container VM, which failed or was cancelled.
#[derive(Clone, Debug)]
pub(super) struct Failure {
    pub to: HostId,
    pub why: String,
    /// It is not tried again before.
    pub until: Timestamp,
    /// How many did in a row.
    count: u32,
}

impl MigrationHistory {
    pub fn of(fleet: &Fleet, now: Timestamp) -> MigrationHistory {
        let mut record = MigrationHistory::default();
        record.follow(fleet, now);
        record
    }

    pub fn follow(&mut self, fleet: &Fleet, now: Timestamp) {
        fleet.migrations_ended_after(self.seen).for_each(|migration| self.note(migration));
        self.seen = fleet.ended_migration_count();
        if later(self.pruned, PRUNING_MS) <= now {
            self.pruned = now;
            self.failures.retain(|_, failure| now < later(failure.until, HOUR_MS));
            self.moves.retain(|_, moves| {
                moves.retain(|(at, ..)| now < later(*at, HOUR_MS));
                !moves.is_empty()
            });
        }
    }

    fn note(&mut self, migration: &Migration) {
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

    /// How often balancing moved it in the last hour.
    pub fn balanced(&self, id: ContainerId) -> usize {
        self.moves_of(id).filter(|(.., cause)| *cause == Cause::Balance).count()
    }

    /// Whether it was taken off this host in the last hour, and not for the host's sake.
    pub fn has_left(&self, id: ContainerId, host: HostId) -> bool {
        self.moves_of(id).any(|(_, from, cause)| *from == host && *cause != Cause::Drain)
    }

    fn moves_of(&self, id: ContainerId) -> impl Iterator<Item = &(Timestamp, HostId, Cause)> {
        self.moves.get(&id).into_iter().flatten()
    }
}
