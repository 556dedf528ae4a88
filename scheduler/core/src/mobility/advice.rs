//! Read-only queries for operators: possible targets of a container VM, obstacles to a drain, and
//! recommended moves.
//!
//! Guarantees: each result comes from the planner's own code, on any replica's fleet.

use super::cluster_plan::{self, ClusterPlan, LoadMetric};
use super::history::MigrationHistory;
use super::move_group::{MoveGroup, MoveInitiator, MoveTarget, manner_of};
use super::round::{MoveAttempt, MoveProposal, Round, in_drain_order};
use super::usage::Usage;
use crate::fleet::{Fleet, immovable};
use berth_model::availability::{BalancingGoal, BalancingMode};
use berth_model::mobility::{Cause, Drain, MigrationBlocker, MigrationReason, Move};
use berth_model::{
    ClusterId, ContainerId, FeatureLevel, HostId, Rejection, ReservationId, Timestamp,
};
use berth_scheduler_solvers::balancing::Imbalance;

/// Searches for a host in one answer.
const SEARCHES_MAX: u32 = 2048;
/// Hosts about which the fleet is asked for one that an operator names.
const TRIES_MAX: usize = 32;

/// What should move in one cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Advice {
    /// Index of the fleet that this is true of.
    pub revision_index: u64,
    /// The cluster's, but reservations in place of use where nothing was measured.
    pub goal: BalancingGoal,
    /// Once what is under way has arrived.
    pub before: Imbalance,
    /// Once all proposals have, too.
    pub after: Imbalance,
    /// In their order: drains, rules, moves back, and unless the mode is off, balancing or packing.
    pub proposals: Vec<MoveProposal>,
    /// Hosts in use that could all be emptied, and switched off.
    pub could_be_emptied: Vec<HostId>,
}

/// What is left on a host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DrainStatus {
    /// Without one, the rest says how a drain would go.
    pub drain: Option<Drain>,
    /// In the order in which they leave.
    pub left: Vec<(ContainerId, Leaving)>,
    /// Places that clients hold there; nothing moves them, and they keep no host from being switched off.
    pub reservations: Vec<ReservationId>,
    /// Stopped for its shutdown, to start there again.
    pub frozen: Vec<ContainerId>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Leaving {
    UnderWay(Move),
    /// It waits for its turn, and would go so.
    Next(Move),
    /// It waits for its turn behind more than were looked at.
    Later,
    /// It was on its way here, and that is not settled yet.
    Arriving {
        from: HostId,
    },
    /// Its last migration, or a companion's, did not move it; it is tried again then.
    Failed {
        why: String,
        until: Timestamp,
    },
    /// Says why, and what to do.
    Held(Rejection),
    /// A system VM whose transfer or build the drain waits for.
    InUse,
}

impl DrainStatus {
    /// Whether nothing runs there any more, or can come to.
    pub fn is_empty(&self) -> bool {
        self.left.is_empty()
    }
}

/// The moves for an operator's request: the container VM and its move group go to the named host,
/// or else to the best host that admits them. `cold` stops them all. Otherwise only those whose
/// label requires it are stopped.
pub fn moves_for(
    fleet: &Fleet,
    id: ContainerId,
    to: Option<HostId>,
    cold: bool,
) -> Result<Vec<Move>, Rejection> {
    let vm = fleet.container(id).ok_or(Rejection::NoSuchContainer(id))?;
    let party = MoveGroup::of(fleet, id, MoveInitiator::Named { cold });
    let party = party.ok_or_else(|| immovable(vm, MigrationBlocker::NotRunning))?;

    if let Some(to) = to {
        let host = fleet.host(to).ok_or(Rejection::NoSuchHost)?.facts.name.clone();
        let moves = party.sent_to(to)?;
        if moves.is_empty() {
            return Err(immovable(vm, MigrationBlocker::AlreadyThere { host }));
        }
        return check(fleet, &moves).map(|()| moves);
    }
    fleet.may_leave(vm).map_err(|why| immovable(vm, why))?;
    let shunned = MigrationHistory::of(fleet, fleet.time()).failure(id).map(|failure| failure.to);
    first_accepted(fleet, party.targets(|host| host.id != party.first().from, shunned)?)
}

/// The same for the best host of another cluster. A container VM that is pinned to its cluster is
/// pinned to the new one afterwards.
pub fn moves_to_cluster(
    fleet: &Fleet,
    id: ContainerId,
    to: ClusterId,
    cold: bool,
) -> Result<Vec<Move>, Rejection> {
    fleet.check_level(FeatureLevel::TENANTS)?;
    let vm = fleet.container(id).ok_or(Rejection::NoSuchContainer(id))?;
    let cluster = fleet.cluster(to).ok_or_else(|| Rejection::NoSuchCluster(to.to_string()))?;
    fleet.may_leave(vm).map_err(|why| immovable(vm, why))?;
    let party = MoveGroup::of(fleet, id, MoveInitiator::Named { cold });
    let mut party = party.ok_or_else(|| immovable(vm, MigrationBlocker::NotRunning))?;
    if party.first().cluster == to {
        let host = format!("a host of cluster {}", cluster.name);
        return Err(immovable(vm, MigrationBlocker::AlreadyThere { host }));
    }
    let shunned = MigrationHistory::of(fleet, fleet.time()).failure(id).map(|failure| failure.to);
    first_accepted(fleet, party.targets_abroad(Some(to), true, shunned)?)
}

/// The moves to the best target that apply would accept, or its rejection of the best target.
fn first_accepted(fleet: &Fleet, mut targets: Vec<MoveTarget>) -> Result<Vec<Move>, Rejection> {
    let taken = targets.iter().take(TRIES_MAX).position(|it| check(fleet, &it.moves).is_ok());
    let moves = targets.swap_remove(taken.unwrap_or(0)).moves;
    check(fleet, &moves).map(|()| moves)
}

fn check(fleet: &Fleet, moves: &[Move]) -> Result<(), Rejection> {
    fleet.clone().project_begun(moves, MigrationReason::new(Cause::Operator, ""))
}

/// `None` if there is no such host.
pub fn drain_status(fleet: &Fleet, host: HostId, now: Timestamp) -> Option<DrainStatus> {
    fleet.host(host)?;
    let record = MigrationHistory::of(fleet, now);
    let mut round = Round::sooner_or_later(fleet, &record, now, SEARCHES_MAX);
    let leaving = |id| (id, leaving(&mut round, id, host));
    let mut left: Vec<_> = in_drain_order(fleet, host).into_iter().map(leaving).collect();
    let arriving = fleet.migrations_to(host);
    left.extend(arriving.map(|one| (one.container, Leaving::Arriving { from: one.from })));
    let held = fleet.reservations_on(host).filter(|held| !held.is_for_migration());
    Some(DrainStatus {
        drain: fleet.drain_of(host).cloned(),
        left,
        reservations: held.map(|held| held.id).collect(),
        frozen: fleet.frozen_on(host).collect(),
    })
}

fn leaving(round: &mut Round<'_>, id: ContainerId, host: HostId) -> Leaving {
    if let Some(open) = round.fleet.migration_of(id) {
        return Leaving::UnderWay(Move { container: id, to: open.to, manner: open.manner });
    }
    if round.is_in_use(id) {
        return Leaving::InUse;
    }
    // Whether or not there is another host to ask.
    if let Some(vm) = round.fleet.container(id)
        && let Err(why) = manner_of(round.fleet, vm, MoveInitiator::Drain)
    {
        return Leaving::Held(immovable(vm, why));
    }
    match round.drain(id, host) {
        MoveAttempt::Begun | MoveAttempt::Needless | MoveAttempt::Waits => {
            let mut moves = round.proposals.iter().rev().flat_map(|proposal| &proposal.moves);
            moves.find(|one| one.container == id).map_or(Leaving::Later, |one| Leaving::Next(*one))
        }
        MoveAttempt::BacksOff => {
            let companions = round.ahead.rack_move_members(id);
            let failures = companions.iter().filter_map(|id| round.record.failure(*id));
            failures.max_by_key(|failure| failure.until).map_or(Leaving::Later, |failure| {
                Leaving::Failed { why: failure.why.clone(), until: failure.until }
            })
        }
        MoveAttempt::Stuck(rejection) => Leaving::Held(rejection),
    }
}

/// `None` if there is no such cluster. Limits and hold time apart; in a cluster that is disarmed or braked only
/// drains are proposed. It may take seconds where there are many hosts.
pub fn advise(fleet: &Fleet, usage: &Usage, cluster: ClusterId, now: Timestamp) -> Option<Advice> {
    fleet.cluster(cluster)?;
    let policy = fleet.availability_policy(cluster).balancing;
    let record = MigrationHistory::of(fleet, now);
    let mut round = Round::sooner_or_later(fleet, &record, now, SEARCHES_MAX);
    let (scale, goal) = match LoadMetric::of(fleet, cluster, usage) {
        Some(scale) => (scale, policy.goal),
        None => (LoadMetric::Charges, BalancingGoal::Reservations),
    };
    let before = scale.imbalance(&round.ahead, cluster);
    do_duties(&mut round, cluster);
    let could_be_emptied = cluster_plan::pack(&round, cluster, true).emptied;
    let scheme = match (policy.mode, goal) {
        (BalancingMode::Off, _) => ClusterPlan::default(),
        (BalancingMode::Advise | BalancingMode::Automatic, BalancingGoal::Pack) => {
            cluster_plan::pack(&round, cluster, false)
        }
        (
            BalancingMode::Advise | BalancingMode::Automatic,
            BalancingGoal::Reservations | BalancingGoal::Use,
        ) => cluster_plan::balance(&round, cluster, scale),
    };
    for step in scheme.steps {
        round.send(step.container, step.to, step.reason);
    }
    let after = scale.imbalance(&round.ahead, cluster);
    let (revision_index, proposals) = (fleet.index(), round.proposals);
    Some(Advice { revision_index, goal, before, after, proposals, could_be_emptied })
}

/// All that comes before balancing.
fn do_duties(round: &mut Round<'_>, cluster: ClusterId) {
    let fleet = round.fleet;
    let hosts: Vec<HostId> = fleet.hosts_of(cluster).map(|host| host.id).collect();
    for host in hosts.iter().filter(|host| fleet.drain_of(**host).is_some_and(Drain::migrates)) {
        for id in in_drain_order(fleet, *host) {
            round.drain(id, *host);
        }
    }
    if fleet.rules().len() > 0 {
        for duty in [Round::repair, Round::fail_back] {
            for vm in hosts.iter().flat_map(|host| fleet.placed_on(*host)) {
                duty(round, vm.id);
            }
        }
    }
    for (id, home) in fleet.homes().filter(|(_, home)| hosts.binary_search(home).is_ok()) {
        round.move_back(id, home);
    }
}
