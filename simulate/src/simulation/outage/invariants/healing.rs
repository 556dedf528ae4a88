//! After the faults, every container VM that should run is running or reports that it has no
//! placement, and nothing else runs. A drained host is empty or reports the reason why it is not.
//! No rule stays violated if a move would fix it.
//!
//! A container VM should run if it has run with `--restart always` or was lost with its host, until
//! a client stops, starts, restarts or removes it.

use super::super::fixture::SHARES;
use super::super::run::Machine;
use super::super::world::{OutageContext, OutageWorld};
use super::Step;
use crate::checks::has_place;
use berth_model::availability::HaPolicy;
use berth_model::mobility::{Cause, MigrationBlocker};
use berth_model::{
    CommandBody, ContainerId, ContainerVm, Fact, Rejection, RestartPolicy, Timestamp, VmState,
};
use berth_node::keeper::decide::RunId;
use berth_scheduler::Fleet;
use berth_scheduler_core::mobility::{Leaving, Usage, advise, drain_status};
use std::collections::BTreeSet;

/// The container VMs that should run.
pub type Memory = BTreeSet<ContainerId>;

pub fn track_expected_runs(step: &Step<'_>, must_run: &mut Memory, context: &OutageContext) {
    if let CommandBody::StopContainer { id, .. }
    | CommandBody::StartContainer { id }
    | CommandBody::RestartContainer { id, .. }
    | CommandBody::RemoveContainer { id, .. } = &step.command.body
    {
        must_run.remove(id);
    }
    for (id, _) in step.after.containers_changed(step.before) {
        // A VM that competes with other VMs for a volume is not required to run, because another VM
        // may attach the volume first.
        let Some(vm) = step.after.container(id).filter(|vm| !is_shared(vm)) else {
            continue;
        };
        let is_fenced = step.before.container(id).is_some_and(|vm| step.before.is_fenced(vm));
        let is_lost = is_fenced && !step.after.is_fenced(vm) && step.after.is_recovering(id);
        let is_always = vm.spec.restart == RestartPolicy::Always;
        let runs = matches!(vm.state, VmState::Running { stop: None, .. });
        let is_up_or_stopped =
            matches!(vm.state, VmState::Running { .. } | VmState::Starting { stop: Some(_), .. });
        // One node report may contain both a VM's start and its exit, so a VM that went from
        // `Starting` directly to `Exited` has also run.
        let was_starting = step.before.container(id).filter(|_| !is_fenced);
        let has_run = was_starting.is_some_and(|vm| matches!(vm.state, VmState::Starting { .. }))
            && matches!(vm.state, VmState::Exited { started_at: Some(_), .. });
        if is_lost || is_always && runs {
            must_run.insert(id);
        } else if !is_always && (is_up_or_stopped || has_run) {
            must_run.remove(&id);
        }
    }
    must_run.extend(lost_in_reboot(step, context));
}

/// Returns the VMs that should restart because this report ends a run that was executing when its
/// host lost power.
fn lost_in_reboot(step: &Step<'_>, context: &OutageContext) -> Vec<ContainerId> {
    let CommandBody::Observe { host, facts } = &step.command.body else { return Vec::new() };
    let lost = facts.iter().filter_map(|fact| {
        let (Fact::VmExited { container, epoch, .. }
        | Fact::VmStartFailed { container, epoch, .. }) = fact
        else {
            return None;
        };
        let run = RunId { container: *container, epoch: *epoch };
        let is_lost = context.lost_power.contains(&(*host, run));
        step.before.container(*container).filter(|vm| vm.epoch == *epoch && is_lost)
    });
    let should_run = |vm: &&ContainerVm| {
        matches!(vm.state, VmState::Running { host: on, stop: None, .. } if on == *host)
            && HaPolicy::of(&vm.spec).fails_over
            && !vm.spec.auto_remove
            && !is_shared(vm)
    };
    lost.filter(should_run).map(|vm| vm.id).collect()
}

/// Returns the reason why the cell has not healed yet, or `None` if it has.
pub fn unhealed_reason(world: &OutageWorld) -> Option<String> {
    let (fleet, now) = (world.committed.fleet.as_ref(), Timestamp(world.context.now));
    if let Some(incident) = fleet.silences().next() {
        return Some(format!("{} is unresponsive", incident.host_name));
    }
    if fleet.brakes() > 0 {
        return Some("the brake is engaged".to_owned());
    }
    if let Some(migration) = fleet.migrations().next() {
        return Some(format!("migration {} of {} is open", migration.number, migration.name));
    }
    if let Some(vm) =
        fleet.containers().find(|vm| is_unsettled(fleet, vm, &world.committed.memory.healing))
    {
        return Some(format!("{} is still {:?}", vm.name, vm.state));
    }
    let placed = fleet.containers().filter_map(|vm| Some((vm.id, vm.epoch, vm.state.charged()?.0)));
    let mut placed: BTreeSet<_> = placed.collect();
    for hardware in world.hosts.iter().map(|host| &host.hardware) {
        for run in hardware.runs.values() {
            let is_placed = placed.remove(&(run.id.container, run.id.epoch, hardware.id));
            if !is_placed || run.machine != Machine::Running || run.is_frozen {
                return Some(format!(
                    "{} is {:?} on {}",
                    run.name, run.machine, hardware.facts.name
                ));
            }
        }
    }
    if let Some((id, _, host)) = placed.first() {
        return Some(format!("{} does not run on {host}", id.short()));
    }
    for (host, _) in fleet.drains() {
        let left = drain_status(fleet, host, now)?.left;
        if let Some((id, leaving)) = left.iter().find(|(_, leaving)| !needs_operator(leaving)) {
            return Some(format!("{} is on a drained host: {leaving:?}", id.short()));
        }
    }
    let advice = fleet.clusters().filter_map(|it| advise(fleet, &Usage::default(), it.id, now));
    let repair =
        advice.flat_map(|advice| advice.proposals).find(|one| one.reason.cause == Cause::Rule);
    repair.map(|repair| repair.reason.text)
}

fn is_unsettled(fleet: &Fleet, vm: &ContainerVm, must_run: &Memory) -> bool {
    let holds_shared_volume = |other: &ContainerVm| is_shared(other) && other.state.holds_volumes();
    match &vm.state {
        VmState::Pending { refused } | VmState::Waiting { refused, .. } => {
            refused.is_none() || has_place(fleet, vm)
        }
        VmState::Created => false,
        // An exited VM may stay down while another VM has its volume attached. Its restart policy
        // keeps retrying in the meantime.
        VmState::Exited { .. } if is_shared(vm) && fleet.containers().any(holds_shared_volume) => {
            false
        }
        VmState::Exited { .. } => vm.restarts.due.is_some() || must_run.contains(&vm.id),
        VmState::Starting { .. } | VmState::Removing { .. } => true,
        VmState::Running { stop, .. } => stop.is_some() || fleet.is_recovering(vm.id),
    }
}

fn is_shared(vm: &ContainerVm) -> bool {
    vm.labels().contains_key(SHARES)
}

/// Returns whether a drain is blocked for a reason that only an operator can resolve. Transient
/// reasons do not count.
fn needs_operator(leaving: &Leaving) -> bool {
    let Leaving::Held(Rejection::Immovable { why, .. }) = leaving else { return false };
    matches!(
        **why,
        MigrationBlocker::Never | MigrationBlocker::Nowhere(_) | MigrationBlocker::Refused { .. }
    )
}
