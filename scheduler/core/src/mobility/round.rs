//! One planning pass: finds a target for each container VM that should move, on copies of the fleet
//! that include the pass's earlier decisions.
//!
//! Guarantees: a move is proposed only if it is admitted both now (with capacity held on both hosts
//! and within the concurrency limits) and after all migrations have finished. A move that must wait
//! for the first condition does not take a worse host instead.

use super::cluster_plan::hosts_in;
use super::evacuation::move_at_rest;
use super::history::MigrationHistory;
use super::move_group::{MoveGroup, MoveInitiator, MoveTarget, host_penalty, larger_share};
use super::violations::misplacement;
use super::{group_move, later};
use crate::fleet::{Fleet, datastores_of_vm, immovable};
use crate::placement::failover_capacity::{FailoverCapacity, Margins, MemberSpec};
use berth_model::mobility::{Cause, DiskMove, MigrationBlocker, MigrationReason, Move};
use berth_model::system_vm::DRAIN_WAIT_MS;
use berth_model::{
    ClusterId, CommandBody, ContainerId, Explanation, Host, HostId, HostState, Rejection, RuleId,
    Timestamp, Victim,
};
use std::cmp::Reverse;

/// Minimum time for which a host must be connected before automatic moves target it. A host that
/// has just connected may disconnect again.
const SETTLED_MS: u64 = 10_000;
/// Maximum number of pre-screened target hosts that one search validates against the fleet.
const TRIES_MAX: usize = 32;
/// Number of a cluster's emptiest hosts that a move which may copy disks tries before all others.
const FIRST_HOSTS: usize = 8;

/// Moves that start together.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MoveProposal {
    pub moves: Vec<Move>,
    pub reason: MigrationReason,
}

/// The result of trying to plan a move for one container VM.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum MoveAttempt {
    Proposed,
    /// The container VM does not need to move.
    NotNeeded,
    /// The move must wait for a concurrency limit, for capacity that another migration is freeing,
    /// or for the next pass.
    Deferred,
    /// The VM or a VM that must move with it is a system VM in use, or had a failed migration
    /// recently.
    InBackoff,
    Stuck(Rejection),
}

pub(super) struct Round<'a> {
    pub fleet: &'a Fleet,
    pub history: &'a MigrationHistory,
    pub now: Timestamp,
    /// The fleet after all running and proposed migrations have finished.
    pub projected: Fleet,
    /// The fleet just after the proposed migrations have started, used to check concurrency limits
    /// and the capacity held on both hosts. `None` if this planning pass ignores when a migration
    /// could start.
    in_flight: Option<Fleet>,
    margins: Margins,
    pub proposals: Vec<MoveProposal>,
    /// The tasks that a drain has to stop, because it found no target.
    pub unmovable: Vec<ContainerId>,
    pub searches_left: u32,
    /// Once this returns true, no further search starts.
    pub is_cancelled: &'a dyn Fn() -> bool,
}

impl MoveProposal {
    pub fn command(&self) -> CommandBody {
        CommandBody::Migrate { moves: self.moves.clone(), reason: self.reason.clone() }
    }
}

impl<'a> Round<'a> {
    /// Creates a pass that proposes only moves that can start now.
    pub fn within_limits(
        fleet: &'a Fleet,
        history: &'a MigrationHistory,
        now: Timestamp,
        max_searches: u32,
    ) -> Self {
        Round {
            in_flight: Some(fleet.clone()),
            ..Round::without_limits(fleet, history, now, max_searches)
        }
    }

    /// Creates a pass that ignores concurrency limits, as if the moves ran one after another.
    pub fn without_limits(
        fleet: &'a Fleet,
        history: &'a MigrationHistory,
        now: Timestamp,
        max_searches: u32,
    ) -> Self {
        let (projected, proposals) = (fleet.settled(), Vec::new());
        Round {
            fleet,
            history,
            now,
            projected,
            in_flight: None,
            margins: Margins::default(),
            proposals,
            unmovable: Vec::new(),
            searches_left: max_searches,
            is_cancelled: &|| false,
        }
    }

    /// Plans a move off a host that is being drained.
    pub fn drain(&mut self, id: ContainerId, host: HostId) -> MoveAttempt {
        if self.host_of(id) != Some(host) {
            return MoveAttempt::NotNeeded;
        }
        let task = self.projected.container(id).filter(|vm| self.projected.needs_eviction(vm));
        let eviction =
            task.map(|vm| self.projected.check_minimum(vm).map_err(|why| immovable(vm, why)));
        if let Some(Ok(())) = eviction {
            // `Mover::plan_clearing` stops it.
            self.projected = self.projected.without(&[Victim::ContainerVm(id)]);
            return MoveAttempt::NotNeeded;
        }
        let name = self.fleet.host(host).map_or("", |host| host.facts.name.as_str());
        let reason = MigrationReason::new(Cause::Drain, format!("{name} is being drained"));
        let attempt = self.search(id, reason, |_, other| other.id != host, |_, _| true);
        // The search is not futile: a task that violates a rule may move to a host that is no worse.
        if let (Some(Err(why)), MoveAttempt::Stuck(_)) = (eviction, &attempt) {
            return MoveAttempt::Stuck(why);
        }
        let is_final = matches!(&attempt, MoveAttempt::Stuck(Rejection::Immovable { why, .. }) if !why.is_transient() && !outlasts_stop(why));
        if !is_final || !self.projected.container(id).is_some_and(|vm| self.projected.may_evict(vm))
        {
            return attempt;
        }
        self.unmovable.push(id);
        self.projected = self.projected.without(&[Victim::ContainerVm(id)]);
        MoveAttempt::NotNeeded
    }

    /// Plans a move to a host on which the container VM violates fewer required rules, and no
    /// additional rule.
    pub fn repair(&mut self, id: ContainerId) -> MoveAttempt {
        let violated = self.projected.violated_by(id);
        let Some(first) = violated.first() else { return MoveAttempt::NotNeeded };
        let text = format!("rule {} ({}) is violated", first.name, first.spec.kind.name());
        let projected = self.projected.clone();
        let is_better = |group: &MoveGroup, target: &MoveTarget| {
            // `MoveTarget::violated` omits rule violations among VMs that migrate together. If
            // several VMs move, simulate the migration to find the rules that would still be
            // violated.
            let left: Vec<RuleId> =
                match group.ids().nth(1).map(|_| projected.after_moves(&target.moves)) {
                    Some(Ok(mut after)) => {
                        after.violated_by(id).iter().map(|rule| rule.id).collect()
                    }
                    Some(Err(_)) | None => target.violated.clone(),
                };
            left.len() < violated.len()
                && left.iter().all(|id| violated.iter().any(|rule| rule.id == *id))
        };
        let reason = MigrationReason::new(Cause::Rule, text);
        self.search(id, reason, |round, host| round.is_settled(host.id), is_better)
    }

    /// Plans a move to a host that the container VM's rules prefer.
    pub fn fail_back(&mut self, id: ContainerId) -> MoveAttempt {
        let Some((matched, current_penalty)) = misplacement(&self.projected, id) else {
            return MoveAttempt::NotNeeded;
        };
        // Consider only hosts that this VM's own rules prefer. If a host is better only for another
        // VM that moves with this VM, the search for that other VM finds it.
        let is_preferred = |round: &Self, host: &Host| {
            host_penalty(round.fleet, &matched, host) < current_penalty && round.is_settled(host.id)
        };
        let reason = MigrationReason::new(Cause::MoveBack, "its rules prefer that host");
        let is_better = |group: &MoveGroup, target: &MoveTarget| {
            let now = group.penalty();
            target.penalty.hosts < now.hosts && target.penalty.all <= now.all
        };
        self.search(id, reason, is_preferred, is_better)
    }

    /// Plans a move back to the host that the container VM left for maintenance.
    pub fn move_back(&mut self, id: ContainerId, home: HostId) -> MoveAttempt {
        let cluster = self.fleet.host(home).map(|home| home.cluster);
        if !cluster.is_some_and(|cluster| self.fleet.availability_policy(cluster).move_back) {
            return MoveAttempt::NotNeeded;
        }
        self.send(
            id,
            home,
            MigrationReason::new(
                Cause::MoveBack,
                "it returns to the host that it left for maintenance",
            ),
        )
    }

    /// Plans a move to the host `to`, unless the move would violate a required rule or worsen a
    /// preferred rule.
    pub fn send(&mut self, id: ContainerId, to: HostId, reason: MigrationReason) -> MoveAttempt {
        if self.host_of(id).is_none_or(|host| host == to) {
            return MoveAttempt::NotNeeded;
        }
        let is_no_worse =
            |group: &MoveGroup, target: &MoveTarget| target.penalty.is_within(group.penalty());
        self.search(id, reason, |round, host| host.id == to && round.is_settled(to), is_no_worse)
    }

    /// Plans a balancing move that may copy disks: to the cluster `to`, or with `disks` to another
    /// datastore. It worsens no preferred rule, and keeps the failover capacity of `to`.
    pub fn send_copying(
        &mut self,
        id: ContainerId,
        (to, disks): (ClusterId, Option<DiskMove>),
        reason: MigrationReason,
    ) -> MoveAttempt {
        let Some(from) = self.host_of(id).and_then(|host| self.fleet.host(host)) else {
            return MoveAttempt::NotNeeded;
        };
        if ![from.cluster, to].iter().all(|it| self.fleet.allows_automatic_moves(*it))
            || !self.can_start_migration(from.id)
        {
            return MoveAttempt::Deferred;
        }
        self.searches_left -= 1;
        let fleet = self.projected.clone();
        let Some(mut group) = MoveGroup::of(&fleet, id, MoveInitiator::Copying) else {
            return MoveAttempt::NotNeeded;
        };
        // A copy that has failed, for example by its timeout, would most likely fail again.
        if group.ids().any(|id| self.history.failure(id).is_some() || self.is_in_use(id)) {
            return MoveAttempt::InBackoff;
        }
        group.move_disks(disks);
        let hosts = hosts_in(&fleet, to).filter(|it| it.id != from.id && self.is_settled(it.id));
        let mut hosts: Vec<&Host> = hosts.collect();
        hosts.sort_by_cached_key(|it| {
            larger_share(fleet.load_of_host(it).charged, fleet.limit_of_host(it))
        });
        let (first, others) = hosts.split_at(hosts.len().min(FIRST_HOSTS));
        let now = group.penalty();
        let mut try_hosts = |hosts: &[&Host]| match group.targets_among(hosts.iter().copied(), None)
        {
            Ok(mut targets) => {
                targets.retain(|it| it.penalty.is_within(now));
                self.propose_best_target(&group, targets, reason.clone())
            }
            Err(rejection) => MoveAttempt::Stuck(rejection),
        };
        let attempt = try_hosts(first);
        if matches!(attempt, MoveAttempt::Stuck(_)) && !others.is_empty() {
            return try_hosts(others);
        }
        attempt
    }

    /// Plans the move of a stopped container VM's delta disk, within the clusters that reach it now.
    pub fn send_at_rest(&mut self, disks: DiskMove, reason: MigrationReason) -> Option<Vec<Move>> {
        let (fleet, vm) = (self.fleet, self.projected.container(disks.container)?);
        self.searches_left = self.searches_left.checked_sub(1)?;
        let from = vm.datastore?;
        let is_wanted = |host: &&Host| {
            host.facts.datastores.contains_key(&from)
                && vm.spec.demand.cluster.is_none_or(|pin| pin == host.cluster)
                && datastores_of_vm(vm).iter().all(|id| host.facts.datastores.contains_key(id))
        };
        let current = self.in_flight.as_ref().unwrap_or(&self.projected);
        let moves =
            move_at_rest(current, vm, Some(disks), fleet.hosts_at(disks.to).filter(is_wanted))
                .ok()?;
        let after = self.projected.after_moves_of_disks(&moves, Some(disks)).ok()?;
        if let Some(in_flight) = &mut self.in_flight {
            in_flight.project_migrations(&moves, Some(disks), reason).ok()?;
        }
        self.projected = after;
        Some(moves)
    }

    /// Returns the container VM's host after all running and proposed migrations.
    pub fn host_of(&self, id: ContainerId) -> Option<HostId> {
        self.projected.container(id)?.state.charged().map(|(host, _)| host)
    }

    /// Returns whether a move would interrupt a transfer or build on a system VM. Returns false
    /// once a drain of its host has waited `DRAIN_WAIT_MS`.
    pub fn is_in_use(&self, id: ContainerId) -> bool {
        let vm = self.fleet.container(id).filter(|vm| vm.is_in_use(self.now));
        vm.and_then(|vm| vm.state.charged()).is_some_and(|(host, _)| {
            self.fleet.drain_of(host).is_none_or(|it| self.now < later(it.since, DRAIN_WAIT_MS))
        })
    }

    /// Returns whether automatic moves may target the host: it is not in maintenance and has been
    /// connected for `SETTLED_MS`.
    pub fn is_settled(&self, host: HostId) -> bool {
        self.fleet.host(host).is_some_and(|host| match host.state {
            HostState::Connected { since } => {
                !host.maintenance && later(since, SETTLED_MS) <= self.now
            }
            HostState::Silent { .. } => false,
        })
    }

    /// Returns whether this planning pass has budget left for another target search, and the
    /// concurrency limits allow another migration on the host.
    pub fn can_start_migration(&self, host: HostId) -> bool {
        let within = |in_flight: &Fleet| {
            in_flight.host(host).is_some_and(|host| in_flight.may_start_migration_from(host))
        };
        self.searches_left > 0
            && !(self.is_cancelled)()
            && self.in_flight.as_ref().is_none_or(within)
    }

    /// Returns whether the cluster has a running or proposed migration.
    pub fn is_busy(&self, cluster: ClusterId) -> bool {
        self.in_flight.as_ref().unwrap_or(self.fleet).migrations().any(|one| one.cluster == cluster)
    }

    pub fn search(
        &mut self,
        id: ContainerId,
        reason: MigrationReason,
        is_wanted: impl Fn(&Self, &Host) -> bool,
        is_good: impl Fn(&MoveGroup, &MoveTarget) -> bool,
    ) -> MoveAttempt {
        let initiator = if reason.cause == Cause::Drain {
            MoveInitiator::Drain
        } else {
            MoveInitiator::Automatic
        };
        let Some(from) = self.host_of(id).and_then(|host| self.fleet.host(host)) else {
            return MoveAttempt::NotNeeded;
        };
        if self.history.backs_off(id, self.now) || self.is_in_use(id) {
            return MoveAttempt::InBackoff;
        }
        let is_barred = initiator == MoveInitiator::Automatic
            && !self.fleet.allows_automatic_moves(from.cluster);
        if is_barred || !self.can_start_migration(from.id) {
            return MoveAttempt::Deferred;
        }
        self.searches_left -= 1;
        let Some(mut group) = MoveGroup::of(&self.projected, id, initiator) else {
            return MoveAttempt::NotNeeded;
        };
        if group.ids().any(|id| self.history.backs_off(id, self.now) || self.is_in_use(id)) {
            return MoveAttempt::InBackoff;
        }
        let failed_target = self.history.failure(id).map(|failure| failure.to);
        let drain = self.fleet.cluster(from.cluster).and_then(|cluster| cluster.drain.as_ref());
        let targets = match drain.filter(|_| initiator == MoveInitiator::Drain) {
            Some(drain) => {
                group.targets_in_other_clusters(drain.to, drain.move_pinned, failed_target)
            }
            None => group.targets(|host| is_wanted(self, host), failed_target),
        };
        let attempt = match targets {
            Ok(mut targets) => {
                targets.retain(|target| is_good(&group, target));
                self.propose_best_target(&group, targets, reason.clone())
            }
            Err(rejection) => MoveAttempt::Stuck(rejection),
        };
        if initiator != MoveInitiator::Drain || !matches!(attempt, MoveAttempt::Stuck(_)) {
            return attempt;
        }
        let targets = group_move::targets(&self.projected, id, drain);
        let mut moves = targets.iter().take(1).flat_map(|target| &target.moves);
        if moves.any(|one| self.history.backs_off(one.container, self.now)) {
            return MoveAttempt::InBackoff;
        }
        match self.propose_best_target(&group, targets, reason) {
            MoveAttempt::Stuck(_) => attempt,
            other @ (MoveAttempt::Proposed
            | MoveAttempt::NotNeeded
            | MoveAttempt::Deferred
            | MoveAttempt::InBackoff) => other,
        }
    }

    pub fn propose_best_target(
        &mut self,
        group: &MoveGroup,
        targets: Vec<MoveTarget>,
        reason: MigrationReason,
    ) -> MoveAttempt {
        let (mut refused, mut awaited, disks) = (None, None, group.first().disk_move);
        for target in targets.into_iter().take(TRIES_MAX) {
            if awaited.is_some_and(|class| class != target.class()) {
                break;
            }
            let after = match self.projected.after_moves_of_disks(&target.moves, disks) {
                Ok(after) => after,
                Err(rejection) => {
                    refused = refused.or(Some(rejection));
                    continue;
                }
            };
            let is_stranded = |id| can_fail_over(&self.projected, id) && !can_fail_over(&after, id);
            if group.is_copying() && group.ids().any(is_stranded) {
                continue;
            }
            let mut in_flight = self.in_flight.clone();
            if in_flight.as_mut().is_some_and(|it| {
                it.project_migrations(&target.moves, disks, reason.clone()).is_err()
            }) {
                awaited = Some(target.class());
                continue;
            }
            // Check failover capacity only for the chosen host: the check costs as much as the rest
            // of the search.
            if (group.is_copying() || matches!(reason.cause, Cause::Balance | Cause::MoveBack))
                && let Err(why) = self.check_failover_capacity(&target)
            {
                return MoveAttempt::Stuck(immovable(&group.first().vm, why));
            }
            if (reason.cause == Cause::Balance || group.is_copying())
                && let Err(why) =
                    self.margins.check(&self.projected, &after, group.first().cluster, target.host)
            {
                return MoveAttempt::Stuck(immovable(&group.first().vm, why));
            }
            (self.projected, self.in_flight) = (after, in_flight);
            self.proposals.push(MoveProposal { moves: target.moves, reason });
            return MoveAttempt::Proposed;
        }
        if awaited.is_some() {
            return MoveAttempt::Deferred;
        }
        let nowhere =
            || immovable(&group.first().vm, MigrationBlocker::Nowhere(Explanation::default()));
        MoveAttempt::Stuck(refused.unwrap_or_else(nowhere))
    }

    /// Checks that the cluster still has its failover capacity after the moves.
    fn check_failover_capacity(&self, target: &MoveTarget) -> Result<(), MigrationBlocker> {
        let Some(host) = self.projected.host(target.host) else { return Ok(()) };
        let cluster = self.projected.cluster(host.cluster);
        if !cluster
            .is_some_and(|cluster| FailoverCapacity::is_needed_for(&cluster.policy.admission))
        {
            return Ok(());
        }
        let ids = target.moves.iter().map(|one| one.container);
        let without =
            self.projected.without(&ids.clone().map(Victim::ContainerVm).collect::<Vec<_>>());
        let mut failover = FailoverCapacity::of_clusters(&without, cluster.into_iter());
        let newcomers =
            ids.filter_map(|id| MemberSpec::of_container(self.projected.container(id)?));
        for (newcomer, ticket) in newcomers.zip(0..) {
            let refused =
                |refusal| MigrationBlocker::Refused { host: host.facts.name.clone(), refusal };
            failover.admit(&without, host, &newcomer).map_err(refused)?;
            failover.take(&without, host, ticket, &newcomer);
        }
        Ok(())
    }
}

/// Whether the blocker would keep the stopped task in its drained cluster too.
fn outlasts_stop(why: &MigrationBlocker) -> bool {
    use MigrationBlocker::{ClusterNotAllowed, PinnedToCluster};
    matches!(why, PinnedToCluster | ClusterNotAllowed { .. })
}

/// Whether more than one host reaches each of the container VM's disks.
fn can_fail_over(fleet: &Fleet, id: ContainerId) -> bool {
    let mut datastores = fleet.container(id).into_iter().flat_map(datastores_of_vm);
    datastores.all(|id| fleet.datastore(id).is_some_and(|it| it.hosts.len() > 1))
}

/// Returns a host's container VMs in drain order: by descending priority, then by descending memory
/// size, so that large VMs move while the most capacity is free. File servers go last, because a
/// container that is stopped for a cold migration still writes to its file server while it stops.
pub(super) fn in_drain_order(fleet: &Fleet, host: HostId) -> Vec<ContainerId> {
    let placed = fleet.placed_on(host).map(|vm| {
        let demand = &vm.spec.demand;
        let importance = Reverse((demand.priority, demand.memory_class()));
        (vm.spec.exported_volumes().next().is_some(), importance, vm.meta.created, vm.id)
    });
    let mut placed: Vec<_> = placed.collect();
    placed.sort_unstable();
    placed.into_iter().map(|(.., id)| id).collect()
}
