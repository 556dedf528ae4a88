//! `docker pause`, `unpause`, `kill`, `rename` and `update`, and the resizing of terminals.

use crate::answer::{self, Answer};
use crate::call::Call;
use crate::error::DockerError;
use berth_api_operations::OperationError;
use berth_api_operations::containers::change;
use berth_docker_notation::container::{signal, update};
use berth_docker_notation::{fields, name};
use hyper::StatusCode;
use serde_json::{Value, json};

const BODY_MAX: usize = 64 << 10;

pub async fn update(mut call: Call) -> Result<Answer, DockerError> {
    let body = call.body(BODY_MAX).await?;
    let body: Value = serde_json::from_slice(&body)
        .map_err(|error| DockerError::bad(format!("invalid JSON: {error}")))?;
    let mut checked = fields::check_container_update(body)?;
    // Before API 1.40, clients send a `PidsLimit` of 0 in every update, and Docker Engine ignores
    // the field.
    if call.version.is_before(40)
        && let Some(members) = checked.as_object_mut()
    {
        members.remove("PidsLimit");
    }
    let view = call.view().await?;
    let target = view.target(&call.name)?;
    let docker_request = update::request(&checked, target.vm);
    let (update, warnings) = update::read(checked, target.vm)?;
    change::update(&call, target, (update, docker_request), None).await?;
    Ok(answer::json(StatusCode::OK, &json!({"Warnings": warnings})))
}

pub async fn pause(call: &Call, paused: bool) -> Result<Answer, DockerError> {
    let view = call.view().await?;
    let target = view.target(&call.name)?;
    target.running_on()?;
    if target.vm.is_paused() == paused {
        let complaint = if paused { "is already paused" } else { "is not paused" };
        return Err(DockerError::conflict(format!("Container {} {complaint}", target.vm.id)));
    }
    change::pause(call, target, paused, None).await?;
    Ok(answer::empty(StatusCode::NO_CONTENT))
}

pub async fn rename(call: &Call) -> Result<Answer, DockerError> {
    let new_name = match call.query.text("name").trim_start_matches('/') {
        "" => return Err(DockerError::bad("Neither old nor new names may be empty")),
        text => name::checked(text)
            .map_err(|invalid| OperationError::from(invalid).prefixed(change::NOT_ALLOCATED))?,
    };
    let view = call.view().await?;
    let target = view.target(&call.name)?;
    if target.vm.name == new_name {
        return Err(DockerError::bad(
            "Renaming a container with the same name as its current name",
        ));
    }
    change::rename(call, target, new_name.to_owned(), None).await?;
    Ok(answer::empty(StatusCode::NO_CONTENT))
}

pub async fn kill(call: &Call) -> Result<Answer, DockerError> {
    let sent = async {
        let number = match call.query.text("signal") {
            "" => signal::SIGKILL,
            text => signal::parse(text)?,
        };
        change::signal(call, call.view().await?.target(&call.name)?, number).await
    };
    sent.await.map_err(|error| error.prefixed(format!("cannot kill container: {}", call.name)))?;
    Ok(answer::empty(StatusCode::NO_CONTENT))
}

pub async fn resize(call: &Call) -> Result<Answer, DockerError> {
    let size = size(call)?;
    change::resize(call, call.view().await?.target(&call.name)?, size).await?;
    Ok(answer::empty(StatusCode::OK))
}

/// Parses the terminal's rows and columns from the query. The API allows 32 bits, so larger values
/// than a terminal can have are clamped.
pub fn size(call: &Call) -> Result<(u16, u16), DockerError> {
    let number = |name: &str, title: &str| -> Result<u16, DockerError> {
        let text = call.query.text(name);
        let invalid =
            |reason: &str| DockerError::bad(format!("invalid resize {title} {text:?}: {reason}"));
        let value = text.parse::<i64>().map_err(|_| invalid("invalid syntax"))?;
        let value = u32::try_from(value).map_err(|_| invalid("value out of range"))?;
        Ok(u16::try_from(value).unwrap_or(u16::MAX))
    };
    Ok((number("h", "height")?, number("w", "width")?))
}
