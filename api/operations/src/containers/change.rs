//! Changes to an existing container: pause, signals, its terminal's size, its name and its limits.

use super::run;
use crate::outcome::rejection_message;
use crate::{Context, OperationError, Target};
use berth_docker_notation::container::signal::SIGKILL;
use berth_model::command::{CommandBody, Condition, ContainerUpdate};
use berth_model::container::StopOrder;
use berth_model::stream::StreamRequest;
use berth_model::{DockerAction, FeatureLevel, Host, Rejection};
use berth_scheduler::SubmitError;

/// Pauses or unpauses a container. Returns once that has taken effect on its processes.
pub async fn pause(
    context: &Context,
    target: Target<'_>,
    paused: bool,
    condition: Option<Condition>,
) -> Result<(), OperationError> {
    let (Target { view, vm, .. }, host) = (target, target.running_on());
    if context.has_done(&view.fleet, "pause") && (vm.is_paused() != paused || host.is_err()) {
        // Another request has undone the first attempt.
        return Ok(());
    }
    let host = host?;
    let command = CommandBody::PauseContainer { id: vm.id, paused };
    context.submit_step(view.endpoint, "pause", condition, command).await?;
    let request = StreamRequest::AwaitFrozen { container: vm.id, epoch: vm.epoch, frozen: paused };
    send_to_host(context, target, host, request).await
}

/// Sends a signal to the container's main process. After SIGKILL, waits until it has stopped.
pub async fn signal(
    context: &Context,
    target: Target<'_>,
    signal: u8,
) -> Result<(), OperationError> {
    let Target { view, vm, .. } = target;
    let id = vm.id.to_string();
    let by_id = Target { name: &id, ..target };
    // A container that is waiting to restart has no process to signal, so stop it whatever the
    // signal, which prevents its next run.
    if signal == SIGKILL || vm.is_restarting() {
        if !vm.is_returning() {
            by_id.running_on()?;
        }
        let order = StopOrder { signal: SIGKILL, grace_seconds: Some(0) };
        return run::stop_and_wait(context, target, order).await;
    }
    let host = by_id.running_on()?;
    context.submit(view.endpoint, CommandBody::SignalContainer { id: vm.id, signal }).await?;
    let request = StreamRequest::Signal { container: vm.id, epoch: vm.epoch, signal };
    send_to_host(context, target, host, request).await
}

/// Sets the size of the container's terminal.
pub async fn resize(
    context: &Context,
    target: Target<'_>,
    (rows, columns): (u16, u16),
) -> Result<(), OperationError> {
    let (vm, host) = (target.vm, target.running_on()?);
    let request = StreamRequest::Resize { container: vm.id, epoch: vm.epoch, rows, columns };
    send_to_host(context, target, host, request).await?;
    context.publish_event(vm, DockerAction::Resized { rows, columns }).await;
    Ok(())
}

pub async fn rename(
    context: &Context,
    Target { view, vm, .. }: Target<'_>,
    name: String,
    condition: Option<Condition>,
) -> Result<(), OperationError> {
    let rename = CommandBody::RenameContainer { id: vm.id, name };
    match context.submit_step(view.endpoint, "rename", condition, rename).await {
        Ok(_) => Ok(()),
        Err(taken @ SubmitError::Rejected(Rejection::NameTaken { .. })) => {
            Err(OperationError::from(taken).prefixed(NOT_ALLOCATED))
        }
        Err(error) => Err(error.into()),
    }
}

/// Docker Engine's prefix for an error about a container's new name.
pub const NOT_ALLOCATED: &str = "Error when allocating new name";

/// Changes a container's limits or restart policy. `docker_request` replaces its stored settings.
pub async fn update(
    context: &Context,
    Target { view, vm, .. }: Target<'_>,
    (update, docker_request): (ContainerUpdate, String),
    condition: Option<Condition>,
) -> Result<(), OperationError> {
    let (id, update) = (vm.id, Box::new(update));
    let command = if view.fleet.feature_level() < FeatureLevel::UPDATES_SHOWN {
        CommandBody::UpdateContainer { id, update }
    } else {
        CommandBody::SetUpContainer { id, update, docker_request }
    };
    match context.submit_step(view.endpoint, "update", condition, command).await {
        Ok(_) => Ok(()),
        Err(SubmitError::Rejected(
            rejection @ (Rejection::HostRefuses { .. }
            | Rejection::NotPlaced(_)
            | Rejection::BeingRemoved(_)),
        )) => Err(OperationError::conflict(rejection_message(&view.fleet, &rejection))),
        Err(error) => Err(error.into()),
    }
}

async fn send_to_host(
    context: &Context,
    target: Target<'_>,
    host: &Host,
    request: StreamRequest,
) -> Result<(), OperationError> {
    let sent = context.operations.streams.execute(host, request).await;
    sent.map_err(|error| target.stream_error(error))
}
