//! `docker kill` and the resizing of terminals.

use super::run;
use crate::docker::answer::{self, Answer};
use crate::docker::call::{Call, View};
use crate::docker::error::DockerError;
use crate::translate::container::signal;
use berth_model::command::CommandBody;
use berth_model::container::StopOrder;
use berth_model::stream::{StreamRefusal, StreamRequest};
use berth_model::{ContainerVm, DockerAction, Host, VmState};
use hyper::StatusCode;

use crate::streams::StreamError;

pub async fn kill(call: &Call) -> Result<Answer, DockerError> {
    send_signal(call).await.map_err(|error| {
        let message = format!("cannot kill container: {}: {}", call.name, error.message);
        DockerError::new(error.status, message)
    })
}

async fn send_signal(call: &Call) -> Result<Answer, DockerError> {
    let number = match call.query.text("signal") {
        "" => signal::SIGKILL,
        text => signal::parse(text)?,
    };
    let view = call.view().await?;
    let vm = view.container(&call.name)?;
    let id = vm.id.to_string();
    // A container that is waiting to restart has no process to signal, so stop it whatever the
    // signal, which prevents its next run.
    if number == signal::SIGKILL || vm.is_restarting() {
        if !vm.is_restarting() {
            running_on(&view, vm, &id)?;
        }
        let order = StopOrder { signal: signal::SIGKILL, grace_seconds: Some(0) };
        run::stop_and_wait(call, &view, vm, order).await?;
        return Ok(answer::empty(StatusCode::NO_CONTENT));
    }
    let host = running_on(&view, vm, &id)?;
    call.submit(view.endpoint, CommandBody::SignalContainer { id: vm.id, signal: number }).await?;
    let request = StreamRequest::Signal { container: vm.id, epoch: vm.epoch, signal: number };
    send_to_host(call, host, request).await?;
    Ok(answer::empty(StatusCode::NO_CONTENT))
}

pub async fn resize(call: &Call) -> Result<Answer, DockerError> {
    let (rows, columns) = size(call)?;
    let view = call.view().await?;
    let vm = view.container(&call.name)?;
    let host = running_on(&view, vm, &call.name)?;
    let request = StreamRequest::Resize { container: vm.id, epoch: vm.epoch, rows, columns };
    send_to_host(call, host, request).await?;
    call.publish_event(vm, DockerAction::Resized { rows, columns }).await;
    Ok(answer::empty(StatusCode::OK))
}

/// Parses the terminal's rows and columns from the query.
pub fn size(call: &Call) -> Result<(u16, u16), DockerError> {
    let number = |name: &str| -> Result<u16, DockerError> {
        call.query.number(name)?.ok_or_else(|| DockerError::bad(format!("{name} is missing")))
    };
    Ok((number("h")?, number("w")?))
}

pub async fn send_to_host(
    call: &Call,
    host: &Host,
    request: StreamRequest,
) -> Result<(), DockerError> {
    match call.docker.streams.execute(host, request).await {
        Ok(()) => Ok(()),
        // The container stopped between the check that it is running and the arrival of the request
        // at the node.
        Err(StreamError::Refused(StreamRefusal::NotHere(_) | StreamRefusal::OtherEpoch(_))) => {
            Err(DockerError::not_running(&call.name))
        }
        Err(error) => Err(error.into()),
    }
}

/// Returns the host of a running container, or an error if the container is not running.
pub fn running_on<'a>(
    view: &'a View,
    vm: &ContainerVm,
    name: &str,
) -> Result<&'a Host, DockerError> {
    if vm.is_restarting() {
        return Err(DockerError::conflict(format!(
            "Container {} is restarting, wait until the container is running",
            vm.id
        )));
    }
    match &vm.state {
        VmState::Running { host, .. } => view.fleet.host(*host).ok_or_else(|| {
            DockerError::internal(
                "the container's host is \
                 unknown",
            )
        }),
        VmState::Pending { .. }
        | VmState::Created
        | VmState::Waiting { .. }
        | VmState::Starting { .. }
        | VmState::Exited { .. }
        | VmState::Removing { .. } => Err(DockerError::not_running(name)),
    }
}
