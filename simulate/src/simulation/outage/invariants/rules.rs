//! No start or restart chooses a host that violates a required rule, and no migration makes a
//! violation worse. A migrating container VM counts on both its source and its target, and VMs that
//! move together count on their targets. The check counts by brute force, independently of the
//! fleet's code.

use super::super::fixture;
use super::Step;
use crate::cell::ENDPOINT;
use berth_model::{ContainerVm, HostId, RuleKind, RuleSpec, Scope, Strength};

pub fn check(step: &Step<'_>) -> Option<String> {
    // Check only the first tenant's VMs, because only that tenant has placement rules.
    let mut arrivals =
        step.after.containers_of(ENDPOINT).filter_map(|vm| Some((vm, chosen_host(step, vm)?)));
    arrivals.find_map(|(vm, host)| {
        let late = Some(fixture::late_rule())
            .filter(|late| step.before.rules().any(|rule| rule.id == late.id));
        let mut rules = fixture::rules().into_iter().chain(late);
        let rule = rules.find(|rule| {
            let limit = tolerated(step, &rule.spec, vm);
            // VMs that migrate in one command are checked as if they arrived one by one, starting
            // with the VM that has the fewest rule violations on its source host. Ignore the VMs
            // that would arrive after `vm`.
            let is_later = |other: &ContainerVm| {
                chosen_host(step, other).is_some() && tolerated(step, &rule.spec, other) > limit
            };
            violations(step, &rule.spec, vm, host, &is_later) > limit
        })?;
        Some(format!("{} was placed on {host} against the rule {}", vm.name, rule.name))
    })
}

/// Returns the host that this command chose for `vm`, if any.
pub fn chosen_host(step: &Step<'_>, vm: &ContainerVm) -> Option<HostId> {
    let (host, _) = vm.state.charged()?;
    if step.before.container(vm.id).is_none_or(|before| before.epoch != vm.epoch) {
        // When a cold migration restarts the VM on its target, this command chose no host: the
        // target was chosen when the migration started.
        let arrives = step.before.migration_of(vm.id).is_some_and(|it| it.to == host);
        return (!arrives).then_some(host);
    }
    let migration = step.after.migration_of(vm.id)?;
    step.before.migration_of(vm.id).is_none().then_some(migration.to)
}

/// Returns the source host of `vm`, if it is migrating.
pub fn source_of(step: &Step<'_>, vm: &ContainerVm) -> Option<HostId> {
    step.after.migration_of(vm.id).map(|migration| migration.from)
}

/// Returns how many violations of `rule` a migrating container VM has on its source host, and may
/// therefore also have on its target. VMs that are also leaving the source host are not counted.
fn tolerated(step: &Step<'_>, rule: &RuleSpec, vm: &ContainerVm) -> usize {
    source_of(step, vm).map_or(0, |from| {
        violations(step, rule, vm, from, &|other| source_of(step, other) == Some(from))
    })
}

fn places(step: &Step<'_>, vm: &ContainerVm) -> Vec<HostId> {
    let ends = [
        vm.state.charged().map(|(host, _)| host),
        step.after.migration_of(vm.id).map(|one| one.to),
    ];
    chosen_host(step, vm).map_or_else(|| ends.into_iter().flatten().collect(), |host| vec![host])
}

/// Counts the violations of `rule` if `vm` were on `host`. Covers only the kinds of rules that this
/// simulation creates. Anti-affinity rules do not count the `ignored` VMs.
fn violations(
    step: &Step<'_>,
    rule: &RuleSpec,
    vm: &ContainerVm,
    host: HostId,
    ignored: &dyn Fn(&ContainerVm) -> bool,
) -> usize {
    if rule.strength != Strength::Required || !rule.selector.matches(vm.labels()) {
        return 0;
    }
    let facts = |id| step.after.host(id).map(|host| &host.facts);
    let is_near = |other: &HostId| match rule.kind.scope() {
        Some(Scope::Domain(_)) => {
            facts(*other).map(|it| &it.supply.domain) == facts(host).map(|it| &it.supply.domain)
        }
        Some(Scope::Host | Scope::Cluster | Scope::Datastore) | None => *other == host,
    };
    let others = step
        .after
        .containers_of(ENDPOINT)
        .filter(|other| other.id != vm.id && rule.selector.matches(other.labels()))
        .filter(|other| matches!(rule.kind, RuleKind::Together { .. }) || !ignored(other));
    let others: Vec<_> =
        others.map(|other| places(step, other)).filter(|places| !places.is_empty()).collect();
    let near = others.iter().filter(|places| places.iter().any(is_near)).count();
    match &rule.kind {
        RuleKind::Apart { .. } => near,
        RuleKind::AtMost { count, .. } => (near + 1).saturating_sub(*count as usize),
        RuleKind::Together { .. } => usize::from(near == 0 && !others.is_empty()),
        RuleKind::Hosts { within, .. } => {
            usize::from(!facts(host).is_some_and(|it| within.names.contains(&it.name)))
        }
        RuleKind::Spread { .. }
        | RuleKind::Near { .. }
        | RuleKind::Away { .. }
        | RuleKind::Datastores { .. } => 0,
    }
}
