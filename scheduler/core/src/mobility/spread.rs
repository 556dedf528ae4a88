//! Restores the spread of a service's replicas by live migration.

use super::cluster_moves::takes_part;
use super::move_group::{MoveGroup, MoveInitiator, MoveTarget};
use super::round::{MoveAttempt, Round};
use crate::fleet::Fleet;
use berth_model::availability::BalancingMode;
use berth_model::mobility::{Cause, MigrationMode, MigrationReason, Move};
use berth_model::{ContainerId, Host, HostId, Scope};
use std::collections::{BTreeMap, BTreeSet};

impl Round<'_> {
    /// Plans the migration of a task that spreads its service's replicas better.
    pub fn spread(&mut self, id: ContainerId) -> MoveAttempt {
        if self.searches_left == 0 {
            return MoveAttempt::Deferred;
        }
        if !self.projected.is_crowded(id) {
            return MoveAttempt::NotNeeded;
        }
        let reason = MigrationReason::new(Cause::MoveBack, "its service prefers a wider spread");
        let attempt =
            self.search(id, reason.clone(), |round, host| round.is_settled(host.id), is_better);
        if !matches!(attempt, MoveAttempt::Stuck(_)) {
            return attempt;
        }
        // Apply allows no move back into another cluster.
        self.spread_over_clusters(id, MigrationReason { cause: Cause::Rule, ..reason })
            .unwrap_or(attempt)
    }

    fn spread_over_clusters(
        &mut self,
        id: ContainerId,
        reason: MigrationReason,
    ) -> Option<MoveAttempt> {
        let hosts = emptier_elsewhere(&self.projected, id).filter(|it| !it.is_empty())?;
        let group = MoveGroup::of(&self.projected, id, MoveInitiator::Copying)?;
        let hosts = hosts.iter().filter_map(|id| self.projected.host(*id));
        let hosts = hosts.filter(|it| self.is_settled(it.id));
        let mut targets = group.targets_among(hosts, None).ok()?;
        targets.retain(|target| is_better(&group, target));
        Some(self.propose_best_target(&group, targets, reason))
    }
}

/// A task with companions stays, because the penalty of a group does not count its members against each other.
fn is_better(group: &MoveGroup, target: &MoveTarget) -> bool {
    let now = group.penalty();
    matches!(target.moves[..], [Move { manner: MigrationMode::Live, .. }])
        && group.ids().count() == 1
        && target.penalty.spread < now.spread
        && target.penalty.is_within(now)
}

/// Returns the hosts of other clusters that would even out the clusters or fault domains of the task's service.
/// The spread over hosts alone is not worth a copy of its disks.
fn emptier_elsewhere(fleet: &Fleet, id: ContainerId) -> Option<BTreeSet<HostId>> {
    let vm = fleet.container(id)?;
    let (service, own) = (fleet.service(vm.task()?.service)?, fleet.host(vm.state.charged()?.0)?);
    let is_open =
        |id| fleet.cluster(id).is_some_and(|it| takes_part(fleet, it, BalancingMode::Advise));
    let mut found = is_open(own.cluster).then(BTreeSet::new)?;
    for scope in service.spec.template.placement.spread.iter().filter(|it| **it != Scope::Host) {
        let mut counts = BTreeMap::<_, u32>::new();
        for host in fleet.tasks_of(service.id).filter_map(|it| fleet.host(it.state.charged()?.0)) {
            *counts.entry(fleet.bucket(host, scope)).or_default() += 1;
        }
        let count = |host: &Host| counts.get(&fleet.bucket(host, scope)).copied().unwrap_or(0);
        let others = fleet.hosts_allowed(vm.endpoint()).filter(|it| it.cluster != own.cluster);
        found.extend(
            others.filter(|it| count(it) + 1 < count(own) && is_open(it.cluster)).map(|it| it.id),
        );
    }
    Some(found)
}
