//! `docker network rm` and `docker network prune`.

use crate::answer::{self, Answer};
use crate::call::Call;
use crate::error::DockerError;
use berth_api_operations::{networks, prune};
use berth_docker_notation::filter::Filters;
use hyper::StatusCode;
use serde_json::json;

const FILTERS: &[&str] = &["label", "label!", "until"];

pub async fn delete(call: &Call) -> Result<Answer, DockerError> {
    networks::remove(call, &call.view().await?, &call.name).await?;
    Ok(answer::empty(StatusCode::NO_CONTENT))
}

pub async fn prune(call: &Call) -> Result<Answer, DockerError> {
    let filters = Filters::parse(call.query.text("filters"), FILTERS)?;
    let removed = prune::networks(call, &filters).await?;
    let removed = (!removed.is_empty()).then_some(removed);
    Ok(answer::json(StatusCode::OK, &json!({"NetworksDeleted": removed})))
}
