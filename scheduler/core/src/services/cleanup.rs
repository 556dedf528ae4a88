//! Stops and removes the tasks that have left their slots.
//!
//! The latest failed tasks are kept for their logs, unless they are in the way of other work.

use super::slot::{TaskVm, is_live};
use crate::fleet::Fleet;
use berth_model::service::{Service, ServiceStep, TaskPhase};
use berth_model::{ContainerVm, Timestamp, VmState};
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
    // Failed tasks may hold the quota, the addresses or the disk space that a new task lacks.
    let keeps_history = service.is_some_and(|service| service.problem.is_none())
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
        {
            history.push((Reverse(finished_at), vm.id));
        } else {
            steps.push(ServiceStep::Remove(vm.id));
        }
    }
    history.sort_unstable();
    steps.extend(history.iter().skip(HISTORY_MAX).map(|(_, id)| ServiceStep::Remove(*id)));
    steps
}

/// Whether the drain of a cluster might have to move the stopped container VM's disk or pin.
fn is_in_drained_cluster(fleet: &Fleet, vm: &ContainerVm) -> bool {
    let of_disk = vm.datastore.into_iter().flat_map(|id| fleet.clusters_at(id));
    let mut clusters = of_disk.chain(vm.spec.demand.cluster);
    clusters.any(|id| fleet.cluster(id).is_some_and(|cluster| cluster.drain.is_some()))
}
