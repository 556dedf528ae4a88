//! `docker update`: changes a container's resource limits or restart policy.

use crate::docker::answer::{self, Answer};
use crate::docker::call::Call;
use crate::docker::error::DockerError;
use crate::outcome::rejection_message;
use crate::translate::container::update;
use crate::translate::fields;
use berth_model::command::CommandBody;
use berth_model::{FeatureLevel, Rejection};
use berth_scheduler::SubmitError;
use hyper::StatusCode;
use serde_json::{Value, json};

const BODY_MAX: usize = 64 << 10;

pub async fn update(mut call: Call) -> Result<Answer, DockerError> {
    let body = call.body(BODY_MAX).await?;
    let body: Value = serde_json::from_slice(&body)
        .map_err(|error| DockerError::bad(format!("invalid JSON: {error}")))?;
    let checked = fields::check_container_update(body)?;
    let view = call.view().await?;
    let vm = view.container(&call.name)?;
    let docker_request = update::request(&checked, vm);
    let (update, warnings) = update::read(checked, vm)?;
    let (id, update) = (vm.id, Box::new(update));
    let command = if view.fleet.feature_level() < FeatureLevel::UPDATES_SHOWN {
        CommandBody::UpdateContainer { id, update }
    } else {
        CommandBody::SetUpContainer { id, update, docker_request }
    };
    match call.submit(view.endpoint, command).await {
        Ok(_) => Ok(answer::json(StatusCode::OK, &json!({"Warnings": warnings}))),
        Err(SubmitError::Rejected(
            rejection @ (Rejection::HostRefuses { .. }
            | Rejection::NotPlaced(_)
            | Rejection::BeingRemoved(_)),
        )) => Err(DockerError::conflict(rejection_message(&view.fleet, &rejection))),
        Err(error) => Err(error.into()),
    }
}
