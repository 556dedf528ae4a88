//! `docker network ls` and `inspect`.

use crate::answer::{self, Answer};
use crate::call::Call;
use crate::error::DockerError;
use berth_api_operations::{OperationError, View, networks};
use berth_docker_notation::filter::Filters;
use berth_docker_notation::network::{self, Listed};
use berth_model::{ContainerVm, Timestamp, VmState};
use hyper::StatusCode;
use serde_json::Value;

pub async fn list(call: &Call) -> Result<Answer, DockerError> {
    let filters = Filters::parse(call.query.text("filters"), network::FILTERS)?;
    let view = call.view().await?;
    let mut response = Vec::new();
    for network in view.networks() {
        let is_used = networks::is_used(&view.fleet, network.id);
        if network.passes(&filters, is_used)? {
            response.push(show(&view, &network, std::iter::empty()));
        }
    }
    Ok(answer::json(StatusCode::OK, &Value::Array(response)))
}

pub async fn inspect(call: &Call) -> Result<Answer, DockerError> {
    let view = call.view().await?;
    let network = view.network(&call.name)?;
    let scope = call.query.text("scope");
    // The docker CLI looks for a service's networks in the scope swarm, and a service can use any.
    let is_for_service = scope == network::SWARM_SCOPE && view.is_swarm();
    if !scope.is_empty() && scope != network.scope && !is_for_service {
        return Err(OperationError::no_such_network(&call.name).into());
    }
    let is_running = |vm: &&ContainerVm| matches!(vm.state, VmState::Running { .. });
    let running = view.containers().filter(is_running);
    let response = show(&view, &network, running.filter(|vm| network.has(vm)));
    Ok(answer::json(StatusCode::OK, &response))
}

fn show<'a>(
    view: &View,
    network: &Listed<'_>,
    running: impl Iterator<Item = &'a ContainerVm>,
) -> Value {
    let endpoint = view.fleet.endpoint(view.endpoint);
    let created = endpoint.map_or(Timestamp(0), |endpoint| endpoint.meta.created_at);
    network.show(created, running)
}
