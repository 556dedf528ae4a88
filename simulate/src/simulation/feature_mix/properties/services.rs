//! Services: no slot is filled twice, the minimum of ready replicas holds, and every service
//! converges or has a true reason not to.

use crate::simulation::feature_mix::Violation;
use crate::simulation::feature_mix::cell::Cell;
use crate::simulation::feature_mix::oracle::is_connected;
use crate::simulation::feature_mix::oracle::services::{
    is_active, is_ready, minimum, ready_slots, tasks,
};
use crate::simulation::invariants::Step;
use berth_model::service::{RestartCondition, RolloutState, Service, Task, TaskPhase};
use berth_model::{CommandBody, ContainerVm, Health, VmState};
use berth_scheduler_core::fleet::Fleet;
use berth_scheduler_core::services::status;
use std::collections::BTreeMap;

pub fn check_step(cell: &Cell, step: &Step<'_>) -> Result<(), Violation> {
    step.after.services().try_for_each(|service| {
        check_slots(cell, step.after, service)?;
        check_scaling(step, service)?;
        check_minimum(cell, step, service)
    })
}

/// A new replica count keeps as many ready slots as it can.
fn check_scaling(step: &Step<'_>, service: &Service) -> Result<(), Violation> {
    let replicas = service.spec.replicas;
    if step.before.service(service.id).is_none_or(|it| it.spec.replicas == replicas) {
        return Ok(());
    }
    let ready = ready_slots(step.after, service.id);
    let kept = step.after.slots(service).iter().filter(|it| ready.contains(it)).count();
    match kept == ready.len().min(replicas as usize) {
        true => Ok(()),
        false => {
            Err(format!("scaling: {} keeps {kept} of the ready slots {ready:?}", service.name()))
        }
    }
}

/// A slot has one task, or two of different templates.
fn check_slots(cell: &Cell, fleet: &Fleet, service: &Service) -> Result<(), Violation> {
    cell.count("slots of services");
    let mut slots = BTreeMap::<u32, Vec<u64>>::new();
    for (vm, task) in tasks(fleet, service.id).filter(|(vm, _)| is_active(vm)) {
        let templates = slots.entry(task.slot).or_default();
        if templates.len() == 2 || templates.contains(&task.template) {
            return Err(format!("slots: {} is in a slot that is already filled", vm.name));
        }
        templates.push(task.template);
    }
    Ok(())
}

/// Covers the commands with which berth stops a task by itself. Clients and faults may stop any task.
fn check_minimum(cell: &Cell, step: &Step<'_>, service: &Service) -> Result<(), Violation> {
    let body = &step.command.body;
    let is_step = matches!(body, CommandBody::Service(_));
    let is_move = matches!(
        body,
        CommandBody::Migrate { .. } | CommandBody::MigrateDisks { .. } | CommandBody::Place { .. }
    );
    if !is_step && !is_move {
        return Ok(());
    }
    let [before, after] = [step.before, step.after].map(|fleet| ready_slots(fleet, service.id));
    let floor = |slot: &u32| match is_move {
        true => minimum(&service.spec),
        false => floor_of_step(step.before, service, *slot),
    };
    let Some(floor) = before.difference(&after).map(floor).min() else { return Ok(()) };
    cell.count("minimums of services");
    let (name, command, left) = (service.name(), body.name(), after.len() as u32);
    match left >= floor {
        true => Ok(()),
        false => Err(format!("minimum: {command} leaves {name} {left} of {floor} ready replicas")),
    }
}

/// Returns the number of ready replicas that must remain when the controller empties `slot`.
fn floor_of_step(fleet: &Fleet, service: &Service, slot: u32) -> u32 {
    let (spec, rollout) = (&service.spec, service.rollout.as_ref());
    if !fleet.slots(service).contains(slot) {
        return minimum(spec).min(spec.replicas.saturating_sub(1));
    }
    let is_rollback = rollout.is_some_and(|rollout| rollout.state.is_rollback());
    let parallelism = if is_rollback { spec.rollback } else { spec.update }.parallelism;
    let failed = rollout.map_or(0, |rollout| rollout.failed.len() as u32);
    let placed = tasks(fleet, service.id)
        .filter(|(vm, _)| vm.state.charged().is_some() && !is_cut_off(fleet, vm));
    let placed = Vec::from_iter(placed.map(|(_, task)| task.slot));
    let down = fleet.slots(service).iter().filter(|it| !placed.contains(it)).count() as u32;
    let usual = spec.replicas.saturating_sub(parallelism + failed);
    match spec.min_ready {
        Some(_) => minimum(spec),
        None if parallelism == 0 => 0,
        None => usual.saturating_sub(down).max(usual.min(1)),
    }
}

/// In a steady state, a service has converged or its status names an obstacle that exists. Only
/// failed tasks remain outside the slots.
pub fn check_settled(cell: &Cell) -> Result<(), Violation> {
    let fleet = &*cell.fleet;
    for service in fleet.services() {
        cell.count("convergence of services");
        let (status, is_converged) = (status(fleet, service), is_converged(fleet, service));
        let is_true = |problem: &String| {
            obstacles(fleet, service).iter().any(|obstacle| problem.contains(obstacle.as_str()))
        };
        if status.is_converged != is_converged
            || !is_converged && !status.problem.as_ref().is_some_and(is_true)
        {
            return Err(format!("convergence: {} has settled as {status:?}", service.name()));
        }
    }
    let is_left_over = |vm: &&ContainerVm| {
        let Some(task) = vm.task() else { return false };
        let is_history = task.phase == TaskPhase::Failed
            && matches!(vm.state, VmState::Exited { .. })
            && fleet.service(task.service).is_some();
        let is_going = matches!(vm.state, VmState::Removing { .. }) || is_cut_off(fleet, vm);
        !(is_active(vm) || is_history || is_going)
    };
    match fleet.containers().find(is_left_over) {
        Some(vm) => Err(format!("convergence: {} has left its slot, but remains", vm.name)),
        None => Ok(()),
    }
}

fn is_converged(fleet: &Fleet, service: &Service) -> bool {
    let spec = &service.spec;
    let active: Vec<_> = tasks(fleet, service.id).filter(|(vm, _)| is_active(vm)).collect();
    let state = service.rollout.as_ref().map(|rollout| rollout.state);
    matches!(state, None | Some(RolloutState::Completed | RolloutState::RollbackCompleted))
        && active.len() as u32 == spec.replicas
        && active.iter().all(|(vm, task)| {
            is_ready(fleet, vm)
                && task.template == spec.template.id
                && fleet.slots(service).contains(task.slot)
        })
}

/// Returns a part of the text of each valid reason. `progress` checks the refusals of tasks, and the
/// controller repeats the step that caused `Service::problem` in every tick.
fn obstacles(fleet: &Fleet, service: &Service) -> Vec<String> {
    let is_stuck = |(vm, task): &(&ContainerVm, &Task)| {
        let is_refused = matches!(
            vm.state,
            VmState::Pending { refused: Some(_) } | VmState::Waiting { refused: Some(_), .. }
        );
        is_refused || is_cut_off(fleet, vm) || is_active(vm) && stays_down(service, vm, task)
    };
    let stuck = tasks(fleet, service.id).filter(is_stuck);
    let mut all: Vec<String> = stuck.map(|(vm, _)| format!("task {}:", vm.name)).collect();
    all.extend(service.problem.clone());
    if service.rollout.as_ref().is_some_and(|rollout| rollout.state.is_paused()) {
        all.push("the rollout is paused".to_owned());
    }
    if minimum(&service.spec) == service.spec.replicas {
        all.push("a stop-first rollout".to_owned());
    }
    all
}

fn is_cut_off(fleet: &Fleet, vm: &ContainerVm) -> bool {
    let host = vm.state.charged().and_then(|(host, _)| fleet.host(host));
    host.is_some_and(|host| !is_connected(host))
}

/// Whether the task has ended, and the restart policy does not replace it.
fn stays_down(service: &Service, vm: &ContainerVm, task: &Task) -> bool {
    let VmState::Exited { exit, .. } = &vm.state else { return false };
    let policy = service.spec.template.restart;
    let is_unwanted = match policy.condition {
        RestartCondition::Never => true,
        RestartCondition::OnFailure => exit.code == 0 && vm.health != Some(Health::Unhealthy),
        RestartCondition::Always => false,
    };
    task.template == service.spec.template.id
        && (is_unwanted || policy.max_attempts.is_some_and(|max| task.attempt >= max))
}
