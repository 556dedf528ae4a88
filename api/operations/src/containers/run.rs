//! Starts, stops, restarts and removes containers: commits the desired state, then waits until that
//! state is reached.

use crate::containers::files;
use crate::outcome::{self, StartOutcome};
use crate::relocation::StartTurn;
use crate::volumes::{self, place};
use crate::{Context, ErrorKind, OperationError, Target};
use berth_docker_notation::POD_ADVICE;
use berth_docker_notation::container::{self};
use berth_model::command::CommandBody;
use berth_model::container::StopOrder;
use berth_model::stream::StreamRequest;
use berth_model::{
    ContainerId, ContainerVm, DockerAction, Epoch, Exit, FeatureLevel, Rejection, VmState,
};
use berth_scheduler::Fleet;
use berth_scheduler::SubmitError;
use std::time::Duration;

/// Timeout for a container start. Long, because booting under TCG is slow when many VMs boot at
/// once.
const START_DEADLINE: Duration = Duration::from_secs(300);
/// Time to wait for a container VM to stop, in addition to the stop's grace period.
const STOP_SLACK: Duration = Duration::from_secs(60);
/// How long `docker rm` waits for the host to release the container VM.
const RELEASE_DEADLINE: Duration = Duration::from_secs(10);
/// Default stop grace period, used if neither the request nor the container sets one.
const GRACE_SECONDS: u32 = 10;

/// Starts a container, and waits until its process runs. Returns false if it was already running.
pub async fn start(context: &Context, target: Target<'_>) -> Result<bool, OperationError> {
    target.view.fleet.check_no_roll_call()?;
    let vm = target.vm;
    if vm.is_paused() {
        return Err(OperationError::conflict(
            "cannot start a paused container, try unpause instead",
        ));
    }
    if outcome::is_up(&vm.state) || vm.is_restarting() {
        return Ok(false);
    }
    start_and_wait(context, target, CommandBody::StartContainer { id: vm.id }, START_DEADLINE).await
}

/// Does everything that must precede the command that starts a container: shares its volumes,
/// moves it to a better cluster if `may_relocate`, and copies its image and its pushed files.
pub async fn prepare_start(
    context: &Context,
    Target { view, vm, .. }: Target<'_>,
    may_relocate: bool,
) -> Result<StartTurn, OperationError> {
    volumes::sharing::share_within_project(context, view, vm).await?;
    let (starter, shared) = (context.image_prefetcher(), &context.operations.shared);
    let turn = starter.prepare_start(shared, &view.fleet, vm, may_relocate).await;
    files::prepare_start(&starter, vm.id).await?;
    Ok(turn)
}

/// Like [`outcome::started`], but after a restart first waits for the run `previous` to end.
pub fn start_outcome(
    fleet: &Fleet,
    id: ContainerId,
    index: u64,
    previous: Option<Epoch>,
) -> Option<StartOutcome> {
    let is_previous =
        |vm: &ContainerVm| vm.comes_back || outcome::is_up(&vm.state) && Some(vm.epoch) == previous;
    if fleet.container(id).is_some_and(is_previous) {
        return None;
    }
    outcome::started(fleet, id, index, previous)
}

/// Submits `command`, which starts a run, and waits up to `deadline` for the outcome.
async fn start_and_wait(
    context: &Context,
    target: Target<'_>,
    command: CommandBody,
    deadline: Duration,
) -> Result<bool, OperationError> {
    let Target { view, vm, name } = target;
    // A restart that is refused or late must not remove a container that still runs.
    let is_removed_on_error = vm.spec.auto_remove && !outcome::is_up(&vm.state);
    let turn = match prepare_start(context, target, true).await {
        Ok(turn) => turn,
        Err(refusal) if is_removed_on_error => {
            return Err(start_error(refusal, cancel_start(context, target).await));
        }
        Err(refusal) => return Err(refusal),
    };
    let index = match context.submit(view.endpoint, command).await {
        Ok(accepted) => accepted.revision.index,
        Err(SubmitError::Rejected(Rejection::AlreadyRunning(_))) => {
            return Ok(false);
        }
        Err(SubmitError::Rejected(Rejection::BeingRemoved(_) | Rejection::NoSuchContainer(_))) => {
            return Err(OperationError::no_such_container(name));
        }
        // As in Docker Engine, remove an auto-remove (`--rm`) container whose start is refused,
        // because `docker run` waits for that removal.
        Err(SubmitError::Rejected(
            rejection @ (Rejection::VolumeHeld { .. }
            | Rejection::VolumeBusy { .. }
            | Rejection::QuotaExceeded { .. }
            | Rejection::Invalid { .. }
            | Rejection::PortTaken { .. }
            | Rejection::AddressTaken { .. }
            | Rejection::NoSuchNetwork(_)),
        )) if is_removed_on_error => {
            let refusal = refusal_error(SubmitError::Rejected(rejection), vm);
            return Err(start_error(refusal, cancel_start(context, target).await));
        }
        Err(error) => return Err(refusal_error(error, vm)),
    };
    let starter = context.image_prefetcher();
    let check = |fleet: &Fleet| start_outcome(fleet, vm.id, index, Some(vm.epoch));
    let started = starter.await_start(vm.id, index, turn, check);
    let started = unless_host_is_down(context, target, index, true, started);
    match tokio::time::timeout(deadline, started).await {
        Ok(Ok(StartOutcome::Ran)) => {
            set_console_size(context, vm.id, vm).await;
            Ok(true)
        }
        Ok(Ok(StartOutcome::Refused(explanation))) => {
            let location_hint = place::location_hint(&context.newest(), &vm.spec);
            let refusal =
                OperationError::no_room("run the container", &explanation, &location_hint);
            Err(start_error(refusal, cancel_start(context, target).await))
        }
        Ok(Ok(StartOutcome::Failed(exit))) => Err(failed(&exit)),
        Ok(Ok(StartOutcome::TakenBack)) => {
            Err(OperationError::conflict("the container was stopped before it started"))
        }
        Ok(Ok(StartOutcome::Removed)) => Err(OperationError::no_such_container(name)),
        Ok(Err(error)) => Err(error),
        // The client waits for the removal, and must not find that the command has run after all.
        Err(_) if is_removed_on_error => {
            let text = format!(
                "the container has not started after {} seconds; `berth status` may have the reason",
                deadline.as_secs()
            );
            let refusal = OperationError::new(ErrorKind::TimedOut, text);
            Err(start_error(refusal, cancel_start(context, target).await))
        }
        Err(_) => Err(OperationError::new(
            ErrorKind::TimedOut,
            format!(
                "the container has not started after {} seconds and is still starting; check it \
                 with docker inspect, or cancel the start with docker stop",
                deadline.as_secs()
            ),
        )),
    }
}

/// Waits for the outcome of the command at Raft log index `index`, but fails early if the container
/// depends on a host that is down.
async fn unless_host_is_down<T>(
    context: &Context,
    Target { vm, name, .. }: Target<'_>,
    index: u64,
    with_file_servers: bool,
    settled: impl Future<Output = Result<T, outcome::SchedulerStopping>>,
) -> Result<T, OperationError> {
    let mut fleets = context.operations.scheduler.watch();
    let stranded =
        outcome::settled(&mut fleets, index, |it| outcome::stranded(it, vm.id, with_file_servers));
    tokio::select! {
        biased;
        outcome = settled => Ok(outcome?),
        host = stranded => Err(OperationError::unavailable(format!(
            "container {} depends on host {}, which is down; the request takes effect when the \
             host returns or is fenced, and `berth status` has the details",
            name, host?
        ))),
    }
}

/// Converts a refused start into a Docker error. Port conflicts get Docker Engine's message prefix,
/// which clients match on. A conflict with another container over a volume gets [`POD_ADVICE`].
fn refusal_error(error: SubmitError, vm: &ContainerVm) -> OperationError {
    let is_port = matches!(&error, SubmitError::Rejected(Rejection::PortTaken { .. }));
    let is_held = matches!(&error, SubmitError::Rejected(Rejection::VolumeHeld { .. }));
    let mut refusal = OperationError::from(error);
    if is_port {
        let name = &vm.name;
        let prefix = format!("driver failed programming external connectivity on endpoint {name}");
        refusal.message = format!("{prefix}: {}", refusal.message);
    }
    if is_held && !vm.is_builder() {
        refusal.message = format!("{}, or {POD_ADVICE}", refusal.message);
    }
    refusal
}

/// Cancels a container start that is being reported to the client as failed, so that the container
/// does not start later. An auto-remove container is also removed, because the client waits for
/// that removal.
async fn cancel_start(
    context: &Context,
    Target { view, vm, .. }: Target<'_>,
) -> Result<(), SubmitError> {
    if !vm.spec.auto_remove {
        let body = CommandBody::StopContainer { id: vm.id, order: None };
        return context.submit(view.endpoint, body).await.map(drop);
    }
    let body = CommandBody::RemoveContainer { id: vm.id, force: true };
    context.submit(view.endpoint, body).await?;
    volumes::remove_anonymous(context, view, &vm.spec).await;
    Ok(())
}

/// Returns the client's error for a refused container start. If the command that cancels the start
/// is not confirmed, the error warns that the container may still start.
fn start_error(refusal: OperationError, cancelled: Result<(), SubmitError>) -> OperationError {
    match cancelled {
        Ok(())
        | Err(SubmitError::Rejected(Rejection::NoSuchContainer(_) | Rejection::BeingRemoved(_))) => {
            refusal
        }
        Err(error) => {
            tracing::warn!(%refusal, %error, "cannot cancel a refused start");
            OperationError::unavailable(format!(
                "{refusal}; cancelling the start was not confirmed, so the container may still \
                 start: check it with docker inspect, and cancel the start with docker stop"
            ))
        }
    }
}

/// Returns the error for a process that failed to start. Clients derive exit codes from the text:
/// 127 from `executable file not found` and 126 from `permission denied`.
fn failed(exit: &Exit) -> OperationError {
    let mentions = |words: &[&str]| words.iter().any(|word| exit.error.contains(word));
    let error = &exit.error;
    let reason = match exit.code {
        127 if !mentions(&["executable file not found", "no such file or directory"]) => {
            format!("{error}: executable file not found in $PATH")
        }
        126 if !mentions(&["permission denied", "is a directory"]) => {
            format!("{error}: permission denied")
        }
        _ => error.clone(),
    };
    let kind = match exit.code {
        126 | 127 => ErrorKind::Invalid,
        _ if exit.is_lost_with_host() || mentions(&["berth incident show"]) => {
            ErrorKind::Unavailable
        }
        _ if mentions(&["was stopped before"]) => ErrorKind::Conflict,
        _ => ErrorKind::Internal,
    };
    OperationError::new(kind, format!("the container could not be started: {reason}"))
}

/// Sets the terminal to the size given in the create request. A later resize overrides this size.
async fn set_console_size(context: &Context, id: ContainerId, before: &ContainerVm) {
    if !before.spec.tty {
        return;
    }
    let Some((rows, columns)) = container::read_request(before).console_size() else { return };
    let fleet = context.operations.scheduler.watch().borrow().clone();
    let Some(vm) = fleet.container(id) else { return };
    let VmState::Running { host, .. } = &vm.state else { return };
    let Some(host) = fleet.host(*host) else { return };
    let request = StreamRequest::Resize { container: id, epoch: vm.epoch, rows, columns };
    if let Err(error) = context.operations.streams.execute(host, request).await {
        // Not fatal: the client sets the size again once it is attached.
        tracing::debug!(%error, container = %id.short(), "cannot set the initial terminal size");
    }
}

/// Restarts a container with a single command if possible, so that the restart completes even if
/// the client disconnects or this replica fails. Returns false if another client started it first.
pub async fn restart(
    context: &Context,
    target: Target<'_>,
    order: StopOrder,
) -> Result<bool, OperationError> {
    let (id, mut view) = (target.vm.id, target.view.clone());
    let mut command = CommandBody::RestartContainer { id, order: Some(order) };
    if needs_separate_stop(context, target).await {
        if can_stop(target.vm) {
            stop_and_wait(context, target, order).await?;
        }
        view = context.view().await?;
        command = CommandBody::StartContainer { id };
    }
    let vm = view.container(&id.to_string())?;
    let down = order.grace_seconds.map(|grace| Duration::from_secs(grace.into()) + STOP_SLACK);
    let deadline =
        down.map_or(Duration::MAX, |down| down + outcome::flush_time(vm) + START_DEADLINE);
    let target = Target { view: &view, vm, name: target.name };
    let has_started = start_and_wait(context, target, command, deadline).await?;
    context.publish_event(vm, DockerAction::Restarted).await;
    Ok(has_started)
}

/// Whether a restart needs a stop and a start: a replica does not support `RestartContainer` yet,
/// or mounts must change while the container is stopped.
pub async fn needs_separate_stop(context: &Context, Target { view, vm, .. }: Target<'_>) -> bool {
    view.fleet.feature_level() < FeatureLevel::RESTARTS
        || !vm.spec.auto_remove
            && files::needs_live_mounts(&context.image_prefetcher(), &view.fleet, vm).await
}

/// Returns the container's own stop signal and grace period.
pub fn default_stop(vm: &ContainerVm) -> StopOrder {
    let grace = vm.spec.stop_timeout_seconds.unwrap_or(GRACE_SECONDS);
    StopOrder { signal: vm.spec.stop_signal, grace_seconds: Some(grace) }
}

/// Whether the container is running or about to run.
pub fn can_stop(vm: &ContainerVm) -> bool {
    outcome::is_up(&vm.state) || matches!(vm.state, VmState::Waiting { .. }) || vm.is_returning()
}

/// Submits a stop command and waits until the container has stopped.
pub async fn stop_and_wait(
    context: &Context,
    target: Target<'_>,
    order: StopOrder,
) -> Result<(), OperationError> {
    let (Target { view, vm, name }, id) = (target, target.vm.id);
    let mut fleets = context.operations.scheduler.watch();
    let body = CommandBody::StopContainer { id, order: Some(order) };
    let index = match context.submit(view.endpoint, body).await {
        Ok(accepted) => accepted.revision.index,
        Err(SubmitError::Rejected(Rejection::NotRunning(_))) => return Ok(()),
        Err(SubmitError::Rejected(Rejection::BeingRemoved(_) | Rejection::NoSuchContainer(_))) => {
            return Err(OperationError::no_such_container(name));
        }
        Err(error) => return Err(error.into()),
    };
    let down = outcome::settled(&mut fleets, index, |fleet| outcome::stopped(fleet, id));
    let down = unless_host_is_down(context, target, index, false, down);
    let Some(grace) = order.grace_seconds else { return down.await };
    let deadline = Duration::from_secs(u64::from(grace)) + STOP_SLACK + outcome::flush_time(vm);
    match tokio::time::timeout(deadline, down).await {
        Ok(down) => down,
        Err(_) => Err(OperationError::unavailable(format!(
            "tried to stop container {}, but its host has not reported that it stopped; check that \
             the host is connected and that its datastores respond",
            name
        ))),
    }
}

/// Removes a container. With `force` a running one is killed, and with `with_volumes` its anonymous
/// volumes are removed too.
pub async fn remove(
    context: &Context,
    Target { view, vm, name }: Target<'_>,
    force: bool,
    with_volumes: bool,
) -> Result<(), OperationError> {
    if (outcome::is_up(&vm.state) || vm.is_returning()) && !force {
        let status = match container::status(vm) {
            status @ ("paused" | "restarting") => status,
            _ => "running",
        };
        return Err(OperationError::cannot_remove(vm.id, status));
    }
    let id = vm.id;
    let remove = CommandBody::RemoveContainer { id, force };
    let index = match context.submit(view.endpoint, remove).await {
        Ok(accepted) => accepted.revision.index,
        Err(SubmitError::Rejected(Rejection::BeingRemoved(_))) => {
            return Err(OperationError::conflict(format!(
                "removal of container {} is already in progress",
                name
            )));
        }
        Err(SubmitError::Rejected(Rejection::NoSuchContainer(_))) => {
            return Err(OperationError::no_such_container(name));
        }
        Err(error) => return Err(error.into()),
    };
    await_release(context, vm, index).await?;
    if with_volumes {
        volumes::remove_anonymous(context, view, &vm.spec).await;
    }
    Ok(())
}

/// Waits for the run of a container to end, whose removal was committed at Raft log index `index`.
/// The client's next container can then use the freed capacity, and sees the removed one's writes.
pub async fn await_release(
    context: &Context,
    vm: &ContainerVm,
    index: u64,
) -> Result<(), OperationError> {
    let mut fleets = context.operations.scheduler.watch();
    let released = outcome::settled(&mut fleets, index, |fleet| outcome::released(fleet, vm.id));
    let deadline = RELEASE_DEADLINE + outcome::flush_time(vm);
    Ok(tokio::time::timeout(deadline, released).await.unwrap_or(Ok(()))?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refused_start_warns_if_cancellation_is_unconfirmed() {
        let refusal = || OperationError::unavailable("no host has room");
        let id = ContainerId::from_bytes([1; 32]);
        let gone = SubmitError::Rejected(Rejection::NoSuchContainer(id));
        assert_eq!(start_error(refusal(), Ok(())).message, refusal().message);
        assert_eq!(start_error(refusal(), Err(gone)).message, refusal().message);
        for error in [SubmitError::Unknown, SubmitError::Rejected(Rejection::DeadlinePassed)] {
            let message = start_error(refusal(), Err(error)).message;
            assert!(message.contains("the container may still start"), "{message}");
        }
    }
}
