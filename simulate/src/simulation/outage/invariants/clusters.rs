//! No start or migration enters a cluster that the endpoint may not use. A pinned container VM runs
//! only in its cluster, and only a migration changes the pin. A failover leaves its cluster only for
//! one of that cluster's failover clusters. Only an operator or a drain migrates between clusters.
//!
//! The check reads the stored policies, and not the rules that the fleet derives from them.

use super::super::layout::{FIRST_LOCAL, position};
use super::super::world::OutageContext;
use super::Step;
use super::rules::{chosen_host, source_of};
use berth_model::mobility::Cause;
use berth_model::rejection::QuotaKind;
use berth_model::{
    Change, ClusterId, CommandBody, ContainerVm, Filter, HostId, Rejection, VmState,
};
use berth_scheduler::Fleet;

pub fn check(step: &Step<'_>) -> Option<String> {
    step.after.containers().find_map(|vm| {
        let violation = pin_violation(step, vm).or_else(|| policy_violation(step, vm))?;
        Some(format!("{} {violation}", vm.name))
    })
}

/// Counts the situations that occur only in a cell with several clusters, so that a test can verify
/// that the simulation reached each of them.
pub fn count_situations(step: &Step<'_>, context: &mut OutageContext) {
    let Step { before, after, .. } = *step;
    if let Err(Rejection::QuotaExceeded { what: situation, .. }) = step.answer {
        let is_image = [QuotaKind::Images, QuotaKind::ImageBytes].contains(situation);
        let other =
            if *situation == QuotaKind::Networks { "network-quota" } else { "resource-quota" };
        context.record(if is_image { "image-quota" } else { other }, String::new);
    }
    if matches!(step.command.body, CommandBody::Relocate(_))
        && matches!(step.answer, Ok(Change::ContainerChanged { .. }))
    {
        context.record("relocated", String::new);
    }
    for one in after.migrations_ended_after(before.ended_migration_count()) {
        let has_moved = one.outcome().is_some_and(|outcome| outcome.why().is_none());
        if has_moved && cluster_of(after, one.from) != cluster_of(after, one.to) {
            let is_drain = one.reason.cause == Cause::Drain;
            let situation =
                if is_drain { "cross-cluster-drain" } else { "cross-cluster-migration" };
            context.record(situation, || one.name.clone());
        }
    }
    for vm in after.containers() {
        if waits_for_quota(vm) && !before.container(vm.id).is_some_and(waits_for_quota) {
            context.record("resource-quota", || vm.name.clone());
        }
        let Some(host) = chosen_host(step, vm) else { continue };
        let home = failed_cluster(before, vm).and_then(|id| before.cluster(id));
        let policy = after.endpoint(vm.endpoint()).map(|it| &it.policy);
        let situations = [
            ("pinned", vm.spec.demand.cluster.is_some()),
            ("cluster-limit", policy.is_some_and(|it| !it.clusters.is_empty())),
            ("local-delta", vm.datastore.is_some_and(|id| position(id) >= FIRST_LOCAL)),
            ("failover-limit", home.is_some_and(|home| home.failover_clusters.is_some())),
            ("cross-cluster-failover", home.is_some_and(|it| it.id != cluster_of(after, host))),
        ];
        for (situation, _) in situations.into_iter().filter(|(_, applies)| *applies) {
            context.record(situation, || vm.name.clone());
        }
    }
}

fn waits_for_quota(vm: &ContainerVm) -> bool {
    let VmState::Waiting { refused: Some(why), .. } = &vm.state else { return false };
    why.refused.contains_key(&Filter::Quota)
}

fn pin_violation(step: &Step<'_>, vm: &ContainerVm) -> Option<&'static str> {
    let pin = vm.spec.demand.cluster;
    let here = vm.state.charged().map(|(host, _)| cluster_of(step.after, host));
    if pin.zip(here).is_some_and(|(pin, here)| pin != here) {
        return Some("runs outside the cluster that it is pinned to");
    }
    let old = step.before.container(vm.id)?.spec.demand.cluster;
    let target = step.before.migration_of(vm.id).map(|one| cluster_of(step.before, one.to));
    let has_migrated = old.is_some() && pin.is_some() && pin == target && pin == here;
    (old != pin && !has_migrated).then_some("changed its pin without a migration")
}

fn policy_violation(step: &Step<'_>, vm: &ContainerVm) -> Option<&'static str> {
    let (fleet, to) = (step.before, cluster_of(step.after, chosen_host(step, vm)?));
    let allowed = &fleet.endpoint(vm.endpoint())?.policy.clusters;
    let stays = source_of(step, vm).is_some_and(|from| cluster_of(fleet, from) == to);
    if !allowed.is_empty() && !allowed.contains(&to) && !stays {
        return Some("was placed outside the clusters of its endpoint");
    }
    if let Some(migration) = step.after.migration_of(vm.id) {
        let may_leave = [Cause::Operator, Cause::Drain].contains(&migration.reason.cause);
        return (cluster_of(fleet, migration.from) != to && !may_leave)
            .then_some("migrates to another cluster without an operator or a drain");
    }
    let home = fleet.cluster(failed_cluster(fleet, vm)?)?;
    let is_allowed = home.id == to || home.failover_clusters.as_ref()?.contains(&to);
    (!is_allowed).then_some("failed over to a cluster that the policy excludes")
}

/// Returns the cluster of the failed host, if the container VM is failing over.
fn failed_cluster(fleet: &Fleet, vm: &ContainerVm) -> Option<ClusterId> {
    fleet.casualty(vm.id).map(|(incident, _)| cluster_of(fleet, incident.host))
}

fn cluster_of(fleet: &Fleet, host: HostId) -> ClusterId {
    fleet.host(host).expect("the simulation removes no host").cluster
}
