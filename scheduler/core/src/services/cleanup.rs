//! Stops and removes the tasks that have left their slots.
//!
//! The latest failed tasks are kept for their logs, unless they are in the way of other work.

use super::slot::{TaskVm, is_live};
use crate::fleet::Fleet;
use berth_model::service::{Service, ServiceStep, TaskPhase};
use berth_model::{ContainerVm, Timestamp, Usage, VmState};
use std::cmp::Reverse;

/// The number of failed tasks that a service keeps, and for how long.
const HISTORY_MAX: usize = 5;
const HISTORY_MS: u64 = 24 * 3600 * 1000;

pub(super) fn steps(
    fleet: &Fleet,
    service: Option<&Service>,
    tasks: &[TaskVm<'_>],
    now: Timestamp,
) -> Vec<ServiceStep> {
    // Failed tasks may hold the addresses or the disk space that a new task lacks.
    let keeps_history = service.is_some_and(|service| !super::cannot_create(service))
        && !tasks.iter().any(|it| matches!(it.vm.state, VmState::Pending { refused: Some(_) }));
    let (mut steps, mut history) = (Vec::new(), Vec::new());
    for &TaskVm { vm, task } in tasks.iter().filter(|it| it.task.phase != TaskPhase::Active) {
        if matches!(vm.state, VmState::Removing { .. }) || vm.state.is_stopping() {
            continue;
        }
        if is_live(vm) {
            steps.push(ServiceStep::Retire(vm.id));
        } else if let VmState::Exited { finished_at, .. } = vm.state
            && keeps_history
            && task.phase == TaskPhase::Failed
            && now.0 < finished_at.0.saturating_add(HISTORY_MS)
            && !is_in_drained_cluster(fleet, vm)
            && !holds_needed_address(fleet, vm)
        {
            history.push((Reverse(finished_at), vm.id));
        } else {
            steps.push(ServiceStep::Remove(vm.id));
        }
    }
    history.sort_unstable();
    let kept = service.filter(|_| !history.is_empty()).map_or(0, |it| room_for_history(fleet, it));
    steps.extend(history.iter().skip(kept).map(|(_, id)| ServiceStep::Remove(*id)));
    steps
}

/// History does not count against the quota, but together they must not exceed it for long.
fn room_for_history(fleet: &Fleet, service: &Service) -> usize {
    let owner = service.meta.endpoint;
    if fleet
        .endpoint(owner)
        .is_none_or(|it| it.quota.containers.is_none() && it.quota.disk.is_none())
    {
        return HISTORY_MAX;
    }
    let is_history = |vm: &&ContainerVm| vm.extension.outside_quota() && vm.has_ended();
    let mut all = Vec::from_iter(fleet.containers_of(owner).filter(is_history));
    all.sort_by_key(|vm| Reverse(vm.meta.created));
    let mut more = Usage::default();
    let fitting = all.into_iter().take_while(|vm| {
        more.disk += vm.spec.demand.disk_total();
        more.containers += 1;
        fleet.quota_short(owner, more).is_none()
    });
    fitting
        .filter_map(ContainerVm::task)
        .filter(|it| it.service == service.id)
        .count()
        .min(HISTORY_MAX)
}

fn holds_needed_address(fleet: &Fleet, vm: &ContainerVm) -> bool {
    fleet.services_of(vm.endpoint()).any(super::cannot_create)
        && fleet.full_networks_of(vm).next().is_some()
}

/// Whether the drain of a cluster might have to move the stopped container VM's disk or pin.
fn is_in_drained_cluster(fleet: &Fleet, vm: &ContainerVm) -> bool {
    let of_disk = vm.datastore.into_iter().flat_map(|id| fleet.clusters_at(id));
    let mut clusters = of_disk.chain(vm.spec.demand.cluster);
    clusters.any(|id| fleet.cluster(id).is_some_and(|cluster| cluster.drain.is_some()))
}
