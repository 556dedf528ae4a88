//! `docker network rm` and `docker network prune`.
//!
//! Guarantees: container networks are never removed here, because operators manage them.

use super::check_supported;
use crate::clock;
use crate::docker::answer::{self, Answer};
use crate::docker::call::{Call, View};
use crate::docker::error::DockerError;
use crate::translate::filter::Filters;
use crate::translate::network::{self, Listed, nic};
use berth_model::command::CommandBody;
use berth_model::{
    Bytes, DockerAction, DockerEventBody, DockerEventSubject, Network, NetworkId, Rejection,
};
use berth_scheduler::SubmitError;
use hyper::StatusCode;
use serde_json::json;

const FILTERS: &[&str] = &["label", "label!", "until"];

pub async fn delete(call: &Call) -> Result<Answer, DockerError> {
    let view = call.view().await?;
    check_supported(&view)?;
    let predefined_error = |name: &str| {
        DockerError::forbidden(format!("{name} is a pre-defined network and cannot be removed"))
    };
    // berth does not list a `host` network, but clients expect it to exist as a predefined network.
    if call.name == "host" {
        return Err(predefined_error("host"));
    }
    let Listed { id, name, kept, .. } = view.network(&call.name)?;
    if network::is_predefined(name) {
        return Err(predefined_error(name));
    }
    if kept.is_some_and(|network| network.outer.is_some()) {
        return Err(DockerError::forbidden(format!(
            "{name} is a container network; an operator can remove it with berth network delete"
        )));
    }
    match call.submit(view.endpoint, CommandBody::RemoveNetwork { id }).await {
        Ok(_) => Ok(answer::empty(StatusCode::NO_CONTENT)),
        Err(SubmitError::Rejected(Rejection::InUse { .. })) => Err(in_use(call, id, name)),
        Err(SubmitError::Rejected(Rejection::NoSuchNetwork(_))) => {
            Err(DockerError::no_such_network(&call.name))
        }
        Err(error) => Err(error.into()),
    }
}

fn in_use(call: &Call, id: NetworkId, name: &str) -> DockerError {
    let fleet = call.newest();
    let holders = fleet.network_users(id).filter(|vm| vm.state.holds_volumes());
    let holders = holders.map(|vm| {
        let endpoint = nic::endpoint_id(vm.id, id);
        format!("name:\"{}\" id:\"{}\"", vm.name, &endpoint[..12])
    });
    let holders = holders.collect::<Vec<_>>().join(", ");
    DockerError::forbidden(format!(
        "error while removing network: network {name} has active endpoints ({holders})"
    ))
}

pub async fn prune(call: &Call) -> Result<Answer, DockerError> {
    let filters = Filters::parse(call.query.text("filters"), FILTERS)?;
    let until = filters.until(clock::now())?;
    let view = call.view().await?;
    let is_prunable = |network: &&Network| {
        !network.is_default()
            && network.outer.is_none()
            && view.fleet.network_users(network.id).next().is_none()
            && until.is_none_or(|until| network.meta.created_at.0 * 1_000_000 < until)
            && filters.pass_labels(&network.meta.labels)
    };
    let networks: Vec<&Network> =
        view.fleet.networks_of(view.endpoint).filter(is_prunable).collect();
    let mut removed = Vec::new();
    for network in networks {
        let remove = CommandBody::RemoveNetwork { id: network.id };
        match call.submit(view.endpoint, remove).await {
            Ok(_) => removed.push(&network.name),
            // Skip this network: during the prune, a container attached to it or another request
            // removed it.
            Err(SubmitError::Rejected(_)) => {}
            Err(error) => return Err(error.into()),
        }
    }
    // Publish no prune event if no network was removed. The cell may not support networks yet, and
    // its older replicas could not decode a network event.
    if removed.is_empty() {
        return Ok(answer::json(StatusCode::OK, &json!({"NetworksDeleted": null})));
    }
    publish_prune(call, &view).await;
    Ok(answer::json(StatusCode::OK, &json!({"NetworksDeleted": removed})))
}

/// Publishes the event for a network prune, which refers to no specific network.
async fn publish_prune(call: &Call, view: &View) {
    let id = NetworkId::from_bytes([0; 32]);
    let subject =
        DockerEventSubject::Network { id, name: String::new(), container: None, outer: false };
    let event = DockerEventBody { subject, deed: DockerAction::Pruned { reclaimed: Bytes::ZERO } };
    call.docker.event_publisher.publish_and_wait(&call.caller, view.endpoint, event).await;
}
