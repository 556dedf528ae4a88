//! `docker container prune`.

use crate::answer::{self, Answer};
use crate::call::Call;
use crate::error::DockerError;
use berth_api_operations::prune;
use berth_docker_notation::filter::Filters;
use hyper::StatusCode;
use serde_json::json;

const FILTERS: &[&str] = &["label", "label!", "until"];

pub async fn prune(call: &Call) -> Result<Answer, DockerError> {
    let filters = Filters::parse(call.query.text("filters"), FILTERS)?;
    let pruned = prune::containers(call, &filters).await?;
    let body = json!({"ContainersDeleted": pruned.removed, "SpaceReclaimed": pruned.reclaimed.0});
    Ok(answer::json(StatusCode::OK, &body))
}
