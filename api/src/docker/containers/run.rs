//! `docker start`, `stop`, `restart` and `rm`: commits the desired state, then waits until that
//! state is reached.

use crate::docker::answer::{self, Answer};
use crate::docker::call::{Call, View};
use crate::docker::error::DockerError;
use crate::docker::files;
use crate::docker::volumes::{self, place};
use crate::outcome::{self, StartOutcome};
use crate::translate::container::{self, signal};
use berth_model::command::CommandBody;
use berth_model::container::StopOrder;
use berth_model::stream::StreamRequest;
use berth_model::{
    ContainerId, ContainerVm, DockerAction, Epoch, Exit, FeatureLevel, Rejection, VmState,
};
use berth_scheduler::SubmitError;
use hyper::StatusCode;
use std::time::Duration;

/// Timeout for a container start. Long, because booting under TCG is slow when many VMs boot at
/// once.
const START_DEADLINE: Duration = Duration::from_secs(300);
/// Time to wait for a container VM to stop, in addition to the stop's grace period.
const STOP_SLACK: Duration = Duration::from_secs(60);
/// How long `docker rm` waits for the host to release the container VM.
const RELEASE_DEADLINE: Duration = Duration::from_secs(10);
const START_BODY_MAX: usize = 64 << 10;
/// Default stop grace period, used if neither the request nor the container sets one.
const GRACE_SECONDS: u32 = 10;

/// A snapshot of the container's details, taken before the start command is submitted.
struct StartTarget {
    id: ContainerId,
    name: String,
    epoch: Epoch,
    auto_remove: bool,
}

pub async fn start(mut call: Call) -> Result<Answer, DockerError> {
    // Before API 1.24 a start request could carry a `HostConfig`. Reject such a body instead of
    // silently ignoring it.
    let body = call.body(START_BODY_MAX).await?;
    if !matches!(body.trim_ascii(), b"" | b"{}" | b"null") {
        return Err(DockerError::bad(
            "starting container with non-empty request body was deprecated since API v1.22 and \
             removed in v1.24",
        ));
    }
    let view = call.view().await?;
    let vm = view.container(&call.name)?;
    if vm.is_paused() {
        return Err(DockerError::conflict("cannot start a paused container, try unpause instead"));
    }
    if outcome::is_up(&vm.state) || vm.is_restarting() {
        return Ok(answer::empty(StatusCode::NOT_MODIFIED));
    }
    let start = CommandBody::StartContainer { id: vm.id };
    start_and_wait(&call, &view, vm, (start, START_DEADLINE)).await
}

/// Submits `command`, which starts a run, and waits up to `deadline` for the outcome.
async fn start_and_wait(
    call: &Call,
    view: &View,
    vm: &ContainerVm,
    (command, deadline): (CommandBody, Duration),
) -> Result<Answer, DockerError> {
    let subject = StartTarget {
        id: vm.id,
        name: call.name.clone(),
        epoch: vm.epoch,
        auto_remove: vm.spec.auto_remove,
    };
    volumes::sharing::share_within_project(call, view, vm).await?;
    let starter = call.image_prefetcher();
    let turn = starter.prepare_start(&call.docker.shared, &view.fleet, vm, true).await;
    if let Err(refusal) = files::prepare_start(&starter, vm.id).await {
        let cancelled =
            if subject.auto_remove { cancel_start(call, view, &subject).await } else { Ok(()) };
        return Err(start_error(refusal, cancelled));
    }
    let index = match call.submit(view.endpoint, command).await {
        Ok(accepted) => accepted.revision.index,
        Err(SubmitError::Rejected(Rejection::AlreadyRunning(_))) => {
            return Ok(answer::empty(StatusCode::NOT_MODIFIED));
        }
        Err(SubmitError::Rejected(Rejection::BeingRemoved(_) | Rejection::NoSuchContainer(_))) => {
            return Err(DockerError::no_such_container(&subject.name));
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
        )) if subject.auto_remove => {
            let refusal = refusal_error(SubmitError::Rejected(rejection), &vm.name);
            return Err(start_error(refusal, cancel_start(call, view, &subject).await));
        }
        Err(error) => return Err(refusal_error(error, &vm.name)),
    };
    let started = starter.await_start(subject.id, index, turn, |fleet| {
        // On a restart, wait for the previous run to end first.
        let previous_run_active = fleet.container(subject.id).is_some_and(|vm| {
            vm.comes_back || outcome::is_up(&vm.state) && vm.epoch == subject.epoch
        });
        if previous_run_active {
            None
        } else {
            outcome::started(fleet, subject.id, index, Some(subject.epoch))
        }
    });
    let started = unless_host_is_down(call, (subject.id, index), true, started);
    match tokio::time::timeout(deadline, started).await {
        Ok(Ok(StartOutcome::Ran)) => {
            set_console_size(call, subject.id, vm).await;
            Ok(answer::empty(StatusCode::NO_CONTENT))
        }
        Ok(Ok(StartOutcome::Refused(explanation))) => {
            let location_hint = place::location_hint(&call.newest(), &vm.spec);
            let refusal = DockerError::no_room("run the container", &explanation, &location_hint);
            Err(start_error(refusal, cancel_start(call, view, &subject).await))
        }
        Ok(Ok(StartOutcome::Failed(exit))) => Err(failed(&exit)),
        Ok(Ok(StartOutcome::TakenBack)) => {
            Err(DockerError::conflict("the container was stopped before it started"))
        }
        Ok(Ok(StartOutcome::Removed)) => Err(DockerError::no_such_container(&subject.name)),
        Ok(Err(error)) => Err(error),
        Err(_) => Err(DockerError::new(
            StatusCode::GATEWAY_TIMEOUT,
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
    call: &Call,
    (id, index): (ContainerId, u64),
    with_file_servers: bool,
    settled: impl Future<Output = Result<T, outcome::SchedulerStopping>>,
) -> Result<T, DockerError> {
    let mut fleets = call.docker.scheduler.watch();
    let stranded =
        outcome::settled(&mut fleets, index, |it| outcome::stranded(it, id, with_file_servers));
    tokio::select! {
        biased;
        outcome = settled => Ok(outcome?),
        host = stranded => Err(DockerError::unavailable(format!(
            "container {} depends on host {}, which is down; the request takes effect when the \
             host returns or is fenced, and `berth status` has the details",
            call.name, host?
        ))),
    }
}

/// Converts a refused start into a Docker error. Port conflicts get Docker Engine's message prefix,
/// which clients match on.
fn refusal_error(error: SubmitError, name: &str) -> DockerError {
    let is_port = matches!(&error, SubmitError::Rejected(Rejection::PortTaken { .. }));
    let mut refusal = DockerError::from(error);
    if is_port {
        let prefix = format!("driver failed programming external connectivity on endpoint {name}");
        refusal.message = format!("{prefix}: {}", refusal.message);
    }
    refusal
}

/// Cancels a container start that is being reported to the client as failed, so that the container
/// does not start later. An auto-remove container is also removed, because the client waits for
/// that removal.
async fn cancel_start(call: &Call, view: &View, subject: &StartTarget) -> Result<(), SubmitError> {
    if !subject.auto_remove {
        let body = CommandBody::StopContainer { id: subject.id, order: None };
        return call.submit(view.endpoint, body).await.map(drop);
    }
    let body = CommandBody::RemoveContainer { id: subject.id, force: true };
    call.submit(view.endpoint, body).await?;
    if let Some(vm) = view.fleet.container(subject.id) {
        volumes::remove_anonymous(call, view, &vm.spec).await;
    }
    Ok(())
}

/// Returns the client's error for a refused container start. If the command that cancels the start
/// is not confirmed, the error warns that the container may still start.
fn start_error(refusal: DockerError, cancelled: Result<(), SubmitError>) -> DockerError {
    match cancelled {
        Ok(())
        | Err(SubmitError::Rejected(Rejection::NoSuchContainer(_) | Rejection::BeingRemoved(_))) => {
            refusal
        }
        Err(error) => {
            tracing::warn!(%refusal, %error, "cannot cancel a refused start");
            DockerError::unavailable(format!(
                "{refusal}; cancelling the start was not confirmed, so the container may still \
                 start: check it with docker inspect, and cancel the start with docker stop"
            ))
        }
    }
}

/// Returns the error for a process that failed to start. Clients derive exit codes from the text:
/// 127 from `executable file not found` and 126 from `permission denied`.
fn failed(exit: &Exit) -> DockerError {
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
    let status = match exit.code {
        126 | 127 => StatusCode::BAD_REQUEST,
        _ if exit.is_lost_with_host() || mentions(&["berth incident show"]) => {
            StatusCode::SERVICE_UNAVAILABLE
        }
        _ if mentions(&["was stopped before"]) => StatusCode::CONFLICT,
        _ => StatusCode::INTERNAL_SERVER_ERROR,
    };
    DockerError::new(status, format!("the container could not be started: {reason}"))
}

/// Sets the terminal to the size given in the create request. A later resize overrides this size.
async fn set_console_size(call: &Call, id: ContainerId, before: &ContainerVm) {
    if !before.spec.tty {
        return;
    }
    let Some((rows, columns)) = container::read_request(before).console_size() else { return };
    let fleet = call.docker.scheduler.watch().borrow().clone();
    let Some(vm) = fleet.container(id) else { return };
    let VmState::Running { host, .. } = &vm.state else { return };
    let Some(host) = fleet.host(*host) else { return };
    let request = StreamRequest::Resize { container: id, epoch: vm.epoch, rows, columns };
    if let Err(error) = call.docker.streams.execute(host, request).await {
        // Not fatal: the client sets the size again once it is attached.
        tracing::debug!(%error, container = %id.short(), "cannot set the initial terminal size");
    }
}

pub async fn stop(call: &Call) -> Result<Answer, DockerError> {
    let view = call.view().await?;
    let vm = view.container(&call.name)?;
    if !can_stop(vm) {
        return Ok(answer::empty(StatusCode::NOT_MODIFIED));
    }
    stop_and_wait(call, &view, vm, stop_order(call, vm)?).await?;
    Ok(answer::empty(StatusCode::NO_CONTENT))
}

/// Restarts a container with a single command, so the restart completes even if the client
/// disconnects or this replica fails.
pub async fn restart(call: &Call) -> Result<Answer, DockerError> {
    let mut view = call.view().await?;
    let vm = view.container(&call.name)?;
    let (id, order) = (vm.id, stop_order(call, vm)?);
    let mut command = CommandBody::RestartContainer { id, order: Some(order) };
    // Fall back to separate stop and start commands if a replica does not support
    // `RestartContainer` yet, or if mounts must change while the container is stopped.
    if view.fleet.feature_level() < FeatureLevel::RESTARTS
        || !vm.spec.auto_remove
            && files::needs_live_mounts(&call.image_prefetcher(), &view.fleet, vm).await
    {
        if can_stop(vm) {
            stop_and_wait(call, &view, vm, order).await?;
        }
        view = call.view().await?;
        command = CommandBody::StartContainer { id };
    }
    let vm = view.container(&id.to_string())?;
    let down = order.grace_seconds.map(|grace| Duration::from_secs(grace.into()) + STOP_SLACK);
    let deadline =
        down.map_or(Duration::MAX, |down| down + outcome::flush_time(vm) + START_DEADLINE);
    let answer = start_and_wait(call, &view, vm, (command, deadline)).await?;
    call.publish_event(vm, DockerAction::Restarted).await;
    Ok(answer)
}

/// Whether the container is running or about to run.
fn can_stop(vm: &ContainerVm) -> bool {
    outcome::is_up(&vm.state) || matches!(vm.state, VmState::Waiting { .. }) || vm.is_restarting()
}

/// Returns the stop signal and grace period. Request parameters override the container's settings.
fn stop_order(call: &Call, vm: &ContainerVm) -> Result<StopOrder, DockerError> {
    let signal = match call.query.text("signal") {
        "" => vm.spec.stop_signal,
        text => signal::parse(text)?,
    };
    let grace_seconds = match call.query.number::<i64>("t")? {
        None => Some(vm.spec.stop_timeout_seconds.unwrap_or(GRACE_SECONDS)),
        Some(seconds) if seconds < 0 => None,
        Some(seconds) => Some(u32::try_from(seconds).unwrap_or(u32::MAX)),
    };
    Ok(StopOrder { signal, grace_seconds })
}

/// Submits a stop command and waits until the container has stopped.
pub async fn stop_and_wait(
    call: &Call,
    view: &View,
    vm: &ContainerVm,
    order: StopOrder,
) -> Result<(), DockerError> {
    let id = vm.id;
    let mut fleets = call.docker.scheduler.watch();
    let body = CommandBody::StopContainer { id, order: Some(order) };
    let index = match call.submit(view.endpoint, body).await {
        Ok(accepted) => accepted.revision.index,
        Err(SubmitError::Rejected(Rejection::NotRunning(_))) => return Ok(()),
        Err(SubmitError::Rejected(Rejection::BeingRemoved(_) | Rejection::NoSuchContainer(_))) => {
            return Err(DockerError::no_such_container(&call.name));
        }
        Err(error) => return Err(error.into()),
    };
    let down = outcome::settled(&mut fleets, index, |fleet| outcome::stopped(fleet, id));
    let down = unless_host_is_down(call, (id, index), false, down);
    let Some(grace) = order.grace_seconds else { return down.await };
    let deadline = Duration::from_secs(u64::from(grace)) + STOP_SLACK + outcome::flush_time(vm);
    match tokio::time::timeout(deadline, down).await {
        Ok(down) => down,
        Err(_) => Err(DockerError::unavailable(format!(
            "tried to stop container {}, but its host has not reported that it stopped; check that \
             the host is connected",
            call.name
        ))),
    }
}

pub async fn delete(call: &Call) -> Result<Answer, DockerError> {
    let view = call.view().await?;
    let vm = view.container(&call.name)?;
    let force = call.query.truth("force");
    if (outcome::is_up(&vm.state) || vm.is_restarting()) && !force {
        let status = match container::status(vm) {
            status @ ("paused" | "restarting") => status,
            _ => "running",
        };
        return Err(DockerError::cannot_remove(vm.id, status));
    }
    let id = vm.id;
    let mut fleets = call.docker.scheduler.watch();
    let remove = CommandBody::RemoveContainer { id, force };
    let index = match call.submit(view.endpoint, remove).await {
        Ok(accepted) => accepted.revision.index,
        Err(SubmitError::Rejected(Rejection::BeingRemoved(_))) => {
            return Err(DockerError::conflict(format!(
                "removal of container {} is already in progress",
                call.name
            )));
        }
        Err(SubmitError::Rejected(Rejection::NoSuchContainer(_))) => {
            return Err(DockerError::no_such_container(&call.name));
        }
        Err(error) => return Err(error.into()),
    };
    // The committed removal has already freed the container's name. Also wait for the run to end,
    // so that the client's next container can use the freed capacity and sees the removed
    // container's writes.
    let released = outcome::settled(&mut fleets, index, |fleet| outcome::released(fleet, id));
    if let Ok(Err(stopping)) =
        tokio::time::timeout(RELEASE_DEADLINE + outcome::flush_time(vm), released).await
    {
        return Err(stopping.into());
    }
    if call.query.truth("v") {
        volumes::remove_anonymous(call, &view, &vm.spec).await;
    }
    Ok(answer::empty(StatusCode::NO_CONTENT))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refused_start_warns_if_cancellation_is_unconfirmed() {
        let refusal = || DockerError::unavailable("no host has room");
        let id = ContainerId::from_bytes([1; 32]);
        let gone = SubmitError::Rejected(Rejection::NoSuchContainer(id));
        assert_eq!(start_error(refusal(), Ok(())), refusal());
        assert_eq!(start_error(refusal(), Err(gone)), refusal());
        for error in [SubmitError::Unknown, SubmitError::Rejected(Rejection::DeadlinePassed)] {
            let message = start_error(refusal(), Err(error)).message;
            assert!(message.contains("the container may still start"), "{message}");
        }
    }
}
