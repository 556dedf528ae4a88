//! The leader's migration planner: decides which container VMs move, where and when.
//!
//! ```text
//!  fleet, usage, time ─► Mover::plan ─► 1 hosts that are drained ───────────────┐
//!                                       2 required rules that are broken        ├─► Migrate, each
//!                                       3 back to a preferred or a former host  │
//!                                       4 balancing or packing ─────────────────┘
//! ```
//!
//! Guarantees: an unchanged fleet accepts every proposal, in order. Each choice is made on the
//! fleet as it will be after all migrations in progress. Only step 1 runs in a cluster that is
//! disarmed or whose brake is engaged. The other steps do not undo each other: each respects
//! required rules, and the last two do not worsen preferred rules. One call does a bounded amount
//! of work, and almost none if there is nothing to do. All state between calls can be lost.
//!
//! Does not: read a clock, or copy disks except for a drain.

mod advice;
mod balancer;
mod cluster_plan;
mod group_move;
mod history;
mod move_group;
mod round;
#[cfg(test)]
mod tests;
mod usage;
mod violations;

pub use advice::{Advice, DrainStatus, Leaving, advise, drain_status, moves_for, moves_to_cluster};
pub use round::MoveProposal;
pub use usage::Usage;

use crate::fleet::Fleet;
use balancer::Balancer;
use berth_model::availability::BalancingMode;
use berth_model::{ClusterId, ContainerId, FeatureLevel, HostId, Timestamp};
use history::MigrationHistory;
use round::{MoveAttempt, Round, in_drain_order};
use std::collections::{BTreeMap, BTreeSet};
use violations::ViolationScan;

/// Searches for a host in one call, for each of the duties; each looks at a whole cluster.
const SEARCHES_MAX: u32 = 32;
/// What found no place is left alone for so long, twice as long each time.
const REST_MIN_MS: u64 = 1_000;
const REST_MAX_MS: u64 = 32_000;

/// See the module.
#[derive(Debug, Default)]
pub struct Mover {
    record: MigrationHistory,
    suspects: ViolationScan,
    /// Until when, and for how long that was.
    resting: BTreeMap<(ContainerId, Duty), (Timestamp, u64)>,
    topology: (u64, u64),
    balancers: BTreeMap<ClusterId, Balancer>,
}

impl Mover {
    /// What is to begin now. `now` is by the clock of the fleet's stamps; once or twice a second is enough. The next
    /// call should see a fleet to which these were applied.
    pub fn plan(&mut self, fleet: &Fleet, usage: &Usage, now: Timestamp) -> Vec<MoveProposal> {
        self.plan_with(fleet, now, |mover, round| mover.improve(round, usage))
    }

    /// The same for drains alone.
    pub(crate) fn plan_drains(&mut self, fleet: &Fleet, now: Timestamp) -> Vec<MoveProposal> {
        self.plan_with(fleet, now, |_, _| {})
    }

    /// Plans the drains, and then `other_duties`.
    fn plan_with(
        &mut self,
        fleet: &Fleet,
        now: Timestamp,
        other_duties: impl FnOnce(&mut Mover, &mut Round<'_>),
    ) -> Vec<MoveProposal> {
        if fleet.roll_call().is_some() || fleet.check_level(FeatureLevel::AVAILABILITY).is_err() {
            return Vec::new();
        }
        if std::mem::replace(&mut self.topology, fleet.topology()) != fleet.topology() {
            self.resting.clear();
        }
        self.resting.retain(|_, (until, _)| now.0 < until.0.saturating_add(REST_MAX_MS));
        self.record.follow(fleet, now);
        let record = std::mem::take(&mut self.record);
        let mut round = Round::within_limits(fleet, &record, now, SEARCHES_MAX);
        for (host, _) in fleet.drains().filter(|(_, drain)| drain.migrates()) {
            self.drain(&mut round, host);
        }
        other_duties(self, &mut round);
        let proposals = round.proposals;
        self.record = record;
        proposals
    }

    /// Steps 2 to 4.
    fn improve(&mut self, round: &mut Round<'_>, usage: &Usage) {
        self.suspects.sweep(&mut round.ahead, round.now);
        round.searches_left = SEARCHES_MAX;
        for id in self.suspects.broken() {
            self.attempt(round, (id, Duty::Repair), Round::repair);
        }
        round.searches_left = SEARCHES_MAX;
        for id in self.suspects.misplaced() {
            self.attempt(round, (id, Duty::MoveBack), Round::fail_back);
        }
        round.searches_left = SEARCHES_MAX;
        let mut is_open = BTreeMap::new();
        for (id, home) in round.fleet.homes() {
            if *is_open.entry(home).or_insert_with(|| round.is_settled(home)) {
                self.attempt(round, (id, Duty::MoveBack), |round, id| round.move_back(id, home));
            }
        }
        round.searches_left = SEARCHES_MAX;
        self.balance(round, usage);
    }

    /// A proposal was refused, or nobody knows what came of it.
    pub fn refused(&mut self, proposal: &MoveProposal, now: Timestamp) {
        for duty in [Duty::Drain, Duty::Repair, Duty::MoveBack] {
            proposal.moves.iter().for_each(|one| self.rest((one.container, duty), now));
        }
    }

    fn drain(&mut self, round: &mut Round<'_>, host: HostId) {
        if !round.has_turn(host) {
            return;
        }
        for id in in_drain_order(round.fleet, host) {
            // One that waits for a limit is not overtaken by those after it.
            if self.attempt(round, (id, Duty::Drain), |round, id| round.drain(id, host))
                == MoveAttempt::Waits
            {
                return;
            }
        }
    }

    fn attempt<'a>(
        &mut self,
        round: &mut Round<'a>,
        (id, duty): (ContainerId, Duty),
        search: impl FnOnce(&mut Round<'a>, ContainerId) -> MoveAttempt,
    ) -> MoveAttempt {
        if self.resting.get(&(id, duty)).is_some_and(|(until, _)| round.now < *until) {
            return MoveAttempt::Needless;
        }
        let tried = search(round, id);
        match &tried {
            MoveAttempt::Stuck(_) => self.rest((id, duty), round.now),
            MoveAttempt::Needless => self.suspects.acquit(&mut round.ahead, id),
            MoveAttempt::Begun | MoveAttempt::Waits | MoveAttempt::BacksOff => {}
        }
        tried
    }

    fn rest(&mut self, key: (ContainerId, Duty), now: Timestamp) {
        let before = self.resting.get(&key).map_or(0, |(_, ms)| *ms);
        let ms = (2 * before).clamp(REST_MIN_MS, REST_MAX_MS);
        self.resting.insert(key, (later(now, ms), ms));
    }

    fn balance(&mut self, round: &mut Round<'_>, usage: &Usage) {
        let fleet = round.fleet;
        let is_automatic = |cluster: &ClusterId| {
            fleet.availability_policy(*cluster).balancing.mode == BalancingMode::Automatic
                && fleet.moves_unasked(*cluster)
        };
        let clusters: BTreeSet<_> =
            fleet.clusters().map(|one| one.id).filter(is_automatic).collect();
        self.balancers.retain(|cluster, _| clusters.contains(cluster));
        for cluster in clusters {
            self.balancers.entry(cluster).or_default().tick(round, cluster, usage);
        }
    }
}

/// Why the mover searches for a target. Each duty backs off separately, so that one that is stuck does
/// not starve the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Duty {
    Drain,
    Repair,
    MoveBack,
}

fn later(time: Timestamp, ms: u64) -> Timestamp {
    Timestamp(time.0.saturating_add(ms))
}
