//! Read-only queries for operators: possible targets of a container VM, obstacles to a drain, and
//! recommended moves.
//!
//! Guarantees: each result is computed by the planner's own code, and any replica's fleet can be
//! queried.

use super::cluster_plan::{self, ClusterPlan, LoadMetric};
use super::evacuation::move_at_rest;
use super::history::MigrationHistory;
use super::move_group::{MoveGroup, MoveInitiator, MoveTarget, migration_mode};
use super::round::{MoveAttempt, MoveProposal, Round, in_drain_order};
use super::usage::Usage;
use crate::fleet::{Fleet, immovable};
use berth_model::availability::{BalancingGoal, BalancingMode};
use berth_model::mobility::{Cause, DiskMove, Drain, MigrationBlocker, MigrationReason, Move};
use berth_model::{
    ClusterId, ContainerId, FeatureLevel, Host, HostId, Rejection, ReservationId, Timestamp,
};
use berth_scheduler_solvers::balancing::Imbalance;

/// Maximum number of searches for a migration's target host in one operator query.
const SEARCHES_MAX: u32 = 2048;
/// Maximum number of target hosts to validate against the fleet for an operator's migration
/// request.
const TRIES_MAX: usize = 32;

/// Recommended migrations for one cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Advice {
    /// Log index of the fleet from which the advice was computed.
    pub revision_index: u64,
    /// The cluster's balancing goal. If the goal is to balance measured usage but no measurements
    /// exist, this is the goal of balancing reserved resources instead.
    pub goal: BalancingGoal,
    /// The load imbalance between the cluster's hosts once the migrations in progress have
    /// finished.
    pub before: Imbalance,
    /// The load imbalance between the cluster's hosts once all proposed migrations have also
    /// finished.
    pub after: Imbalance,
    /// The proposed migrations, in this order: drains, fixes for violated rules, moves back to
    /// preferred or former hosts, and then balancing or packing unless the balancing mode is off.
    pub proposals: Vec<MoveProposal>,
    /// Occupied hosts that could all be emptied together and powered off.
    pub could_be_emptied: Vec<HostId>,
}

/// The container VMs and reservations that remain on a host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DrainStatus {
    /// The host's active drain. If `None`, the other fields predict how a drain would proceed.
    pub drain: Option<Drain>,
    /// The remaining container VMs and their status, in drain order.
    pub left: Vec<(ContainerId, Leaving)>,
    /// Capacity reservations that clients hold on the host. They leave last, and do not prevent
    /// powering off the host.
    pub reservations: Vec<ReservationId>,
    /// Container VMs that were stopped for the host's shutdown and will restart on the same host.
    pub frozen: Vec<ContainerId>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Leaving {
    /// The container VM's migration is in progress.
    UnderWay(Move),
    /// The container VM is waiting for its turn to leave the drained host, and this migration is
    /// planned for it.
    Next(Move),
    /// The container VM is waiting for its turn to leave the drained host. The query reached its
    /// limit of searches before it found a target host for this VM.
    Later,
    /// The container VM is migrating to this host, and the outcome is not known yet.
    Arriving { from: HostId },
    /// The last migration of this container VM, or of a VM that must move together with it, failed.
    /// The next attempt is at `until`.
    Failed { why: String, until: Timestamp },
    /// The container VM cannot move. The rejection gives the reason and the remedy.
    Held(Rejection),
    /// The container VM is a system VM with a transfer or build in progress, which the drain waits
    /// for.
    InUse,
}

impl DrainStatus {
    /// Returns whether no container VM runs on the host or is migrating to it.
    pub fn is_empty(&self) -> bool {
        self.left.is_empty()
    }
}

/// Returns the migrations for an operator's request. The container VM, and the VMs that rules bind
/// to it, go to the host `to`, or else to the best host that admits them. `cold` forces a cold
/// migration of all these VMs. Otherwise a VM migrates cold only if its label requires that.
pub fn moves_for(
    fleet: &Fleet,
    id: ContainerId,
    to: Option<HostId>,
    cold: bool,
) -> Result<Vec<Move>, Rejection> {
    let vm = fleet.container(id).ok_or(Rejection::NoSuchContainer(id))?;
    if let Some(to) = to.filter(|_| fleet.is_at_rest(vm)) {
        return move_at_rest(fleet, vm, None, fleet.host(to).into_iter());
    }
    let group = MoveGroup::of(fleet, id, MoveInitiator::Operator { cold });
    let group = group.ok_or_else(|| immovable(vm, MigrationBlocker::NotRunning))?;

    if let Some(to) = to {
        let host = fleet.host(to).ok_or(Rejection::NoSuchHost)?.facts.name.clone();
        let moves = group.moves_to_named_host(to)?;
        if moves.is_empty() {
            return Err(immovable(vm, MigrationBlocker::AlreadyThere { host }));
        }
        return check(fleet, &moves).map(|()| moves);
    }
    fleet.may_leave(vm).map_err(|why| immovable(vm, why))?;
    let failed_target =
        MigrationHistory::of(fleet, fleet.time()).failure(id).map(|failure| failure.to);
    first_accepted(fleet, group.targets(|host| host.id != group.first().from, failed_target)?)
}

/// Like [`moves_for`], but targets the best host of another cluster. A container VM that is pinned
/// to its cluster is pinned to the new cluster afterwards.
pub fn moves_to_cluster(
    fleet: &Fleet,
    id: ContainerId,
    to: ClusterId,
    cold: bool,
) -> Result<Vec<Move>, Rejection> {
    fleet.check_level(FeatureLevel::TENANTS)?;
    let vm = fleet.container(id).ok_or(Rejection::NoSuchContainer(id))?;
    let cluster = fleet.cluster(to).ok_or_else(|| Rejection::NoSuchCluster(to.to_string()))?;
    if fleet.is_at_rest(vm) {
        return move_at_rest(fleet, vm, None, fleet.hosts_of(to));
    }
    fleet.may_leave(vm).map_err(|why| immovable(vm, why))?;
    let group = MoveGroup::of(fleet, id, MoveInitiator::Operator { cold });
    let mut group = group.ok_or_else(|| immovable(vm, MigrationBlocker::NotRunning))?;
    if group.first().cluster == to {
        let host = format!("a host of cluster {}", cluster.name);
        return Err(immovable(vm, MigrationBlocker::AlreadyThere { host }));
    }
    let failed_target =
        MigrationHistory::of(fleet, fleet.time()).failure(id).map(|failure| failure.to);
    first_accepted(fleet, group.targets_in_other_clusters(Some(to), true, failed_target)?)
}

/// Returns the migrations that take a container VM's disks to another datastore. Its new host is `host`,
/// or else the best host of `cluster`, which defaults to its own. A stopped VM's disks go to any cluster
/// that reaches the datastore, unless the VM is pinned.
pub fn moves_to_datastore(
    fleet: &Fleet,
    disks: DiskMove,
    (host, cluster): (Option<HostId>, Option<ClusterId>),
    cold: bool,
) -> Result<Vec<Move>, Rejection> {
    fleet.check_level(FeatureLevel::HOST_GROUPS)?;
    let vm = fleet.container(disks.container).ok_or(Rejection::NoSuchContainer(disks.container))?;
    let refuse =
        |why: &str| immovable(vm, MigrationBlocker::DiskCannotMove { why: why.to_owned() });
    fleet.check_disk_move(vm, disks)?;
    if fleet.is_at_rest(vm) {
        let cluster = cluster.or(vm.spec.demand.cluster.filter(|_| host.is_none()));
        let is_wanted = |it: &&Host| {
            host.is_none_or(|id| id == it.id) && cluster.is_none_or(|id| id == it.cluster)
        };
        return move_at_rest(fleet, vm, Some(disks), fleet.hosts_at(disks.to).filter(is_wanted));
    }
    let own = vm.state.charged().and_then(|(id, _)| fleet.host(id)).filter(|own| {
        let is_only = || {
            fleet
                .hosts_at(disks.to)
                .all(|it| it.id == own.id || it.cluster != own.cluster || it.maintenance)
        };
        own.facts.datastores.contains_key(&disks.to)
            && cluster.is_none_or(|id| id == own.cluster)
            && host.or(vm.spec.demand.host).map_or_else(is_only, |id| id == own.id)
    });
    match own {
        Some(own) if cold => return move_at_rest(fleet, vm, Some(disks), [own].into_iter()),
        Some(_) => {
            return Err(refuse(
                "a live move of its disks needs a target host other than its own that reaches the \
             datastore; use `berth migrate --cold --datastore`, which restarts it",
            ));
        }
        None => {}
    }
    let group = MoveGroup::of(fleet, vm.id, MoveInitiator::Operator { cold });
    let mut group = group.ok_or_else(|| immovable(vm, MigrationBlocker::NotRunning))?;
    fleet.may_leave(vm).map_err(|why| immovable(vm, why))?;
    let (from, own) = (group.first().from, group.first().cluster);
    let cluster =
        host.and_then(|id| fleet.host(id)).map(|it| it.cluster).or(cluster).unwrap_or(own);
    fleet.check_target_cluster(vm, cluster).map_err(|why| immovable(vm, why))?;
    if cluster != own {
        group.ignore_cluster_pins();
    }
    group.move_disks(Some(disks));
    let is_wanted = |it: &&Host| {
        it.id != from
            && host.is_none_or(|id| id == it.id)
            && it.facts.datastores.contains_key(&disks.to)
    };
    let mut hosts = fleet.hosts_of(cluster).filter(is_wanted).peekable();
    if hosts.peek().is_none() {
        return Err(refuse(
            "no host of the cluster reaches the datastore; choose another host, cluster or datastore",
        ));
    }
    let mut targets = group.targets_among(hosts, None)?;
    let reason = || MigrationReason::new(Cause::Operator, "");
    let check = |moves: &[Move]| fleet.clone().project_migrations(moves, Some(disks), reason());
    let accepted = targets.iter().take(TRIES_MAX).position(|it| check(&it.moves).is_ok());
    let moves = targets.swap_remove(accepted.unwrap_or(0)).moves;
    check(&moves).map(|()| moves)
}

/// Returns the migrations to the best-ranked target host that `apply` would accept. If `apply`
/// would accept no target, returns its rejection of the best-ranked one.
fn first_accepted(fleet: &Fleet, mut targets: Vec<MoveTarget>) -> Result<Vec<Move>, Rejection> {
    let accepted = targets.iter().take(TRIES_MAX).position(|it| check(fleet, &it.moves).is_ok());
    let moves = targets.swap_remove(accepted.unwrap_or(0)).moves;
    check(fleet, &moves).map(|()| moves)
}

fn check(fleet: &Fleet, moves: &[Move]) -> Result<(), Rejection> {
    fleet.clone().project_migrations(moves, None, MigrationReason::new(Cause::Operator, ""))
}

/// Returns the drain status of a host, or `None` if the host does not exist.
pub fn drain_status(fleet: &Fleet, host: HostId, now: Timestamp) -> Option<DrainStatus> {
    drain_status_until(fleet, host, now, &|| false)
}

/// Like [`drain_status`], but stops searching once `is_cancelled` returns true. The result is then
/// incomplete.
pub fn drain_status_until(
    fleet: &Fleet,
    host: HostId,
    now: Timestamp,
    is_cancelled: &dyn Fn() -> bool,
) -> Option<DrainStatus> {
    fleet.host(host)?;
    let history = MigrationHistory::of(fleet, now);
    let mut round = Round::without_limits(fleet, &history, now, SEARCHES_MAX);
    round.is_cancelled = is_cancelled;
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
    // First report any reason why the VM cannot migrate at all, so that this reason is shown even
    // if there is no other host to migrate to.
    if let Some(vm) = round.fleet.container(id)
        && let Err(why) = migration_mode(round.fleet, vm, MoveInitiator::Drain)
    {
        return Leaving::Held(immovable(vm, why));
    }
    match round.drain(id, host) {
        MoveAttempt::Proposed | MoveAttempt::NotNeeded | MoveAttempt::Deferred => {
            let mut moves = round.proposals.iter().rev().flat_map(|proposal| &proposal.moves);
            moves.find(|one| one.container == id).map_or(Leaving::Later, |one| Leaving::Next(*one))
        }
        MoveAttempt::InBackoff => {
            let companions = round.projected.rack_move_members(id);
            let failures = companions.iter().filter_map(|id| round.history.failure(*id));
            failures.max_by_key(|failure| failure.until).map_or(Leaving::Later, |failure| {
                Leaving::Failed { why: failure.why.clone(), until: failure.until }
            })
        }
        MoveAttempt::Stuck(rejection) => Leaving::Held(rejection),
    }
}

/// Recommends migrations for a cluster, or returns `None` if the cluster does not exist. Ignores
/// concurrency limits and the time for which an imbalance must persist. Proposes only drains while
/// the cluster's HA is disarmed or its circuit breaker has tripped. May take seconds in a large
/// cluster.
pub fn advise(fleet: &Fleet, usage: &Usage, cluster: ClusterId, now: Timestamp) -> Option<Advice> {
    advise_until(fleet, usage, cluster, now, &|| false)
}

/// Like [`advise`], but stops searching once `is_cancelled` returns true. The result is then
/// incomplete.
pub fn advise_until(
    fleet: &Fleet,
    usage: &Usage,
    cluster: ClusterId,
    now: Timestamp,
    is_cancelled: &dyn Fn() -> bool,
) -> Option<Advice> {
    fleet.cluster(cluster)?;
    let policy = fleet.availability_policy(cluster).balancing;
    let history = MigrationHistory::of(fleet, now);
    let mut round = Round::without_limits(fleet, &history, now, SEARCHES_MAX);
    round.is_cancelled = is_cancelled;
    let (metric, goal) = match LoadMetric::of(fleet, cluster, usage) {
        Some(metric) => (metric, policy.goal),
        None => (LoadMetric::Charges, BalancingGoal::Reservations),
    };
    let before = metric.imbalance(&round.projected, cluster);
    plan_priority_moves(&mut round, cluster);
    let could_be_emptied = cluster_plan::pack(&round, cluster, true).emptied;
    let plan = match (policy.mode, goal) {
        (BalancingMode::Off, _) => ClusterPlan::default(),
        (BalancingMode::Advise | BalancingMode::Automatic, BalancingGoal::Pack) => {
            cluster_plan::pack(&round, cluster, false)
        }
        (
            BalancingMode::Advise | BalancingMode::Automatic,
            BalancingGoal::Reservations | BalancingGoal::Use,
        ) => cluster_plan::balance(&round, cluster, metric),
    };
    for step in plan.steps {
        round.send(step.container, step.to, step.reason);
    }
    let after = metric.imbalance(&round.projected, cluster);
    let (revision_index, proposals) = (fleet.index(), round.proposals);
    Some(Advice { revision_index, goal, before, after, proposals, could_be_emptied })
}

/// Plans the migrations that take priority over balancing: drains, fixes for violated rules, and
/// moves back to preferred or former hosts.
fn plan_priority_moves(round: &mut Round<'_>, cluster: ClusterId) {
    let fleet = round.fleet;
    let hosts: Vec<HostId> = fleet.hosts_of(cluster).map(|host| host.id).collect();
    for host in hosts.iter().filter(|host| fleet.drain_of(**host).is_some_and(Drain::migrates)) {
        for id in in_drain_order(fleet, *host) {
            round.drain(id, *host);
        }
    }
    if fleet.rules().len() > 0 {
        for step in [Round::repair, Round::fail_back, Round::spread] {
            for vm in hosts.iter().flat_map(|host| fleet.placed_on(*host)) {
                step(round, vm.id);
            }
        }
    }
    for (id, home) in fleet.homes().filter(|(_, home)| hosts.binary_search(home).is_ok()) {
        round.move_back(id, home);
    }
}
