//! `docker service ps`, `docker stack ps`, and the inspection of a task.

use super::swarm;
use crate::answer::{self, Answer};
use crate::call::Call;
use crate::error::DockerError;
use berth_api_operations::services::lookup;
use berth_docker_notation::filter::Filters;
use berth_docker_notation::service::task;
use hyper::StatusCode;

pub async fn list(call: &Call) -> Result<Answer, DockerError> {
    let view = swarm::view(call).await?;
    let filters = Filters::parse(call.query.text("filters"), task::FILTERS)?;
    let tasks = lookup::tasks(call, &view, &filters)?;
    let text = task::show_list(&view.fleet, &tasks, filters.is_given(task::UP_TO_DATE));
    Ok(answer::json_text(StatusCode::OK, text))
}

pub async fn inspect(call: &Call) -> Result<Answer, DockerError> {
    let view = swarm::view(call).await?;
    let found = lookup::task(&view, &call.name)?;
    Ok(answer::json(StatusCode::OK, &task::show(&view.fleet, &found)))
}
