//! The leader's migration planner: decides which container VMs move, where and when.
//!
//! ```text
//!  fleet, usage, time ─► Mover::plan ─► 1 hosts that are drained ───────────────┐
//!                                       2 required rules that are broken        ├─► Migrate, each
//!                                       3 preferred, spread or former hosts     │
//!                                       4 balancing across clusters             │
//!                                       5 balancing or packing in a cluster ────┘
//! ```
//!
//! Guarantees: an unchanged fleet accepts every proposal, in order. Each choice is made on the
//! fleet as it will be after all migrations in progress. Only step 1 runs in a cluster that is
//! disarmed or whose brake is engaged. The other steps do not undo each other: each respects
//! required rules, and the last three do not worsen preferred rules. One call does a bounded amount
//! of work, and almost none if there is nothing to do. State kept between calls can safely be lost.
//!
//! Does not: read a clock, or copy disks except for a drain, a spread over clusters, step 4 and [`Mover::plan_storage`].

mod advice;
mod balancer;
mod cell_plan;
mod cluster_moves;
mod cluster_plan;
mod evacuation;
mod group_move;
mod history;
mod move_group;
mod reservations;
mod rolling;
mod round;
mod spread;
mod storage_moves;
#[cfg(test)]
mod tests;
mod usage;
mod violations;

pub use advice::{
    Advice, DrainStatus, Leaving, advise, advise_until, drain_status, drain_status_until,
    moves_for, moves_to_cluster, moves_to_datastore,
};
pub use cell_plan::{PlannedMove, Route, plan_cell};
pub use evacuation::{EvacuationStep, StoredObject, plan_evacuation};
pub use round::MoveProposal;
pub use usage::Usage;

use crate::fleet::Fleet;
use balancer::Balancer;
use berth_model::availability::BalancingMode;
use berth_model::protection::ProtectionCommand;
use berth_model::{ClusterId, CommandBody, ContainerId, FeatureLevel, HostId, Timestamp};
use cluster_moves::ClusterBalancer;
use history::MigrationHistory;
use rolling::RollingPlanner;
use round::{MoveAttempt, Round, in_drain_order};
use std::collections::{BTreeMap, BTreeSet};
use storage_moves::StorageBalancer;
use violations::ViolationScan;

/// Maximum number of searches for a target host that each planning step (such as drains or
/// balancing) makes in one call. Each search scans a whole cluster.
const SEARCHES_MAX: u32 = 32;
/// Initial delay before the planner searches again for a container VM for which it found no target
/// host. The delay doubles with each failure.
const BACKOFF_MIN_MS: u64 = 1_000;
const BACKOFF_MAX_MS: u64 = 32_000;

/// The migration planner. See the module documentation.
#[derive(Debug, Default)]
pub struct Mover {
    history: MigrationHistory,
    violations: ViolationScan,
    /// Deadline and duration in milliseconds of the current backoff, by container VM and purpose of
    /// the move.
    backoffs: BTreeMap<(ContainerId, MovePurpose), (Timestamp, u64)>,
    /// The tasks whose service could not spare them when their drain last failed. Their backoff ends
    /// as soon as it can.
    awaiting_replicas: BTreeSet<ContainerId>,
    /// The tasks that the last plan left to [`Self::plan_clearing`].
    unmovable: Vec<ContainerId>,
    topology: (u64, u64),
    next_crowded: usize,
    balancers: BTreeMap<ClusterId, Balancer>,
    rolling: RollingPlanner,
    reservations: reservations::ReservationMover,
    clusters: ClusterBalancer,
    storage: StorageBalancer,
}

impl Mover {
    /// Returns the migrations to start now. `now` must come from the same clock as the fleet's
    /// timestamps. Calling this once or twice a second is enough. The returned proposals should be
    /// applied to the fleet before the next call.
    pub fn plan(&mut self, fleet: &Fleet, usage: &Usage, now: Timestamp) -> Vec<MoveProposal> {
        self.plan_with(fleet, now, |mover, round| mover.improve(round, usage))
    }

    /// Returns the next steps of the clusters' rolling maintenance. They must be applied in order, and
    /// before the next call.
    pub fn plan_rolling(&mut self, fleet: &Fleet, now: Timestamp) -> Vec<CommandBody> {
        if fleet.roll_call().is_some() {
            return Vec::new();
        }
        self.history.update(fleet, now);
        self.rolling.plan(fleet, &self.history, now)
    }

    /// Returns the commands that clear drained hosts of reservations, and of the tasks that have to stop.
    /// They must be applied in order.
    pub fn plan_clearing(&mut self, fleet: &Fleet, now: Timestamp) -> Vec<CommandBody> {
        if fleet.roll_call().is_some() {
            return Vec::new();
        }
        let (mut commands, mut after) = (self.reservations.plan(fleet, now), None);
        for vm in fleet.drains().flat_map(|(host, _)| fleet.placed_on(host)) {
            if fleet.check_minimum(vm).is_ok()
                && (self.unmovable.contains(&vm.id) || fleet.needs_eviction(vm))
                && after.get_or_insert_with(|| fleet.clone()).project_eviction(vm.id)
            {
                commands.push(CommandBody::Protection(Box::new(ProtectionCommand::EvictTask {
                    id: vm.id,
                })));
            }
        }
        commands
    }

    /// Returns the commands that start the moves of automatic storage balancing. They must be applied
    /// in order, and before the next call.
    pub fn plan_storage(
        &mut self,
        fleet: &Fleet,
        usage: &Usage,
        now: Timestamp,
    ) -> Vec<CommandBody> {
        if fleet.roll_call().is_some() || fleet.are_moves_held() {
            return Vec::new();
        }
        self.history.update(fleet, now);
        self.storage.tick(fleet, &self.history, usage, now)
    }

    /// Like [`Self::plan`], but plans only drains.
    pub(crate) fn plan_drains(&mut self, fleet: &Fleet, now: Timestamp) -> Vec<MoveProposal> {
        self.plan_with(fleet, now, |_, _| {})
    }

    /// Plans the drains, and then calls `other_steps`.
    fn plan_with(
        &mut self,
        fleet: &Fleet,
        now: Timestamp,
        other_steps: impl FnOnce(&mut Mover, &mut Round<'_>),
    ) -> Vec<MoveProposal> {
        if fleet.roll_call().is_some() || fleet.check_level(FeatureLevel::AVAILABILITY).is_err() {
            return Vec::new();
        }
        if std::mem::replace(&mut self.topology, fleet.topology()) != fleet.topology() {
            self.backoffs.clear();
        }
        self.backoffs.retain(|_, (until, _)| now.0 < until.0.saturating_add(BACKOFF_MAX_MS));
        self.awaiting_replicas.retain(|id| {
            let waits = awaits_replicas(fleet, *id);
            if !waits {
                self.backoffs.remove(&(*id, MovePurpose::Drain));
            }
            waits
        });
        self.history.update(fleet, now);
        let history = std::mem::take(&mut self.history);
        let mut round = Round::within_limits(fleet, &history, now, SEARCHES_MAX);
        for (host, _) in fleet.drains().filter(|(_, drain)| drain.migrates()) {
            self.drain(&mut round, host);
        }
        if !fleet.are_moves_held() {
            other_steps(self, &mut round);
        }
        let proposals = round.proposals;
        self.unmovable = round.unmovable;
        self.history = history;
        proposals
    }

    /// Plans all migrations other than drains: moves that fix violated rules, moves back to
    /// preferred or former hosts, and balancing.
    fn improve(&mut self, round: &mut Round<'_>, usage: &Usage) {
        self.violations.sweep(&mut round.projected, round.now);
        round.searches_left = SEARCHES_MAX;
        for id in self.violations.broken() {
            self.attempt(round, (id, MovePurpose::Repair), Round::repair);
        }
        round.searches_left = SEARCHES_MAX;
        for id in self.violations.misplaced() {
            self.attempt(round, (id, MovePurpose::MoveBack), Round::fail_back);
        }
        round.searches_left = SEARCHES_MAX;
        let mut crowded = self.violations.crowded();
        // Tasks that cannot move must not use up the searches of every call.
        self.next_crowded = (self.next_crowded + SEARCHES_MAX as usize) % crowded.len().max(1);
        crowded.rotate_left(self.next_crowded);
        for id in crowded {
            self.attempt(round, (id, MovePurpose::Spread), Round::spread);
        }
        round.searches_left = SEARCHES_MAX;
        let mut is_open = BTreeMap::new();
        for (id, home) in round.fleet.homes() {
            if *is_open.entry(home).or_insert_with(|| round.is_settled(home)) {
                self.attempt(round, (id, MovePurpose::MoveBack), |round, id| {
                    round.move_back(id, home)
                });
            }
        }
        round.searches_left = SEARCHES_MAX;
        self.clusters.tick(round);
        round.searches_left = SEARCHES_MAX;
        self.balance(round, usage);
    }

    /// Delays further moves of the container VMs in a proposal that was rejected or whose outcome
    /// is unknown.
    pub fn refused(&mut self, proposal: &MoveProposal, now: Timestamp) {
        for purpose in
            [MovePurpose::Drain, MovePurpose::Repair, MovePurpose::MoveBack, MovePurpose::Spread]
        {
            proposal.moves.iter().for_each(|one| self.back_off((one.container, purpose), now));
        }
    }

    fn drain(&mut self, round: &mut Round<'_>, host: HostId) {
        if round.fleet.hold_on(&berth_model::Record::Host(host)).is_some()
            || !round.can_start_migration(host)
        {
            return;
        }
        for id in in_drain_order(round.fleet, host) {
            // Stop at the first container VM whose migration must be deferred, so that the VMs
            // leave the host in drain order.
            if self.attempt(round, (id, MovePurpose::Drain), |round, id| round.drain(id, host))
                == MoveAttempt::Deferred
            {
                return;
            }
        }
    }

    fn attempt<'a>(
        &mut self,
        round: &mut Round<'a>,
        (id, purpose): (ContainerId, MovePurpose),
        search: impl FnOnce(&mut Round<'a>, ContainerId) -> MoveAttempt,
    ) -> MoveAttempt {
        if self.backoffs.get(&(id, purpose)).is_some_and(|(until, _)| round.now < *until) {
            return MoveAttempt::NotNeeded;
        }
        let outcome = search(round, id);
        match &outcome {
            MoveAttempt::Stuck(_) => {
                self.back_off((id, purpose), round.now);
                if purpose == MovePurpose::Drain && awaits_replicas(round.fleet, id) {
                    self.awaiting_replicas.insert(id);
                }
            }
            MoveAttempt::NotNeeded => self.violations.recheck(&mut round.projected, id),
            MoveAttempt::Proposed | MoveAttempt::Deferred | MoveAttempt::InBackoff => {}
        }
        outcome
    }

    fn back_off(&mut self, key: (ContainerId, MovePurpose), now: Timestamp) {
        let before = self.backoffs.get(&key).map_or(0, |(_, ms)| *ms);
        let ms = (2 * before).clamp(BACKOFF_MIN_MS, BACKOFF_MAX_MS);
        self.backoffs.insert(key, (later(now, ms), ms));
    }

    fn balance(&mut self, round: &mut Round<'_>, usage: &Usage) {
        let fleet = round.fleet;
        let is_automatic = |cluster: &ClusterId| {
            fleet.availability_policy(*cluster).balancing.mode == BalancingMode::Automatic
                && fleet.allows_automatic_moves(*cluster)
        };
        let clusters: BTreeSet<_> =
            fleet.clusters().map(|one| one.id).filter(is_automatic).collect();
        self.balancers.retain(|cluster, _| clusters.contains(cluster));
        for cluster in clusters {
            self.balancers.entry(cluster).or_default().tick(round, cluster, usage);
        }
    }
}

/// The reason why the planner searches for a VM's target host. Each reason has its own backoff, so
/// that repeated failures for one reason do not delay the searches for other reasons.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum MovePurpose {
    Drain,
    Repair,
    MoveBack,
    Spread,
}

fn awaits_replicas(fleet: &Fleet, id: ContainerId) -> bool {
    fleet.container(id).is_some_and(|vm| fleet.check_minimum(vm).is_err())
}

fn later(time: Timestamp, ms: u64) -> Timestamp {
    Timestamp(time.0.saturating_add(ms))
}
