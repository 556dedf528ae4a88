//! Balancing across clusters: repairs `spread cluster` rules, restores failover capacity, and evens
//! out the clusters' allocations, in that order.
//!
//! Guarantees: a move needs the mode of both clusters. It keeps pins, the endpoint's clusters, the
//! hosts that serve published ports, and the target's failover capacity. Levelling starts at a gap of
//! [`START_GAP`] and ends at [`GOAL_GAP`], and each of its moves lowers the higher of the two loads, so
//! a steady load causes no move.

use super::cell_plan::{
    PlannedMove, Route, SEARCHES_MAX, copied_bytes, disk_volumes, written_bytes,
};
use super::later;
use super::move_group::{MoveInitiator, fullness, larger_share, migration_mode, millionths};
use super::round::{MoveAttempt, Round};
use crate::fleet::Fleet;
use crate::fleet::rules::{Broken, Bucket, GroupKey, PlacedSubject};
use crate::placement::failover_capacity;
use berth_model::availability::{BalancingGoal, BalancingMode};
use berth_model::mobility::{Cause, Migration, MigrationReason};
use berth_model::{
    Bytes, Cluster, ClusterId, CommandBody, ContainerId, ContainerVm, FeatureLevel, Resources,
    RuleKind, Scope, Strategy, Strength, Timestamp,
};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

/// Differences in load between two clusters, in millionths.
const START_GAP: u64 = 200_000;
const GOAL_GAP: u64 = 100_000;
/// For this long after a balancing move between clusters, levelling goes on to [`GOAL_GAP`].
const CONTINUES_MS: u64 = 600_000;
/// The fixed cost of a move, as an amount of disk contents. It favours few large moves.
const MOVE_COST: Bytes = Bytes::gib(32);
/// Number of failed searches after which a plan gives up on a pair of clusters.
const REFUSALS_MAX: usize = 64;
/// Maximum number of candidates that one plan examines.
const EXAMINED_MAX: usize = 200_000;
/// Maximum number of moves that restore the failover capacity of one cluster.
const RESTORING_MOVES_MAX: usize = 256;
const CHECK_INTERVAL_MS: u64 = 30_000;
/// Number of levelling moves after which the leader plans again.
const AUTOMATIC_MOVES: usize = 64;

/// Runs the plan of the clusters in the mode `automatic`.
#[derive(Debug, Default)]
pub(super) struct ClusterBalancer {
    next_check: Timestamp,
    wanted_since: Option<Timestamp>,
    steps: Vec<PlannedMove>,
    planned_at: Timestamp,
}

impl ClusterBalancer {
    pub fn tick(&mut self, round: &mut Round<'_>) {
        if later(self.planned_at, CONTINUES_MS / 2) < round.now {
            self.steps.clear();
        }
        if self.steps.is_empty() && self.next_check <= round.now {
            self.check(round);
        }
        let fleet = round.fleet;
        let is_automatic = |id| {
            fleet.cluster(id).is_some_and(|it| takes_part(fleet, it, BalancingMode::Automatic))
        };
        self.steps.retain(|step| {
            let (Route::Clusters { container, from, to }, CommandBody::Migrate { reason, .. }) =
                (step.route, &step.command)
            else {
                return false;
            };
            cluster_of(&round.projected, container) == Some(from)
                && is_automatic(from)
                && is_automatic(to)
                && round.send_copying(container, (to, None), reason.clone())
                    == MoveAttempt::Deferred
        });
    }

    fn check(&mut self, round: &Round<'_>) {
        let (fleet, now) = (round.fleet, round.now);
        self.next_check = later(now, CHECK_INTERVAL_MS);
        let mut trial = Round::without_limits(fleet, round.history, now, SEARCHES_MAX);
        trial.projected = round.projected.clone();
        let steps = plan(&mut trial, BalancingMode::Automatic, AUTOMATIC_MOVES);
        let Some(Route::Clusters { from, .. }) = steps.first().map(|step| step.route) else {
            self.wanted_since = None;
            return;
        };
        let hold_ms = u64::from(fleet.availability_policy(from).balancing.hold_seconds) * 1000;
        if later(*self.wanted_since.get_or_insert(now), hold_ms) <= now || is_under_way(fleet, now)
        {
            (self.steps, self.planned_at, self.wanted_since) = (steps, now, None);
        }
    }
}

struct Planner<'r, 'a> {
    round: &'r mut Round<'a>,
    clusters: Vec<&'a Cluster>,
    /// For each cluster, the container VMs that may leave it, with the best gain for the cost first.
    candidates: BTreeMap<ClusterId, Rc<[ContainerId]>>,
    /// For each source and target, the position among the candidates and the number of failed searches.
    cursors: BTreeMap<(ClusterId, ClusterId), (usize, usize)>,
    examined: usize,
    moved: BTreeSet<ContainerId>,
    steps: Vec<PlannedMove>,
}

/// Plans the moves between the clusters whose mode includes `mode`, with up to `levelling_max` moves
/// that only even out the load.
pub(super) fn plan(
    round: &mut Round<'_>,
    mode: BalancingMode,
    levelling_max: usize,
) -> Vec<PlannedMove> {
    let fleet = round.fleet;
    let clusters: Vec<&Cluster> =
        fleet.clusters().filter(|it| takes_part(fleet, it, mode)).collect();
    if clusters.len() < 2 || fleet.check_level(FeatureLevel::HOST_GROUPS).is_err() {
        return Vec::new();
    }
    let mut planner = Planner {
        round,
        clusters,
        candidates: BTreeMap::new(),
        cursors: BTreeMap::new(),
        examined: 0,
        moved: BTreeSet::new(),
        steps: Vec::new(),
    };
    planner.repair_rules();
    planner.restore_failover_capacity();
    planner.level(levelling_max);
    planner.steps
}

impl<'a> Planner<'_, 'a> {
    fn repair_rules(&mut self) {
        let fleet = self.round.fleet;
        for rule in fleet.rules().filter(|rule| rule.spec.strength == Strength::Required) {
            if let RuleKind::Spread { scope: Scope::Cluster, max_skew } = rule.spec.kind
                && self.round.projected.may_be_broken(rule)
            {
                self.repair(self.round.projected.broken(rule), max_skew);
            }
        }
    }

    /// Moves members from the fullest cluster of their group to the emptiest that takes them.
    fn repair(&mut self, mut violations: Vec<Broken>, max_skew: u32) {
        let count = |fleet: &Fleet, of: &Broken, bucket: Option<Bucket>| {
            let key = GroupKey { rule: of.rule.id, value: of.value.clone() };
            fleet.group(&key).zip(bucket).map_or(0, |(group, bucket)| group.subjects_in(bucket))
        };
        while self.has_budget() {
            let fleet = self.round.projected.clone();
            let open = violations.iter_mut().filter(|it| !it.who.is_empty());
            let Some(fullest) = open.max_by_key(|it| count(&fleet, it, it.bucket)) else { return };
            let Some(PlacedSubject::ContainerVm(id)) = fullest.who.pop() else { continue };
            self.examined += self.clusters.len();
            let count_in = |id: ClusterId| count(&fleet, fullest, Some(Bucket::cluster(id)));
            let from = self.clusters.iter().find(|it| Some(it.id) == cluster_of(&fleet, id));
            let Some(&from) = from else { continue };
            let mut targets = self.clusters.clone();
            targets.retain(|to| count_in(to.id).saturating_add(max_skew) < count_in(from.id));
            targets.sort_by_cached_key(|to| (count_in(to.id), fullness(&fleet, to.id)));
            let text = format!("rule {} (spread) is violated", fullest.rule.name);
            let reason = MigrationReason::new(Cause::Rule, text);
            for to in targets {
                if self.may_move(id, from, to) && self.send(id, (from, to), &reason) {
                    break;
                }
            }
        }
    }

    /// Moves container VMs out of each cluster that lacks its failover capacity, if that restores it.
    fn restore_failover_capacity(&mut self) {
        for from in self.clusters.clone() {
            let text = format!("{} lacks its failover capacity", from.name);
            let reason = MigrationReason::new(Cause::Balance, text);
            let before = (self.round.projected.clone(), self.round.proposals.len());
            let (moved, steps) = (self.moved.clone(), self.steps.len());
            while failover_capacity::check(&self.round.projected, from).is_err() {
                let mut targets = self.by_load(|to| to.id != from.id).into_iter();
                if self.steps.len() - steps == RESTORING_MOVES_MAX
                    || !targets.any(|(_, to)| self.send_next((from, to), &reason, |_, _| true))
                {
                    self.round.projected = before.0;
                    self.round.proposals.truncate(before.1);
                    self.steps.truncate(steps);
                    self.moved = moved;
                    break;
                }
            }
            self.cursors.clear();
        }
    }

    /// Moves container VMs from the fullest cluster to the emptiest that takes them.
    fn level(&mut self, moves_max: usize) {
        let (fleet, first) = (self.round.fleet, self.steps.len());
        let mut gap = if is_under_way(fleet, self.round.now) { GOAL_GAP } else { START_GAP };
        let mut finished = BTreeSet::new();
        while self.has_budget() && self.steps.len() - first < moves_max {
            let all = self.by_load(|it| !packs(fleet, it));
            let Some(&(high, from)) = all.iter().rfind(|(_, it)| !finished.contains(&it.id)) else {
                return;
            };
            let mut targets = all.iter().take_while(|(low, _)| low.saturating_add(gap) < high);
            let has_moved = targets.any(|&(low, to)| {
                let (high_percent, low_percent) = (high / 10_000, low / 10_000);
                let text = format!(
                    "{} is at {high_percent} % and {} at {low_percent} %",
                    from.name, to.name
                );
                let is_better = |fleet: &Fleet, charge: Resources| {
                    let [source, target] = [from.id, to.id].map(|id| fleet.load_of_cluster(id));
                    let filled = larger_share(target.charged + charge, target.limit);
                    // The load of a cluster omits its hosts in maintenance.
                    let left = Resources {
                        cpu: source.charged.cpu.saturating_sub(charge.cpu),
                        memory: source.charged.memory.saturating_sub(charge.memory),
                    };
                    let relieved = larger_share(left, source.limit);
                    filled < high && filled <= relieved + GOAL_GAP
                };
                self.send_next((from, to), &MigrationReason::new(Cause::Balance, text), is_better)
            });
            if has_moved {
                gap = GOAL_GAP;
            } else {
                finished.insert(from.id);
            }
        }
    }

    /// Returns the wanted clusters with their loads, the emptiest first.
    fn by_load(&self, is_wanted: impl Fn(&Cluster) -> bool) -> Vec<(u64, &'a Cluster)> {
        let wanted = self.clusters.iter().filter(|it| is_wanted(it));
        let mut all: Vec<_> =
            wanted.map(|it| (fullness(&self.round.projected, it.id), *it)).collect();
        all.sort_by_key(|(load, it)| (*load, it.id));
        all
    }

    fn has_budget(&self) -> bool {
        self.round.searches_left > 0 && self.examined < EXAMINED_MAX && !(self.round.is_cancelled)()
    }

    /// Moves the best remaining candidate that `to` takes. `is_better` judges the charge of the
    /// candidate and its companions.
    fn send_next(
        &mut self,
        (from, to): (&Cluster, &Cluster),
        reason: &MigrationReason,
        is_better: impl Fn(&Fleet, Resources) -> bool,
    ) -> bool {
        let fleet = &self.round.projected;
        let candidates = Rc::clone(
            self.candidates.entry(from.id).or_insert_with(|| candidates_of(fleet, from.id)),
        );
        let (mut next, mut refusals) =
            self.cursors.get(&(from.id, to.id)).copied().unwrap_or_default();
        let mut has_moved = false;
        while !has_moved && refusals < REFUSALS_MAX && self.has_budget() {
            let Some(&id) = candidates.get(next) else { break };
            (next, self.examined) = (next + 1, self.examined + 1);
            if !self.may_move(id, from, to) {
                continue;
            }
            let fleet = &self.round.projected;
            let charges = fleet
                .companions(id)
                .into_iter()
                .filter_map(|id| fleet.container(id)?.state.charged());
            if is_better(fleet, charges.fold(Resources::default(), |sum, (_, charge)| sum + charge))
            {
                has_moved = self.send(id, (from, to), reason);
                refusals += usize::from(!has_moved);
            }
        }
        self.cursors.insert((from.id, to.id), (next, refusals));
        has_moved
    }

    /// Runs the checks that need no search for a host.
    fn may_move(&self, id: ContainerId, from: &Cluster, to: &Cluster) -> bool {
        let (fleet, history) = (&self.round.projected, self.round.history);
        let budget = fleet.availability_policy(from.id).balancing.moves_per_hour as usize;
        let is_free = |vm: &ContainerVm| {
            let mut left = history.hosts_left(vm.id).filter_map(|host| fleet.host(host));
            !self.moved.contains(&vm.id)
                && fleet.allows_cluster(vm.endpoint(), to.id)
                && cluster_of(fleet, vm.id) == Some(from.id)
                && self.round.fleet.migration_of(vm.id).is_none()
                && may_leave_cluster(fleet, vm, from.id)
                && history.balancing_move_count(vm.id) < budget
                && left.all(|host| host.cluster != to.id)
        };
        let is_free = |id| fleet.container(id).is_some_and(is_free);
        to.runs_guests_of(from) && is_free(id) && fleet.companions(id).into_iter().all(is_free)
    }

    fn send(
        &mut self,
        id: ContainerId,
        (from, to): (&Cluster, &Cluster),
        reason: &MigrationReason,
    ) -> bool {
        let before = self.round.projected.clone();
        let attempt = self.round.send_copying(id, (to.id, None), reason.clone());
        let proposal = self.round.proposals.last().filter(|_| attempt == MoveAttempt::Proposed);
        let (Some(proposal), after) = (proposal, &self.round.projected) else { return false };
        self.moved.extend(proposal.moves.iter().map(|one| one.container));
        self.steps.push(PlannedMove {
            route: Route::Clusters { container: id, from: from.id, to: to.id },
            command: proposal.command(),
            reason: reason.text.clone(),
            cost: copied_bytes(&before, after, proposal),
            load: [&before, after].map(|fleet| fullness(fleet, from.id)),
        });
        true
    }
}

/// Returns the container VMs that may leave a cluster. The first free the most of its fuller resource
/// for the disk contents that they take along.
fn candidates_of(fleet: &Fleet, cluster: ClusterId) -> Rc<[ContainerId]> {
    let load = fleet.load_of_cluster(cluster);
    let by_cpu = millionths(load.charged.cpu.0, load.limit.cpu.0) == fullness(fleet, cluster);
    let is_own = |id| fleet.clusters_at(id).nth(1).is_none();
    let vms = fleet.hosts_of(cluster).flat_map(|host| fleet.placed_on(host.id));
    let ranked = vms.filter(|vm| may_leave_cluster(fleet, vm, cluster)).filter_map(|vm| {
        let (_, charge) = vm.state.charged()?;
        let disks =
            disk_volumes(fleet, vm.id).into_iter().chain([(vm.datastore?, vm.spec.demand.disk)]);
        let copied =
            disks.filter(|(on, _)| is_own(*on)).map(|(on, size)| written_bytes(fleet, on, size));
        let cost = MOVE_COST + copied.sum::<Bytes>();
        let gain = if by_cpu { charge.cpu.0 } else { charge.memory.0 };
        Some((Reverse((u128::from(gain) << 64) / u128::from(cost.0)), vm.id))
    });
    let mut ranked: Vec<_> = ranked.collect();
    ranked.sort_unstable();
    ranked.into_iter().map(|(_, id)| id).collect()
}

fn may_leave_cluster(fleet: &Fleet, vm: &ContainerVm, cluster: ClusterId) -> bool {
    vm.spec.demand.cluster.is_none()
        && fleet.clusters_of(vm.endpoint()).nth(1).is_some()
        && migration_mode(fleet, vm, MoveInitiator::Copying).is_ok()
        && fleet.keeps_ports_served(vm, cluster)
}

/// A cluster in a drain or a rolling maintenance does not take part, because its load is temporary.
pub(super) fn takes_part(fleet: &Fleet, cluster: &Cluster, mode: BalancingMode) -> bool {
    fleet.cell_balancing(cluster.id).clusters.includes(mode)
        && fleet.allows_automatic_moves(cluster.id)
        && cluster.drain.is_none()
        && fleet.rolling_maintenance(cluster.id).is_none_or(|it| it.has_ended())
        && fleet.load_of_cluster(cluster.id).hosts > 0
}

/// Whether the cluster is meant to be full, or to have empty hosts.
fn packs(fleet: &Fleet, cluster: &Cluster) -> bool {
    cluster.policy.strategy == Strategy::Pack
        || fleet.availability_policy(cluster.id).balancing.goal == BalancingGoal::Pack
}

fn cluster_of(fleet: &Fleet, id: ContainerId) -> Option<ClusterId> {
    Some(fleet.host(fleet.container(id)?.state.charged()?.0)?.cluster)
}

/// Whether balancing has recently moved a container VM between clusters. A new leader sees this too.
fn is_under_way(fleet: &Fleet, now: Timestamp) -> bool {
    let is_recent =
        |one: &&Migration| one.ended.as_ref().is_some_and(|(at, _)| now < later(*at, CONTINUES_MS));
    let mut recent = fleet.migrations().chain(fleet.ended_migrations().rev().take_while(is_recent));
    recent.any(|one| {
        one.reason.cause == Cause::Balance
            && fleet.host(one.from).is_some_and(|from| from.cluster != one.cluster)
    })
}
