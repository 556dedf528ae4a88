//! `docker update`: other limits, or another restart policy.

use crate::docker::answer::{self, Answer};
use crate::docker::call::Call;
use crate::docker::error::DockerError;
use crate::docker::fields;
use crate::translate::container::update;
use berth_model::FeatureLevel;
use berth_model::command::CommandBody;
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
    call.submit(view.endpoint, command).await?;
    Ok(answer::json(StatusCode::OK, &json!({"Warnings": warnings})))
}
