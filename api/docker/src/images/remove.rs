//! `docker tag`, `docker rmi` and `docker image prune`.

use crate::answer::{self, Answer};
use crate::call::Call;
use crate::error::DockerError;
use berth_api_operations::images::remove;
use berth_api_operations::prune;
use berth_docker_notation::filter::Filters;
use berth_docker_notation::image::{platform, reference};
use hyper::StatusCode;
use serde_json::{Value, json};

/// Filters accepted by `POST /images/prune`.
const PRUNE_FILTERS: &[&str] = &["dangling", "label", "label!", "until"];

pub async fn tag(call: &Call) -> Result<Answer, DockerError> {
    let full_name = reference::with_tag(call.query.text("repo"), call.query.text("tag"));
    remove::tag(call, &call.name, &full_name).await?;
    Ok(answer::empty(StatusCode::CREATED))
}

pub async fn delete(call: &Call) -> Result<Answer, DockerError> {
    if call.name.trim().is_empty() {
        return Err(DockerError::bad("image name cannot be blank"));
    }
    let view = call.view().await?;
    view.image(&call.name)?;
    platform::check_stored(call.query.all("platforms"), &call.name)?;
    let removal = remove::delete(call, &view, &call.name, call.query.truth("force")).await?;
    Ok(answer::json(StatusCode::OK, &Value::Array(removal.answer)))
}

pub async fn prune(call: &Call) -> Result<Answer, DockerError> {
    let filters = Filters::parse(call.query.text("filters"), PRUNE_FILTERS)?;
    let dangling_only = filters.boolean("dangling")?.unwrap_or(true);
    let pruned = prune::images(call, &filters, dangling_only).await?;
    let deleted = (!pruned.removed.is_empty()).then_some(pruned.removed);
    let response = json!({"ImagesDeleted": deleted, "SpaceReclaimed": pruned.reclaimed.0});
    Ok(answer::json(StatusCode::OK, &response))
}
