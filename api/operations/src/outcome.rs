//! Determines from the fleet whether a request has succeeded or failed.
//!
//! Each check is a function of a fleet that returns `None` while the outcome is undecided.
//! [`settled`] evaluates a check on every new fleet. A state that began and ended between two
//! fleets is inferred from the records that it left (epoch, last exit, removed containers), or is
//! reported as unseen.

use crate::OperationError;
use berth_model::Incarnation;
use berth_model::availability::Finding;
use berth_model::{
    ContainerId, ContainerVm, Epoch, Event, Exit, Explanation, FleetEventKind, HostState,
    Rejection, Subject, VmState,
};
use berth_scheduler::Fleet;
use std::sync::Arc;
use tokio::sync::watch;

/// Error: the scheduler is shutting down, so it will publish no further fleet states to wait for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("this scheduler is shutting down; retry on another scheduler")]
pub struct SchedulerStopping;

/// Evaluates `check` on the current fleet state and on each new state until it returns `Some`.
/// Skips states older than Raft log index `index`, at which a lagging replica has not yet applied
/// the request's command.
pub async fn settled<T>(
    fleets: &mut watch::Receiver<Arc<Fleet>>,
    index: u64,
    mut check: impl FnMut(&Fleet) -> Option<T>,
) -> Result<T, SchedulerStopping> {
    loop {
        let fleet = fleets.borrow_and_update().clone();
        if fleet.index() >= index
            && let Some(answer) = check(&fleet)
        {
            return Ok(answer);
        }
        fleets.changed().await.map_err(|_| SchedulerStopping)?;
    }
}

/// Formats a rejection with the name of its container VM, host or cluster instead of the ID. Keeps
/// the ID if the fleet does not have the object.
pub fn rejection_message(fleet: &Fleet, rejection: &Rejection) -> String {
    let message = rejection.to_string();
    match id_and_name(fleet, rejection) {
        Some((id, name)) => message.replacen(&id, name, 1),
        None => message,
    }
}

fn id_and_name<'a>(fleet: &'a Fleet, rejection: &Rejection) -> Option<(String, &'a str)> {
    if let Rejection::AlreadyRunning(id)
    | Rejection::NotRunning(id)
    | Rejection::StillRunning(id)
    | Rejection::BeingRemoved(id)
    | Rejection::NotWaiting(id)
    | Rejection::NotPlaced(id) = rejection
    {
        Some((id.to_string(), fleet.container(*id)?.name.as_str()))
    } else if let Rejection::HostRefuses { host, .. } = rejection {
        Some((host.to_string(), fleet.host(*host)?.facts.name.as_str()))
    } else if let Rejection::Overtaken { cluster } = rejection {
        Some((cluster.to_string(), fleet.cluster(*cluster)?.name.as_str()))
    } else if let Rejection::Invalid { what, value, .. } = rejection
        && what == "failover host"
    {
        Some((value.clone(), fleet.host(value.parse().ok()?)?.facts.name.as_str()))
    } else if let Rejection::GangBroken(cause) = rejection {
        id_and_name(fleet, cause)
    } else {
        None
    }
}

/// The outcome of a container create.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CreateOutcome {
    Placed,
    Refused(Explanation),
    /// The container was removed before it was placed.
    Removed,
}

pub fn created(fleet: &Fleet, id: ContainerId) -> Option<CreateOutcome> {
    let Some(vm) = fleet.container(id) else { return Some(CreateOutcome::Removed) };
    match &vm.state {
        VmState::Pending { refused: None } => None,
        VmState::Pending { refused: Some(explanation) } => {
            Some(CreateOutcome::Refused(explanation.clone()))
        }
        VmState::Removing { .. } => Some(CreateOutcome::Removed),
        VmState::Created
        | VmState::Waiting { .. }
        | VmState::Starting { .. }
        | VmState::Running { .. }
        | VmState::Exited { .. } => Some(CreateOutcome::Placed),
    }
}

/// The outcome of a container start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StartOutcome {
    /// The process is running or has run.
    Ran,
    Refused(Explanation),
    /// The process never ran.
    Failed(Exit),
    /// The container was stopped before it started.
    TakenBack,
    Removed,
}

/// Returns the outcome of a start, or `None` while it is undecided. `index` is the log index of the
/// start command, and `before` is the container VM's epoch at that time, if known.
pub fn started(
    fleet: &Fleet,
    id: ContainerId,
    index: u64,
    before: Option<Epoch>,
) -> Option<StartOutcome> {
    // An exit error alone does not prove a failed start: a process that ran can also end with an
    // error, such as a disk failure.
    let by_exit = |exit: &Exit| {
        let ran = exit.error.is_empty() || has_run_since(fleet, id, index);
        if ran { StartOutcome::Ran } else { StartOutcome::Failed(exit.clone()) }
    };
    let Some(vm) = fleet.container(id) else {
        let exit = fleet.departed(id).and_then(|departed| departed.exit.as_ref());
        return Some(exit.map_or(StartOutcome::Removed, by_exit));
    };
    // A nonzero restart count means that the start succeeded, and the restart policy has since
    // restarted the container.
    if vm.restarts.count > 0 {
        return Some(StartOutcome::Ran);
    }
    match &vm.state {
        VmState::Pending { .. }
        | VmState::Waiting { refused: None, .. }
        | VmState::Starting { .. } => refused_file_server(fleet, vm),
        VmState::Waiting { refused: Some(explanation), .. } => {
            Some(StartOutcome::Refused(explanation.clone()))
        }
        VmState::Created => Some(StartOutcome::TakenBack),
        VmState::Running { .. } => Some(StartOutcome::Ran),
        VmState::Exited { .. } if Some(vm.epoch) == before => Some(StartOutcome::TakenBack),
        VmState::Exited { started_at: Some(_), .. } => Some(StartOutcome::Ran),
        VmState::Exited { started_at: None, exit, .. } => Some(StartOutcome::Failed(exit.clone())),
        VmState::Removing { exit, .. } => {
            Some(exit.as_ref().map_or(StartOutcome::Removed, by_exit))
        }
    }
}

/// Returns a refusal if no host can run the file server of one of the container's shared volumes,
/// which blocks the start.
fn refused_file_server(fleet: &Fleet, vm: &ContainerVm) -> Option<StartOutcome> {
    fleet.file_servers_of(vm).find_map(|server| {
        let (VmState::Pending { refused } | VmState::Waiting { refused, .. }) = &server.state
        else {
            return None;
        };
        refused.clone().map(StartOutcome::Refused)
    })
}

/// Whether the fleet's recent events show that the container's process started running after Raft
/// log index `index`.
fn has_run_since(fleet: &Fleet, id: ContainerId, index: u64) -> bool {
    let is_running = |state: u8| VmState::NAMES.get(usize::from(state)) == Some(&"running");
    let is_start_event = |event: &Event| {
        event.subject == Subject::ContainerVm(id)
            && matches!(event.what, FleetEventKind::State(state) if is_running(state))
    };
    fleet.events_after(index).is_ok_and(|mut events| events.any(is_start_event))
}

/// Whether the container VM is starting or running.
pub fn is_up(state: &VmState) -> bool {
    match state {
        VmState::Starting { .. } | VmState::Running { .. } => true,
        VmState::Pending { .. }
        | VmState::Created
        | VmState::Waiting { .. }
        | VmState::Exited { .. }
        | VmState::Removing { .. } => false,
    }
}

/// Returns the additional time that a run with a writable volume may take to end: time for the
/// process to exit, plus time for the guest to flush its writes to the volume.
pub fn flush_time(vm: &ContainerVm) -> std::time::Duration {
    let seconds = if vm.spec.writes_volume() { 2 * berth_model::guest::FLUSH_SECONDS } else { 0 };
    std::time::Duration::from_secs(seconds)
}

/// Returns `Some` once the run that a stop command targeted has ended. A container that is running
/// but not stopping also yields `Some`, because it must be in a later run.
pub fn stopped(fleet: &Fleet, id: ContainerId) -> Option<()> {
    let is_stopping = fleet.container(id).is_some_and(|vm| vm.state.is_stopping());
    (!is_stopping).then_some(())
}

/// Returns the name of the container VM's host if that host is dead or unreachable and the VM will
/// not fail over. With `with_file_servers`, also checks the hosts of the file servers that the VM
/// needs.
pub fn stranded(fleet: &Fleet, id: ContainerId, with_file_servers: bool) -> Option<String> {
    let vm = fleet.container(id)?;
    let servers = fleet.file_servers_of(vm).filter(|_| with_file_servers);
    std::iter::once(vm).chain(servers).find_map(|vm| {
        let incident = fleet.incident_of(vm.state.charged()?.0)?;

        let fails_over =
            fleet.is_fenced(vm) || fleet.to_fence(incident).any(|(due, _)| due.id == vm.id);
        let is_down =
            matches!(incident.finding, Finding::Dead | Finding::Isolated | Finding::Unheard);
        (is_down && !fails_over).then(|| incident.host_name.clone())
    })
}

/// Returns `Some` once a removed container VM holds no resources on a host, or its host is
/// unresponsive and cannot release them.
pub fn released(fleet: &Fleet, id: ContainerId) -> Option<()> {
    let Some((host, _)) = fleet.container(id).and_then(|vm| vm.state.charged()) else {
        return Some(());
    };
    let host = fleet.host(host);
    let silent = host.is_none_or(|host| matches!(host.state, HostState::Silent { .. }));
    silent.then_some(())
}

/// The event that `docker wait` waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WaitCondition {
    /// The end of the run with this epoch.
    Run(Epoch),
    /// `docker wait` waits for the end of the run with this epoch, which the restart policy has not
    /// started yet. Cancelling the restart also ends the wait.
    Restart(Epoch),
    Removal,
}

/// Returns the container event that `docker wait` must wait for, or `None` if the client's
/// `condition` already holds.
pub fn awaited(
    condition: &str,
    vm: &ContainerVm,
    incarnation: Incarnation,
) -> Result<Option<WaitCondition>, OperationError> {
    let up = is_up(&vm.state);
    let next = if up { vm.epoch } else { incarnation.epoch_after(vm.epoch) };
    match condition {
        // A container that is about to be restarted counts as running.
        "" | "not-running" | "next-exit" if !up && vm.is_restarting() => {
            Ok(Some(WaitCondition::Restart(next)))
        }
        "" | "not-running" => Ok(up.then_some(WaitCondition::Run(vm.epoch))),
        "next-exit" => Ok(Some(WaitCondition::Run(next))),
        "removed" => Ok(Some(WaitCondition::Removal)),
        other => Err(OperationError::bad(format!("invalid condition: {other:?}"))),
    }
}

/// The result of `docker wait`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WaitResult {
    Exit(Exit),
    /// The container never ran, so there is no exit status.
    NeverRan,
    /// The run ended, but its exit status was not observed.
    Unseen,
}

pub fn ended(fleet: &Fleet, id: ContainerId, awaited: WaitCondition) -> Option<WaitResult> {
    let Some(vm) = fleet.container(id) else {
        return Some(match fleet.departed(id) {
            None => WaitResult::Unseen,
            Some(departed) => departed.exit.clone().map_or(WaitResult::NeverRan, WaitResult::Exit),
        });
    };
    if let VmState::Removing { exit, charge, .. } = &vm.state {
        return match (exit, charge) {
            (Some(exit), _) => Some(WaitResult::Exit(exit.clone())),
            (None, Some(_)) => None,
            (None, None) => Some(WaitResult::NeverRan),
        };
    }
    match awaited {
        WaitCondition::Removal => None,
        WaitCondition::Restart(epoch) if vm.epoch < epoch && !vm.is_restarting() => {
            Some(last_exit(vm).map_or(WaitResult::NeverRan, |exit| WaitResult::Exit(exit.clone())))
        }
        WaitCondition::Run(epoch) | WaitCondition::Restart(epoch) if vm.epoch < epoch => None,
        WaitCondition::Run(epoch) | WaitCondition::Restart(epoch) if vm.epoch > epoch => {
            let exit = |code| Exit { code, oom_killed: false, error: String::new() };
            Some(
                fleet
                    .end_of_run(id, epoch)
                    .map_or(WaitResult::Unseen, |code| WaitResult::Exit(exit(code))),
            )
        }
        WaitCondition::Run(_) | WaitCondition::Restart(_) => {
            last_exit(vm).map(|exit| WaitResult::Exit(exit.clone()))
        }
    }
}

/// Returns the exit status of the latest run, or `None` if no run has ended or a run is in
/// progress.
pub fn last_exit(vm: &ContainerVm) -> Option<&Exit> {
    match &vm.state {
        VmState::Exited { exit, .. } => Some(exit),
        VmState::Waiting { ended: Some(ended), .. } => Some(&ended.exit),
        VmState::Removing { exit, .. } => exit.as_ref(),
        VmState::Waiting { ended: None, .. }
        | VmState::Pending { .. }
        | VmState::Created
        | VmState::Starting { .. }
        | VmState::Running { .. } => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::controllers::testing::{Cell, host_id, vm_id};
    use berth_model::PlacementRefusal;

    #[test]
    fn wait_condition_parameter_maps_to_awaited_event() {
        let first = Incarnation(0);
        let mut cell = Cell::new(1);
        cell.wait_with_volume(1, true);
        cell.run(1, 1);
        let vm = cell.fleet.container(vm_id(1)).unwrap();
        let running = || vm.state.clone();
        let exited = |code| VmState::Exited {
            exit: berth_model::Exit { code, oom_killed: false, error: String::new() },
            started_at: None,
            finished_at: cell.fleet.time(),
        };
        let check = |condition, state| {
            awaited(condition, &ContainerVm { state, epoch: Epoch(1), ..vm.clone() }, first)
                .unwrap()
        };
        assert_eq!(check("", running()), Some(WaitCondition::Run(Epoch(1))));
        assert_eq!(check("not-running", exited(0)), None);
        assert_eq!(check("next-exit", exited(0)), Some(WaitCondition::Run(Epoch(2))));
        assert_eq!(check("next-exit", running()), Some(WaitCondition::Run(Epoch(1))));
        assert_eq!(check("removed", VmState::Created), Some(WaitCondition::Removal));
        assert!(awaited("frob", vm, first).is_err());
    }

    #[test]
    fn rejection_message_replaces_known_ids_with_names() {
        let mut cell = Cell::new(1);
        cell.wait_with_volume(1, true);
        let message = |rejection| rejection_message(&cell.fleet, &rejection);
        let name = &cell.fleet.container(vm_id(1)).unwrap().name;
        let not_running = |name: &str| format!("container VM {name} is not running");
        assert_eq!(message(Rejection::NotRunning(vm_id(1))), not_running(name));
        assert_eq!(message(Rejection::NotRunning(vm_id(2))), not_running(&vm_id(2).to_string()));
        let host = cell.fleet.host(host_id(1)).unwrap();
        let refused = Rejection::HostRefuses { host: host.id, refusal: PlacementRefusal::Silent };
        let text = message(Rejection::GangBroken(Box::new(refused)));
        assert!(
            text.contains(&format!("host {} cannot take the request", host.facts.name)),
            "{text}"
        );
    }
}
