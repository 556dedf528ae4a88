//! `docker network ls` and `inspect`.

use crate::answer::{self, Answer};
use crate::call::Call;
use crate::error::DockerError;
use berth_api_operations::View;
use berth_api_operations::translate::filter::Filters;
use berth_api_operations::translate::network::{self, Listed};
use berth_model::{ContainerVm, Timestamp, VmState};
use hyper::StatusCode;
use serde_json::Value;

pub async fn list(call: &Call) -> Result<Answer, DockerError> {
    let filters = Filters::parse(call.query.text("filters"), network::FILTERS)?;
    let view = call.view().await?;
    let mut response = Vec::new();
    for network in view.networks() {
        let is_used = view.fleet.network_users(network.id).next().is_some();
        if network.passes(&filters, is_used)? {
            response.push(show(&view, &network, std::iter::empty()));
        }
    }
    Ok(answer::json(StatusCode::OK, &Value::Array(response)))
}

pub async fn inspect(call: &Call) -> Result<Answer, DockerError> {
    let view = call.view().await?;
    if !matches!(call.query.text("scope"), "" | "local") {
        return Err(berth_api_operations::OperationError::no_such_network(&call.name).into());
    }
    let network = view.network(&call.name)?;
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
