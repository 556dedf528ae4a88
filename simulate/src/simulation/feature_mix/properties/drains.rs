//! Progress of drains: once the cell is in a steady state, each container VM on a drained host must
//! have a valid reason why it cannot move (a blocker).

use crate::simulation::feature_mix::Violation;
use crate::simulation::feature_mix::cell::Cell;
use crate::simulation::feature_mix::oracle::services::{is_ready, may_stop};
use crate::simulation::feature_mix::oracle::{Oracle, Request, Verdict, is_connected};
use berth_model::availability::{HaPolicy, Mobility};
use berth_model::mobility::MigrationBlocker;
use berth_model::{ContainerVm, Host, Rejection, Timestamp, Victim, VmState};
use berth_scheduler_core::fleet::Fleet;
use berth_scheduler_core::mobility::{Leaving, drain_status};

pub fn check<'a>(cell: &'a Cell, oracle: &Oracle<'a>) -> Result<(), Violation> {
    let fleet = &*cell.fleet;
    let drained = fleet.drains().filter_map(|(id, _)| fleet.host(id));
    for host in drained.filter(|host| is_connected(host)) {
        let status = drain_status(fleet, host.id, Timestamp(cell.now));
        for (id, leaving) in status.into_iter().flat_map(|status| status.left) {
            let Some(vm) = fleet.container(id) else { continue };
            cell.count("blockers of drains");
            let blocked = format!("progress: {} stays on {}", vm.name, host.facts.name);
            if !is_valid_blocker(fleet, &leaving) {
                return Err(format!("{blocked} without a lasting reason: {leaving:?}"));
            }
            if let Some(to) = fleet.hosts().find(|to| can_leave(fleet, oracle, vm, host, to)) {
                return Err(format!("{blocked}, but {} admits it: {leaving:?}", to.facts.name));
            }
        }
    }
    Ok(())
}

/// Returns whether the reported reason why a VM cannot leave a draining host is valid: the reason
/// must not be transient, and any label or pin that it cites must exist.
fn is_valid_blocker(fleet: &Fleet, leaving: &Leaving) -> bool {
    let Leaving::Held(Rejection::Immovable { container, why }) = leaving else { return false };
    let Some(vm) = fleet.containers().find(|vm| vm.name == *container) else { return false };
    #[expect(clippy::wildcard_enum_match_arm, reason = "the other blockers depend on the target")]
    match **why {
        MigrationBlocker::Never => HaPolicy::of(&vm.spec).mobility == Mobility::Never,
        MigrationBlocker::Pinned => vm.spec.demand.host.is_some(),
        MigrationBlocker::PinnedToCluster => vm.spec.demand.cluster.is_some(),
        MigrationBlocker::MinimumReady { .. } => {
            is_ready(fleet, vm) && (!may_stop(fleet, vm) || fleet.companions(vm.id).len() > 1)
        }
        MigrationBlocker::Limit { .. }
        | MigrationBlocker::Moving
        | MigrationBlocker::Starting
        | MigrationBlocker::Disarmed => false,
        _ => true,
    }
}

/// Returns whether the drain may move the container VM to `to`, alone or with all VMs that affinity
/// rules bind to it.
fn can_leave<'a>(
    fleet: &'a Fleet,
    oracle: &Oracle<'a>,
    vm: &'a ContainerVm,
    from: &'a Host,
    to: &'a Host,
) -> bool {
    let drain = fleet.cluster(from.cluster).and_then(|cluster| cluster.drain.as_ref());
    let is_target = match drain {
        Some(drain) => to.cluster != from.cluster && drain.to.is_none_or(|id| id == to.cluster),
        None => to.cluster == from.cluster,
    };
    let overrides_pins = drain.is_some_and(|drain| drain.move_pinned);
    let mut group: Vec<(Request<'a>, &Host)> = Vec::new();
    let (mut next, mut leaves_reservation) = (vec![vm.id], false);
    while let Some(vm) = next.pop().and_then(|id| fleet.container(id)) {
        if group.iter().any(|(member, _)| member.id == vm.id) {
            continue;
        }
        let VmState::Running { host, .. } = vm.state else { return false };
        let is_movable = |it: &&Host| is_connected(it) && it.cluster == from.cluster;
        let Some(source) = fleet.host(host).filter(is_movable) else { return false };
        if !is_target || HaPolicy::of(&vm.spec).mobility == Mobility::Never {
            return false;
        }
        // The oracle does not add up the replicas that several cold moves of a group would stop.
        let is_cold = HaPolicy::of(&vm.spec).mobility == Mobility::Cold;
        if is_cold && is_ready(fleet, vm) && !(group.is_empty() && may_stop(fleet, vm)) {
            return false;
        }
        let mut request = oracle.request(vm);
        request.cluster = request.cluster.filter(|_| !overrides_pins);
        for partner in oracle.partners(&request, source, to) {
            match partner {
                Victim::ContainerVm(id) => next.push(id),
                Victim::Reservation(_) => leaves_reservation = true,
            }
        }
        group.push((request, source));
    }
    if let [(request, _)] = &group[..] {
        let others = oracle.without(&[Victim::ContainerVm(vm.id)]);
        return others.moves(request, from, to) == Verdict::Yes;
    }
    // The oracle does not choose NUMA nodes, so it cannot judge a group with several NUMA-bound
    // VMs.
    let bound = group.iter().filter(|(request, _)| request.demand.numa.is_some()).count();
    let ids: Vec<Victim> = group.iter().map(|(it, _)| Victim::ContainerVm(it.id)).collect();
    let arrived = group.iter().fold(oracle.without(&ids), |oracle, (it, _)| oracle.with(it, to));
    // The VMs cannot leave if an affinity rule binds them to a reservation that would stay behind,
    // because a reservation cannot migrate.
    !leaves_reservation
        && bound < 2
        && group.iter().zip(&ids).all(|((request, source), id)| {
            let others = arrived.without(&[*id]);
            others.broken_rules(request, to).is_empty()
                && others.moves(request, source, to) == Verdict::Yes
        })
}
