//! No start, restart or migration chooses a host against a required rule. One that is on its way counts at both of
//! its ends; those that set out together count where they go. It is found by plain counting, not as the fleet does it.

use super::super::fixture;
use super::Step;
use crate::cell::ENDPOINT;
use berth_model::{ContainerVm, HostId, RuleKind, RuleSpec, Scope, Strength};

pub fn check(step: &Step<'_>) -> Option<String> {
    // The rules are those of the first tenant.
    let mut arrivals =
        step.after.containers_of(ENDPOINT).filter_map(|vm| Some((vm, chosen(step, vm)?)));
    arrivals.find_map(|(vm, host)| {
        let late = Some(fixture::late_rule())
            .filter(|late| step.before.rules().any(|rule| rule.id == late.id));
        let mut rules = fixture::rules().into_iter().chain(late);
        let rule = rules.find(|rule| is_against(step, &rule.spec, vm, host))?;
        Some(format!("{} was placed on {host} against the rule {}", vm.name, rule.name))
    })
}

/// The host that this command has chosen for it.
pub fn chosen(step: &Step<'_>, vm: &ContainerVm) -> Option<HostId> {
    let (host, _) = vm.state.charged()?;
    if step.before.container(vm.id).is_none_or(|before| before.epoch != vm.epoch) {
        return Some(host);
    }
    let migration = step.after.migration_of(vm.id)?;
    step.before.migration_of(vm.id).is_none().then_some(migration.to)
}

fn places(step: &Step<'_>, vm: &ContainerVm) -> Vec<HostId> {
    let ends = [
        vm.state.charged().map(|(host, _)| host),
        step.after.migration_of(vm.id).map(|one| one.to),
    ];
    chosen(step, vm).map_or_else(|| ends.into_iter().flatten().collect(), |host| vec![host])
}

/// Covers only the kinds of rules that this simulation creates.
fn is_against(step: &Step<'_>, rule: &RuleSpec, vm: &ContainerVm, host: HostId) -> bool {
    if rule.strength != Strength::Required || !rule.selector.matches(vm.labels()) {
        return false;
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
        .filter(|other| other.id != vm.id && rule.selector.matches(other.labels()));
    let others: Vec<_> =
        others.map(|other| places(step, other)).filter(|places| !places.is_empty()).collect();
    let near = others.iter().filter(|places| places.iter().any(is_near)).count();
    match &rule.kind {
        RuleKind::Apart { .. } => near > 0,
        RuleKind::AtMost { count, .. } => near >= *count as usize,
        RuleKind::Together { .. } => near == 0 && !others.is_empty(),
        RuleKind::Hosts { within, .. } => {
            !facts(host).is_some_and(|it| within.names.contains(&it.name))
        }
        RuleKind::Spread { .. }
        | RuleKind::Near { .. }
        | RuleKind::Away { .. }
        | RuleKind::Datastores { .. } => false,
    }
}
