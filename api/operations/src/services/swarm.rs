//! Turns an endpoint's swarm mode on and off. The mode only makes the Docker API offer services: the
//! cell's hosts and schedulers stay as they are.

use super::{check_supported, lookup, submit};
use crate::{Context, ErrorKind, OperationError, View, networks};
use berth_docker_notation::network;
use berth_docker_notation::service::swarm::InitRequest;
use berth_model::HostId;
use berth_model::service::ServiceCommand;

/// Turns on swarm mode, and returns the client's [own node](lookup::own_node).
pub async fn init(
    context: &Context,
    view: &View,
    request: impl Into<InitRequest>,
) -> Result<HostId, OperationError> {
    let InitRequest { document, is_forced } = request.into();
    check_supported(view)?;
    let node = lookup::own_node(view).map(|host| host.id).ok_or_else(|| {
        OperationError::unavailable("the endpoint has no host yet; add one with `berth join`")
    })?;
    match (view.is_swarm(), is_forced) {
        (false, _) => {
            submit(context, view, "enable swarm", ServiceCommand::EnableSwarm { document }).await?;
        }
        // The state is replicated, so there is nothing to recover.
        (true, true) => {}
        // Clients match on the first sentence.
        (true, false) => {
            return Err(OperationError::unavailable(
                "This node is already part of a swarm. Use \"docker swarm leave\" to leave it.",
            ));
        }
    }
    Ok(node)
}

/// Turns off swarm mode. Removes the services, and the secrets, configs and overlay networks that no
/// container uses.
pub async fn leave(context: &Context, view: &View, force: bool) -> Result<(), OperationError> {
    if !view.is_swarm() {
        // Clients leave during clean-up, and take this error for success.
        return Err(OperationError::unavailable("This node is not part of a swarm"));
    }
    if !force {
        return Err(OperationError::unavailable(
            "leaving the swarm removes all services, secrets, configs and overlay networks of this \
             endpoint; use `--force` to leave",
        ));
    }
    submit(context, view, "disable swarm", ServiceCommand::DisableSwarm).await?;
    let view = View { fleet: context.newest(), ..*view };
    let own = view.fleet.networks_of(view.endpoint);
    let overlays: Vec<String> =
        own.filter(|it| network::is_overlay(&it.options)).map(|it| it.id.to_string()).collect();
    // Without a retry key, one request can remove several networks.
    let context = Context { retry_key: None, ..context.clone() };
    for id in overlays {
        // All tasks are stopping already, so the waits for them overlap.
        if let Err(error) = networks::remove(&context, &view, &id).await
            && !matches!(error.kind, ErrorKind::Forbidden | ErrorKind::NotFound)
        {
            return Err(error);
        }
    }
    Ok(())
}
