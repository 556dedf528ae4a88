//! Operations on an endpoint's networks and their attached containers.
//!
//! ```text
//!  create ──► CreateNetwork         delete, prune ──► RemoveNetwork
//!  attaching: for a new container ──► its NICs, and `bridge` with the first one
//!  connect, disconnect ──► the fleet ──► AwaitNics: until the guest has them
//! ```
//!
//! Guarantees: these operations only wait for hosts and never configure them. Hosts get their
//! networks from the fleet.

pub mod attaching;
pub mod connect;

use crate::translate::network::{self, Listed, NetworkRequest, nic};
use crate::{Context, OperationError, View};
use berth_model::command::{CommandBody, NewNetwork};
use berth_model::{NetworkId, Rejection};
use berth_scheduler::SubmitError;

/// Suffix of the error messages for requests that are refused until all hosts support networks.
const OLDER_HOSTS: &str = "some hosts run an older release";

/// Fails if the cell does not support networks yet.
pub fn check_supported(view: &View) -> Result<(), OperationError> {
    if view.fleet.knows_networks() {
        return Ok(());
    }
    Err(OperationError::not_implemented(format!(
        "user-defined networks are not supported yet; use bridge or none; {OLDER_HOSTS}"
    )))
}

/// The step of a request that removes a network; see [`Context::submit_step`].
pub const REMOVE_STEP: &str = "remove network";

/// Checks a request for a new network, as far as that needs no fleet.
pub fn plan(context: &Context, request: NetworkRequest) -> Result<NewNetwork, OperationError> {
    let name = request.name.as_deref().unwrap_or_default();
    if network::is_predefined(name) {
        return Err(OperationError::forbidden(format!(
            "operation is not permitted on predefined {name} network"
        )));
    }
    Ok(request.new_network(NetworkId::from_bytes(context.new_id("network id")))?)
}

pub async fn create(context: &Context, view: &View, new: NewNetwork) -> Result<(), OperationError> {
    check_supported(view)?;
    if new.subnet.is_some() {
        // Create `bridge` first, or the new subnet could take the address range intended for
        // `bridge`.
        attaching::create_default(context, view).await?;
    }
    let message = format!("network with name {} already exists", new.name);
    let create = CommandBody::CreateNetwork(Box::new(new));
    match context.submit_step(view.endpoint, "create network", None, create).await {
        Ok(_) => Ok(()),
        Err(taken @ SubmitError::Rejected(Rejection::NameTaken { .. })) => {
            Err(OperationError { message, ..taken.into() })
        }
        Err(error) => Err(error.into()),
    }
}

/// Removes a network. Container networks are refused, because operators manage them.
pub async fn remove(
    context: &Context,
    view: &View,
    name_or_id: &str,
) -> Result<(), OperationError> {
    check_supported(view)?;
    let predefined_error = |name: &str| {
        OperationError::forbidden(format!("{name} is a pre-defined network and cannot be removed"))
    };
    // berth does not list a `host` network, but clients expect it to exist as a predefined network.
    if name_or_id == "host" {
        return Err(predefined_error("host"));
    }
    let Listed { id, name, kept, .. } = view.network(name_or_id)?;
    if network::is_predefined(name) {
        return Err(predefined_error(name));
    }
    if kept.is_some_and(|network| network.outer.is_some()) {
        return Err(OperationError::forbidden(format!(
            "{name} is a container network; an operator can remove it with berth network delete"
        )));
    }
    match context
        .submit_step(view.endpoint, REMOVE_STEP, None, CommandBody::RemoveNetwork { id })
        .await
    {
        Ok(_) => Ok(()),
        Err(error @ SubmitError::Rejected(Rejection::InUse { .. })) => Err(OperationError {
            cause: OperationError::from(error).cause,
            ..in_use(context, id, name)
        }),
        Err(SubmitError::Rejected(Rejection::NoSuchNetwork(_))) => {
            Err(OperationError::no_such_network(name_or_id))
        }
        Err(error) => Err(error.into()),
    }
}

fn in_use(context: &Context, id: NetworkId, name: &str) -> OperationError {
    let fleet = context.newest();
    let holders = fleet.network_users(id).filter(|vm| vm.state.holds_volumes());
    let holders = holders.map(|vm| {
        let endpoint = nic::endpoint_id(vm.id, id);
        format!("name:\"{}\" id:\"{}\"", vm.name, &endpoint[..12])
    });
    let holders = holders.collect::<Vec<_>>().join(", ");
    OperationError::forbidden(format!(
        "error while removing network: network {name} has active endpoints ({holders})"
    ))
}
