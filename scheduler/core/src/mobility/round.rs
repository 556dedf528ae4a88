//! One planning pass: the required moves, each for one container VM, and the fleet copies that
//! include earlier decisions.
//!
//! Guarantees: a move is proposed only if it is admitted both now (with capacity held on both hosts
//! and within the limits) and after all migrations have finished. A move that must wait for the
//! first condition does not take a worse host instead.

use super::history::MigrationHistory;
use super::move_group::{MoveGroup, MoveInitiator, MoveTarget, host_penalty};
use super::violations::misplacement;
use super::{group_move, later};
use crate::fleet::{Fleet, immovable};
use crate::placement::failover_capacity::{FailoverCapacity, MemberSpec};
use berth_model::mobility::{Cause, MigrationBlocker, MigrationReason, Move};
use berth_model::system_vm::DRAIN_WAIT_MS;
use berth_model::{
    ClusterId, CommandBody, ContainerId, Explanation, Host, HostId, HostState, Rejection, RuleId,
    Timestamp, Victim,
};
use std::cmp::Reverse;

/// Nothing goes unasked to a host that has been heard for less: it may be gone again in a moment.
const SETTLED_MS: u64 = 10_000;
/// Hosts about which the fleet is asked in one search, once they have passed the screen.
const TRIES_MAX: usize = 32;

/// Moves that start together.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MoveProposal {
    pub moves: Vec<Move>,
    pub reason: MigrationReason,
}

/// The result of trying to plan one required move.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum MoveAttempt {
    Begun,
    /// There is nothing to do about it.
    Needless,
    /// For a limit, for room that is being left, or for the next pass.
    Waits,
    /// It or a companion is in use, or its last migration failed a short time ago.
    BacksOff,
    Stuck(Rejection),
}

pub(super) struct Round<'a> {
    pub fleet: &'a Fleet,
    pub record: &'a MigrationHistory,
    pub now: Timestamp,
    /// When all that is under way or proposed has arrived.
    pub ahead: Fleet,
    /// With what is proposed just begun; `None` where nobody asks when a move could begin.
    begun: Option<Fleet>,
    pub proposals: Vec<MoveProposal>,
    pub searches_left: u32,
}

impl MoveProposal {
    pub fn command(&self) -> CommandBody {
        CommandBody::Migrate { moves: self.moves.clone(), reason: self.reason.clone() }
    }
}

impl<'a> Round<'a> {
    /// For what is to begin now.
    pub fn within_limits(
        fleet: &'a Fleet,
        record: &'a MigrationHistory,
        now: Timestamp,
        most: u32,
    ) -> Self {
        Round { begun: Some(fleet.clone()), ..Round::sooner_or_later(fleet, record, now, most) }
    }

    /// For what would be done, one move after the other. `most` bounds the searches.
    pub fn sooner_or_later(
        fleet: &'a Fleet,
        record: &'a MigrationHistory,
        now: Timestamp,
        most: u32,
    ) -> Self {
        let (ahead, proposals) = (fleet.settled(), Vec::new());
        Round { fleet, record, now, ahead, begun: None, proposals, searches_left: most }
    }

    /// Off a host that is drained.
    pub fn drain(&mut self, id: ContainerId, host: HostId) -> MoveAttempt {
        if self.host_of(id) != Some(host) {
            return MoveAttempt::Needless;
        }
        let name = self.fleet.host(host).map_or("", |host| host.facts.name.as_str());
        let reason = MigrationReason::new(Cause::Drain, format!("{name} is being drained"));
        self.search(id, reason, |_, other| other.id != host, |_, _| true)
    }

    /// To a host on which it violates fewer required rules, and no new one.
    pub fn repair(&mut self, id: ContainerId) -> MoveAttempt {
        let violated = self.ahead.violated_by(id);
        let Some(first) = violated.first() else { return MoveAttempt::Needless };
        let text = format!("rule {} ({}) is violated", first.name, first.spec.kind.name());
        let ahead = self.ahead.clone();
        let is_better = |group: &MoveGroup, target: &MoveTarget| {
            // A target does not count the violations among the members of a group.
            let left: Vec<RuleId> =
                match group.ids().nth(1).map(|_| ahead.after_moves(&target.moves)) {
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

    /// To a host that its rules prefer.
    pub fn fail_back(&mut self, id: ContainerId) -> MoveAttempt {
        let Some((matched, here)) = misplacement(&self.ahead, id) else {
            return MoveAttempt::Needless;
        };
        // A host that is better only for a companion is found by that one's search.
        let is_preferred = |round: &Self, host: &Host| {
            host_penalty(round.fleet, &matched, host) < here && round.is_settled(host.id)
        };
        let reason = MigrationReason::new(Cause::MoveBack, "its rules prefer that host");
        let is_better = |party: &MoveGroup, target: &MoveTarget| {
            let now = party.penalty();
            target.penalty.hosts < now.hosts && target.penalty.all <= now.all
        };
        self.search(id, reason, is_preferred, is_better)
    }

    /// To the host that it left for a maintenance.
    pub fn move_back(&mut self, id: ContainerId, home: HostId) -> MoveAttempt {
        let cluster = self.fleet.host(home).map(|home| home.cluster);
        if !cluster.is_some_and(|cluster| self.fleet.availability_policy(cluster).move_back) {
            return MoveAttempt::Needless;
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

    /// To this host, unless a rule of either strength is against that.
    pub fn send(&mut self, id: ContainerId, to: HostId, reason: MigrationReason) -> MoveAttempt {
        if self.host_of(id).is_none_or(|host| host == to) {
            return MoveAttempt::Needless;
        }
        let is_no_worse = |party: &MoveGroup, target: &MoveTarget| {
            let now = party.penalty();
            target.penalty.hosts <= now.hosts && target.penalty.all <= now.all
        };
        self.search(id, reason, |round, host| host.id == to && round.is_settled(to), is_no_worse)
    }

    /// Where it will be.
    pub fn host_of(&self, id: ContainerId) -> Option<HostId> {
        self.ahead.container(id)?.state.charged().map(|(host, _)| host)
    }

    /// Whether a move would break a transfer or a build, and no drain has waited too long for that.
    pub fn is_in_use(&self, id: ContainerId) -> bool {
        let vm = self.fleet.container(id).filter(|vm| vm.is_in_use(self.now));
        vm.and_then(|vm| vm.state.charged()).is_some_and(|(host, _)| {
            self.fleet.drain_of(host).is_none_or(|it| self.now < later(it.since, DRAIN_WAIT_MS))
        })
    }

    /// Whether things may go there that nobody asked for.
    pub fn is_settled(&self, host: HostId) -> bool {
        self.fleet.host(host).is_some_and(|host| match host.state {
            HostState::Connected { since } => {
                !host.maintenance && later(since, SETTLED_MS) <= self.now
            }
            HostState::Silent { .. } => false,
        })
    }

    /// Whether this pass can still have anything leave the host.
    pub fn has_turn(&self, host: HostId) -> bool {
        let within = |begun: &Fleet| begun.host(host).is_some_and(|host| begun.has_turn(host));
        self.searches_left > 0 && self.begun.as_ref().is_none_or(within)
    }

    /// Whether anything is under way in the cluster, or proposed.
    pub fn is_busy(&self, cluster: ClusterId) -> bool {
        self.begun.as_ref().unwrap_or(self.fleet).migrations().any(|one| one.cluster == cluster)
    }

    fn search(
        &mut self,
        id: ContainerId,
        reason: MigrationReason,
        is_wanted: impl Fn(&Self, &Host) -> bool,
        is_good: impl Fn(&MoveGroup, &MoveTarget) -> bool,
    ) -> MoveAttempt {
        let licence = if reason.cause == Cause::Drain {
            MoveInitiator::Drain
        } else {
            MoveInitiator::Unasked
        };
        let Some(from) = self.host_of(id).and_then(|host| self.fleet.host(host)) else {
            return MoveAttempt::Needless;
        };
        if self.record.backs_off(id, self.now) || self.is_in_use(id) {
            return MoveAttempt::BacksOff;
        }
        let is_barred =
            licence == MoveInitiator::Unasked && !self.fleet.moves_unasked(from.cluster);
        if is_barred || !self.has_turn(from.id) {
            return MoveAttempt::Waits;
        }
        self.searches_left -= 1;
        let Some(mut party) = MoveGroup::of(&self.ahead, id, licence) else {
            return MoveAttempt::Needless;
        };
        if party.ids().any(|id| self.record.backs_off(id, self.now) || self.is_in_use(id)) {
            return MoveAttempt::BacksOff;
        }
        let shunned = self.record.failure(id).map(|failure| failure.to);
        let drain = self.fleet.cluster(from.cluster).and_then(|cluster| cluster.drain.as_ref());
        let targets = match drain.filter(|_| licence == MoveInitiator::Drain) {
            Some(drain) => party.targets_abroad(drain.to, drain.move_pinned, shunned),
            None => party.targets(|host| is_wanted(self, host), shunned),
        };
        let attempt = match targets {
            Ok(mut targets) => {
                targets.retain(|target| is_good(&party, target));
                self.offer(&party, targets, reason.clone())
            }
            Err(rejection) => MoveAttempt::Stuck(rejection),
        };
        if licence != MoveInitiator::Drain || !matches!(attempt, MoveAttempt::Stuck(_)) {
            return attempt;
        }
        let targets = group_move::targets(&self.ahead, id, drain);
        let mut moves = targets.iter().take(1).flat_map(|target| &target.moves);
        if moves.any(|one| self.record.backs_off(one.container, self.now)) {
            return MoveAttempt::BacksOff;
        }
        match self.offer(&party, targets, reason) {
            MoveAttempt::Stuck(_) => attempt,
            other @ (MoveAttempt::Begun
            | MoveAttempt::Needless
            | MoveAttempt::Waits
            | MoveAttempt::BacksOff) => other,
        }
    }

    fn offer(
        &mut self,
        party: &MoveGroup,
        targets: Vec<MoveTarget>,
        reason: MigrationReason,
    ) -> MoveAttempt {
        let (mut refused, mut awaited) = (None, None);
        for target in targets.into_iter().take(TRIES_MAX) {
            if awaited.is_some_and(|class| class != target.class()) {
                break;
            }
            let after = match self.ahead.after_moves(&target.moves) {
                Ok(after) => after,
                Err(rejection) => {
                    refused = refused.or(Some(rejection));
                    continue;
                }
            };
            let mut begun = self.begun.clone();
            if begun
                .as_mut()
                .is_some_and(|it| it.project_begun(&target.moves, reason.clone()).is_err())
            {
                awaited = Some(target.class());
                continue;
            }
            // Asked of one host only: it takes as long as all else together.
            if matches!(reason.cause, Cause::Balance | Cause::MoveBack)
                && let Err(why) = self.keeps_failover(&target)
            {
                return MoveAttempt::Stuck(immovable(&party.first().vm, why));
            }
            (self.ahead, self.begun) = (after, begun);
            self.proposals.push(MoveProposal { moves: target.moves, reason });
            return MoveAttempt::Begun;
        }
        if awaited.is_some() {
            return MoveAttempt::Waits;
        }
        let nowhere =
            || immovable(&party.first().vm, MigrationBlocker::Nowhere(Explanation::default()));
        MoveAttempt::Stuck(refused.unwrap_or_else(nowhere))
    }

    /// Whether what the cluster keeps for the loss of hosts is still there afterwards.
    fn keeps_failover(&self, target: &MoveTarget) -> Result<(), MigrationBlocker> {
        let Some(host) = self.ahead.host(target.host) else { return Ok(()) };
        let cluster = self.ahead.cluster(host.cluster);
        if !cluster.is_some_and(|cluster| FailoverCapacity::is_asked(&cluster.policy.admission)) {
            return Ok(());
        }
        let ids = target.moves.iter().map(|one| one.container);
        let without = self.ahead.without(&ids.clone().map(Victim::ContainerVm).collect::<Vec<_>>());
        let mut keeping = FailoverCapacity::of(&without);
        let newcomers = ids.filter_map(|id| MemberSpec::of_container(self.ahead.container(id)?));
        for (newcomer, ticket) in newcomers.zip(0..) {
            let refused =
                |refusal| MigrationBlocker::Refused { host: host.facts.name.clone(), refusal };
            keeping.admit(&without, host, &newcomer).map_err(refused)?;
            keeping.take(&without, host, ticket, &newcomer);
        }
        Ok(())
    }
}

/// The more important first, and of those the larger, while there is most room. File servers go last,
/// because a client that moves cold writes to them while it stops.
pub(super) fn in_drain_order(fleet: &Fleet, host: HostId) -> Vec<ContainerId> {
    let placed = fleet.placed_on(host).map(|vm| {
        let demand = &vm.spec.demand;
        let importance = Reverse((demand.priority, demand.memory_class()));
        (vm.spec.is_file_server(), importance, vm.meta.created, vm.id)
    });
    let mut placed: Vec<_> = placed.collect();
    placed.sort_unstable();
    placed.into_iter().map(|(.., id)| id).collect()
}
