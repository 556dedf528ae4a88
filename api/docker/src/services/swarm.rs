//! `docker swarm` and `docker node`.

use crate::answer::{self, Answer};
use crate::call::Call;
use crate::error::DockerError;
use berth_api_operations::View;
use berth_api_operations::services::{self, lookup};
use berth_docker_notation::filter::Filters;
use berth_docker_notation::service::node;
use berth_docker_notation::service::swarm::{self, InitRequest};
use hyper::StatusCode;
use serde_json::{Value, json};

const INACTIVE: &str = "swarm mode is not enabled on this endpoint; run `docker swarm init`";

/// Returns the view for a route that needs swarm mode.
pub async fn view(call: &Call) -> Result<View, DockerError> {
    let view = call.view().await?;
    if view.is_swarm() { Ok(view) } else { Err(DockerError::not_implemented(INACTIVE)) }
}

pub async fn init(mut call: Call) -> Result<Answer, DockerError> {
    let request = InitRequest::read(crate::call::read_json(&mut call).await?)?;
    let node = services::swarm::init(&call, &call.view().await?, request).await?;
    Ok(answer::json(StatusCode::OK, &json!(node)))
}

pub async fn leave(call: &Call) -> Result<Answer, DockerError> {
    services::swarm::leave(call, &call.view().await?, call.query.truth("force")).await?;
    Ok(answer::empty(StatusCode::OK))
}

pub async fn inspect(call: &Call) -> Result<Answer, DockerError> {
    let view = call.view().await?;
    // docker-py inspects the swarm before it initialises one, and accepts only this status.
    let found =
        view.fleet.swarm(view.endpoint).ok_or_else(|| DockerError::unavailable(INACTIVE))?;
    Ok(answer::json(StatusCode::OK, &swarm::show(found)))
}

/// Renders the field `Swarm` of `GET /info`.
pub fn info(call: &Call, view: &View) -> Value {
    let Some(found) = view.fleet.swarm(view.endpoint) else {
        return json!({"LocalNodeState": "inactive", "ControlAvailable": false});
    };
    let own = lookup::own_node(view).map(|host| host.id.to_string()).unwrap_or_default();
    let nodes = lookup::nodes(call, view).len();
    json!({
        "LocalNodeState": "active",
        "ControlAvailable": true,
        "NodeID": own,
        "NodeAddr": "",
        "Error": "",
        "Nodes": nodes,
        "Managers": nodes,
        "Cluster": swarm::show(found),
    })
}

pub async fn list_nodes(call: &Call) -> Result<Answer, DockerError> {
    let view = view(call).await?;
    let filters = Filters::parse(call.query.text("filters"), node::FILTERS)?;
    let nodes =
        lookup::nodes(call, &view).into_iter().filter(|it| it.passes(&view.fleet, &filters));
    let response: Value = nodes.map(|node| node.show(&view.fleet)).collect();
    Ok(answer::json(StatusCode::OK, &response))
}

pub async fn inspect_node(call: &Call) -> Result<Answer, DockerError> {
    let view = view(call).await?;
    let node = lookup::node(call, &view, &call.name)?;
    Ok(answer::json(StatusCode::OK, &node.show(&view.fleet)))
}
