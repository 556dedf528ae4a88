//! Progress: in a settled cell, every container VM that should run is running, unless no host
//! admits it.

use crate::simulation::feature_mix::Violation;
use crate::simulation::feature_mix::cell::Cell;
use crate::simulation::feature_mix::oracle::services::{is_active, is_ready};
use crate::simulation::feature_mix::oracle::{
    CAPACITY, Oracle, Request, Verdict, is_connected, volumes,
};
use berth_model::availability::HaPolicy;
use berth_model::{ContainerVm, Host, Victim, VmState};
use berth_scheduler_core::fleet::Fleet;

pub fn check(cell: &Cell, oracle: &Oracle<'_>) -> Result<(), Violation> {
    let fleet = &*cell.fleet;
    for vm in fleet.containers() {
        let is_needed = vm.spec.mounted().into_keys().any(|volume| fleet.needs_file_server(volume));
        let should_run = match vm.task() {
            // `services` checks the tasks that have ended.
            Some(_) => is_active(vm) && vm.state.charged().is_some() && !vm.state.is_stopping(),
            None => cell.should_run.contains(&vm.id) || vm.is_system_vm() && is_needed,
        };
        let host = cell.host_of(vm.id).and_then(|id| fleet.host(id));
        let problem = match (&vm.state, host) {
            (_, Some(host)) if !is_connected(host) => {
                should_run.then(|| missed_failover(fleet, oracle, vm, host)).flatten()
            }
            (VmState::Running { stop: None, .. }, _) => None,
            (_, Some(_)) => Some("its start or stop does not finish".to_owned()),
            (VmState::Pending { refused } | VmState::Waiting { refused, .. }, _) => {
                cell.count("progress of refused VMs");
                let unexplained = refused.is_none().then(|| "no reason is recorded".to_owned());
                missed_placement(fleet, oracle, vm).or(unexplained)
            }
            (VmState::Removing { .. }, _) => None,
            (_, None) if is_frozen(fleet, vm) => None,
            (_, None) => should_run.then(|| "it should run".to_owned()),
        };
        if let Some(problem) = problem {
            return Err(format!("progress: {} is {}, but {problem}", vm.name, vm.state.name()));
        }
    }
    Ok(())
}

/// Whether the container VM waits for the end of a shutdown that is still going on.
fn is_frozen(fleet: &Fleet, vm: &ContainerVm) -> bool {
    fleet.drains().any(|(host, drain)| {
        drain.shutdown.is_some() && fleet.frozen_on(host).any(|id| id == vm.id)
    })
}

/// For a container VM that is still allocated on a dead host, describes a host to which it could
/// have failed over, if there is one.
fn missed_failover<'a>(
    fleet: &'a Fleet,
    oracle: &Oracle<'a>,
    vm: &'a ContainerVm,
    dead: &Host,
) -> Option<String> {
    let policy = HaPolicy::of(&vm.spec);
    if !policy.fails_over || fleet.migration_of(vm.id).is_some() {
        return None;
    }
    let oracle = oracle.without(&[Victim::ContainerVm(vm.id)]);
    let request = Request { lost_in: Some(dead.cluster), ..oracle.request(vm) };
    let is_delta_reachable = fleet.hosts().any(|host| {
        is_connected(host)
            && oracle.allows_cluster(&request, host.cluster)
            && request.cluster.is_none_or(|pinned| pinned == host.cluster)
            && request.datastores.iter().all(|id| host.facts.datastores.contains_key(id))
    });
    // A shared datastore that no host reaches is waited for, unless its whole cluster is lost.
    let sharing = || vm.datastore.into_iter().flat_map(|id| fleet.hosts_at(id));
    let is_away = sharing().count() > 1
        && !sharing().any(is_connected)
        && fleet.hosts_of(dead.cluster).any(is_connected);
    let may_replace = policy.delta_is_expendable && request.demand.datastore.is_none() && !is_away;
    let found = match may_replace && !is_delta_reachable {
        true => host_for_new_delta(fleet, &oracle, vm, &request),
        false => fleet.hosts().find(|host| oracle.starts(&request, host) == Verdict::Yes),
    };
    found.map(|host| format!("its host is dead and {} admits it", host.facts.name))
}

/// Describes a host or datastore that would admit a pending or waiting container VM.
fn missed_placement<'a>(
    fleet: &'a Fleet,
    oracle: &Oracle<'a>,
    vm: &'a ContainerVm,
) -> Option<String> {
    let oracle = oracle.without(&Vec::from_iter(vm.reservation.map(Victim::Reservation)));
    let request = oracle.request(vm);
    let admits = |host: &Host| Some(format!("{} admits it", host.facts.name));
    if vm.datastore.is_none() {
        return host_for_new_delta(fleet, &oracle, vm, &request).and_then(admits);
    }
    if fleet.file_servers_of(vm).any(|server| server.state.charged().is_none()) {
        return None;
    }
    if let Some(host) = fleet.hosts().find(|host| oracle.starts(&request, host) == Verdict::Yes) {
        return admits(host);
    }
    if oracle.has_empty_delta(vm)
        && let Some(host) = host_for_new_delta(fleet, &oracle, vm, &request)
    {
        return Some(format!("its delta disk is empty and {} admits it", host.facts.name));
    }
    let host = fleet.hosts().find(|host| can_preempt(fleet, &oracle, &request, host))?;
    Some(format!("it could preempt another on {}", host.facts.name))
}

/// Returns a host that admits the request with its delta disk on any suitable datastore.
pub fn host_for_new_delta<'a>(
    fleet: &'a Fleet,
    oracle: &Oracle<'a>,
    vm: &ContainerVm,
    request: &Request<'a>,
) -> Option<&'a Host> {
    let mut request = Request { datastores: volumes(vm).collect(), ..request.clone() };
    request.data.retain(|id| volumes(vm).any(|volume| volume == *id));
    fleet.hosts().find(|host| {
        let mut stores = host.facts.datastores.keys().filter_map(|id| fleet.datastore(*id));
        stores.any(|store| {
            let mut request = request.clone();
            request.datastores.push(store.id);
            oracle.takes_delta(&request, store) == Verdict::Yes
                && oracle.starts(&request, host) == Verdict::Yes
        })
    })
}

/// Returns whether the host refuses the request only for lack of capacity, and preempting one
/// lower-priority VM or reservation would free enough.
fn can_preempt<'a>(
    fleet: &Fleet,
    oracle: &Oracle<'a>,
    request: &Request<'a>,
    host: &'a Host,
) -> bool {
    let serves_files = |vm: &ContainerVm| {
        let mut users = vm.spec.exported_volumes().flat_map(|(id, _)| fleet.volume_users(id));
        let waits = |it: &ContainerVm| {
            matches!(it.state, VmState::Waiting { .. })
                && it.spec.demand.priority >= request.demand.priority
        };
        users.any(|it| it.id != vm.id && (it.state.charged().is_some() || waits(it)))
    };
    let is_protected = |victim: &Victim| match victim {
        // The planner considers only as many ready tasks as their service can spare.
        Victim::ContainerVm(id) => fleet
            .container(*id)
            .is_some_and(|vm| vm.is_system_vm() || serves_files(vm) || is_ready(fleet, vm)),
        Victim::Reservation(_) => false,
    };
    fleet.cluster(host.cluster).is_some_and(|cluster| cluster.policy.preemption)
        && oracle.starts(request, host) == Verdict::No(CAPACITY)
        && oracle.broken_rules(request, host).is_empty()
        && oracle.quota(request, host) == Verdict::Yes
        && oracle.lower_priority(request, host.id).into_iter().any(|victim| {
            !is_protected(&victim)
                && oracle.without(&[victim]).starts(request, host) == Verdict::Yes
        })
}
