//! `docker network rm` and `docker network prune`.
//!
//! Guarantees: container networks are never removed here, because operators manage them.

use crate::answer::{self, Answer};
use crate::call::Call;
use crate::error::DockerError;
use berth_api_operations::View;
use berth_api_operations::clock;
use berth_api_operations::networks;
use berth_api_operations::translate::filter::Filters;
use berth_model::command::CommandBody;
use berth_model::{Bytes, DockerAction, DockerEventBody, DockerEventSubject, Network, NetworkId};
use berth_scheduler::SubmitError;
use hyper::StatusCode;
use serde_json::json;

const FILTERS: &[&str] = &["label", "label!", "until"];

pub async fn delete(call: &Call) -> Result<Answer, DockerError> {
    networks::remove(call, &call.view().await?, &call.name).await?;
    Ok(answer::empty(StatusCode::NO_CONTENT))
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
    call.operations.event_publisher.publish_and_wait(&call.caller, view.endpoint, event).await;
}
