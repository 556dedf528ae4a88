//! The oracle's model of a service's replicas. It counts the stored tasks, and uses neither the
//! fleet's index of services nor the model's own notion of readiness.

use super::is_connected;
use berth_model::service::{ServiceSpec, Task, TaskPhase};
use berth_model::{ContainerVm, Health, ServiceId, VmState};
use berth_scheduler_core::fleet::Fleet;
use std::collections::BTreeSet;

pub fn tasks(fleet: &Fleet, service: ServiceId) -> impl Iterator<Item = (&ContainerVm, &Task)> {
    let all = fleet.containers().filter_map(|vm| Some((vm, vm.task()?)));
    all.filter(move |(_, task)| task.service == service)
}

/// Whether the container VM is a task that fills its slot.
pub fn is_active(vm: &ContainerVm) -> bool {
    vm.task().is_some_and(|task| task.phase == TaskPhase::Active)
        && !matches!(vm.state, VmState::Removing { .. })
}

pub fn is_ready(fleet: &Fleet, vm: &ContainerVm) -> bool {
    let VmState::Running { host, stop: None, .. } = vm.state else { return false };
    is_active(vm)
        && !vm.is_paused()
        && (vm.spec.health.is_none() || vm.health == Some(Health::Healthy))
        && fleet.host(host).is_some_and(is_connected)
}

pub fn ready_slots(fleet: &Fleet, service: ServiceId) -> BTreeSet<u32> {
    let ready = tasks(fleet, service).filter(|(vm, _)| is_ready(fleet, vm));
    ready.map(|(_, task)| task.slot).collect()
}

/// Returns the number of ready replicas that cold migrations and preemption must leave.
pub fn minimum(spec: &ServiceSpec) -> u32 {
    spec.min_ready.map_or(spec.replicas.saturating_sub(1), |set| set.min(spec.replicas))
}

/// Whether a cold migration or a preemption may stop the container VM.
pub fn may_stop(fleet: &Fleet, vm: &ContainerVm) -> bool {
    let service = vm.task().and_then(|task| fleet.service(task.service));
    service.is_none_or(|service| {
        !is_ready(fleet, vm) || ready_slots(fleet, service.id).len() as u32 > minimum(&service.spec)
    })
}
