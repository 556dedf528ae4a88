//! `docker pause`, `unpause` and `rename`. The paused state and the name are stored in the fleet.

use super::signal::{running_on, send_to_host};
use crate::docker::answer::{self, Answer};
use crate::docker::call::Call;
use crate::docker::error::DockerError;
use crate::translate::name;
use berth_model::Rejection;
use berth_model::command::CommandBody;
use berth_model::stream::StreamRequest;
use berth_scheduler::SubmitError;
use hyper::StatusCode;

/// Pauses or unpauses a container. Responds once the pause or unpause has taken effect on the
/// container's processes.
pub async fn pause(call: &Call, paused: bool) -> Result<Answer, DockerError> {
    let view = call.view().await?;
    let vm = view.container(&call.name)?;
    let host = running_on(&view, vm, &call.name)?;
    if vm.is_paused() == paused {
        let complaint = if paused { "is already paused" } else { "is not paused" };
        return Err(DockerError::conflict(format!("Container {} {complaint}", vm.id)));
    }
    call.submit(view.endpoint, CommandBody::PauseContainer { id: vm.id, paused }).await?;
    let request = StreamRequest::AwaitFrozen { container: vm.id, epoch: vm.epoch, frozen: paused };
    send_to_host(call, host, request).await?;
    Ok(answer::empty(StatusCode::NO_CONTENT))
}

pub async fn rename(call: &Call) -> Result<Answer, DockerError> {
    let new_name = match call.query.text("name").trim_start_matches('/') {
        "" => return Err(DockerError::bad("Neither old nor new names may be empty")),
        text => name::checked(text).map_err(|invalid| not_allocated(invalid.into()))?.to_owned(),
    };
    let view = call.view().await?;
    let vm = view.container(&call.name)?;
    if vm.name == new_name {
        return Err(DockerError::bad(
            "Renaming a container with the same name as its current name",
        ));
    }
    let rename = CommandBody::RenameContainer { id: vm.id, name: new_name };
    match call.submit(view.endpoint, rename).await {
        Ok(_) => Ok(answer::empty(StatusCode::NO_CONTENT)),
        Err(taken @ SubmitError::Rejected(Rejection::NameTaken { .. })) => {
            Err(not_allocated(taken.into()))
        }
        Err(error) => Err(error.into()),
    }
}

fn not_allocated(error: DockerError) -> DockerError {
    let message = format!("Error when allocating new name: {}", error.message);
    DockerError::new(error.status, message)
}
