//! The permission to use the [Docker socket in a container](berth_model::docker_socket).

use crate::access::Caller;
use crate::{OperationError, Operations, View};
use berth_docker_notation::POD_ADVICE;
use berth_model::command::Principal;
use berth_model::docker_socket::SocketMount;
use berth_model::{Access, EndpointId};
use berth_scheduler::{Consistency, Fleet};
use futures_util::future::BoxFuture;
use std::sync::Arc;
use tokio::io::DuplexStream;

/// Serves one connection of a container of the endpoint.
pub type Server = fn(Arc<Operations>, EndpointId, DuplexStream) -> BoxFuture<'static, ()>;

/// Authorizes one request. The server must also limit the caller to the routes of the view.
pub async fn authorize(
    operations: &Operations,
    endpoint: EndpointId,
) -> Result<Caller, OperationError> {
    operations.shared.limits.pace_socket(endpoint).await?;
    let fleet = operations.scheduler.read(Consistency::Linearizable).await?.fleet;
    if let Some(reason) = refusal(&fleet, endpoint) {
        return Err(OperationError::forbidden(reason));
    }
    let principal = Principal::Scheduler(operations.scheduler.replica().id);
    Ok(Caller { principal, access: Access::Viewer, endpoint: Some(endpoint) })
}

/// Checks the encoded mounts of a new container, and returns a warning for its client.
pub(crate) fn check_mounts(
    view: &View,
    mounts: &[String],
) -> Result<Option<String>, OperationError> {
    let Some(SocketMount { source, read_only, .. }) = SocketMount::among(mounts).next() else {
        return Ok(None);
    };
    let advice = format!("for a Docker Engine that accepts changes, {POD_ADVICE}");
    match refusal(&view.fleet, view.endpoint) {
        Some(reason) => {
            Err(OperationError::bad(format!("{source} cannot be mounted: {reason}; {advice}")))
        }
        None => {
            Ok((!read_only)
                .then(|| format!("{source} is a read-only view of the endpoint; {advice}")))
        }
    }
}

pub(crate) fn refusal(fleet: &Fleet, endpoint: EndpointId) -> Option<String> {
    let Some(endpoint) = fleet.endpoint(endpoint) else {
        return Some("only a container of an endpoint can have the Docker socket".to_owned());
    };
    (!endpoint.allows_docker_socket()).then(|| {
        format!(
            "endpoint {0} does not allow the Docker socket; for a read-only view of the endpoint, \
             ask an admin to run `berth endpoint set {0} --docker-socket true`",
            endpoint.name
        )
    })
}
