//! Judges a settled cell as its users would: by the container VMs that they have started. The cell's own record of
//! admission plays no part.

use super::super::Violation;
use super::super::cell::Cell;
use super::super::oracle::Oracle;
use super::super::oracle::services::ready_slots;
use crate::simulation::invariants::Step;
use berth_model::{ContainerId, EndpointId, FeatureLevel, Timestamp, VmState};
use berth_scheduler_core::fleet::Fleet;
use berth_scheduler_core::services::degradation;
use std::collections::BTreeSet;

pub fn follow_admission(admitted: &mut BTreeSet<ContainerId>, step: &Step<'_>) {
    let has_ended = |fleet: &berth_scheduler::Fleet, id| {
        fleet.container(id).is_none_or(|vm| {
            vm.displaced || vm.has_ended() && (!fleet.is_frozen(id) || vm.task().is_some())
        })
    };
    admitted.retain(|id| !has_ended(step.after, *id));
    if step.after.feature_level() >= FeatureLevel::SAFEGUARDS {
        let changed = step.after.containers_changed(step.before).filter_map(|(_, vm)| vm);
        admitted.extend(
            changed
                .filter(|vm| vm.state.charged().is_some() && !vm.state.is_stopping())
                .map(|vm| vm.id),
        );
    }
}

/// Admitted work never stays down while a host that its own rules allow has room.
pub fn check_admitted<'a>(cell: &'a Cell, oracle: &Oracle<'a>) -> Result<(), Violation> {
    let fleet = &*cell.fleet;
    for vm in fleet.unplaced().filter(|vm| cell.admitted.contains(&vm.id)) {
        cell.count("admitted work");
        let has_servers = fleet.file_servers_of(vm).all(|it| it.state.charged().is_some());
        let request = oracle.request(vm);
        if let Some(host) = fleet.hosts().find(|it| has_servers && oracle.could_run(&request, it)) {
            return Err(format!(
                "admitted: {} stays down, although {} has room",
                vm.name, host.facts.name
            ));
        }
    }
    Ok(())
}

/// The sources of `berth status` name each container VM and service that should run and does not.
pub fn check_status(cell: &Cell) -> Result<(), Violation> {
    let fleet = &*cell.fleet;
    let listed = fleet.down_vms(EndpointId::SYSTEM);
    let all = cell.should_run.iter().filter_map(|id| fleet.container(*id));
    for vm in all.filter(|vm| vm.task().is_none() && !runs(cell, vm.id)) {
        cell.count("status");
        if listed.iter().all(|(it, _)| it.id != vm.id) && Fleet::failed_restart(vm).is_none() {
            return Err(format!("status: {} is {}, and is not listed", vm.name, vm.state.name()));
        }
    }
    for service in fleet.services() {
        let is_short = (ready_slots(fleet, service.id).len() as u32) < service.spec.replicas;
        if is_short && degradation(fleet, service, Timestamp(cell.now)).is_none() {
            return Err(format!("status: {} lacks replicas, and is not listed", service.name()));
        }
    }
    Ok(())
}

pub fn runs(cell: &Cell, id: ContainerId) -> bool {
    let state = cell.fleet.container(id).map(|vm| &vm.state);
    matches!(state, Some(VmState::Running { host, .. }) if !cell.outages.dead_hosts.contains(host))
}
