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

use crate::{Context, OperationError, View, outcome};
use berth_docker_notation::network::{self, Listed, NetworkRequest, nic};
use berth_model::command::{CommandBody, NewNetwork};
use berth_model::service::TaskPhase;
use berth_model::{ContainerVm, NetworkId, Rejection};
use berth_scheduler::{Fleet, SubmitError};
use std::time::Duration;

/// Suffix of the error messages for requests that are refused until all hosts support networks.
const OLDER_HOSTS: &str = "some hosts run an older release";

/// Time that a task may need to stop, in addition to its drain, grace period and flush.
const STOP_MARGIN: Duration = Duration::from_secs(15);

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
    if network::is_overlay(&new.options) && !view.is_swarm() {
        return Err(OperationError::bad(
            "overlay networks need swarm mode; run `docker swarm init`, or use driver bridge, \
             whose networks also span all hosts",
        ));
    }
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

/// Whether a service or a container, running or not, is attached to the network.
pub fn is_used(fleet: &Fleet, id: NetworkId) -> bool {
    fleet.network_users(id).next().is_some()
        || fleet.network(id).is_some_and(|it| fleet.service_using_network(it).is_some())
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
    await_retired_tasks(context, &view.fleet, id).await;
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

/// If only retired tasks keep the network in use, waits until they have stopped. `docker stack rm`
/// removes a stack's networks straight after its services.
async fn await_retired_tasks(context: &Context, fleet: &Fleet, id: NetworkId) {
    let Some(stop_time) = time_until_unused(fleet, id) else { return };
    let mut fleets = context.operations.scheduler.watch();
    let stopped = outcome::settled(&mut fleets, fleet.index(), |fleet| {
        holders(fleet, id).next().is_none().then_some(())
    });
    // After a timeout, the removal fails with the names of the tasks.
    let _ = tokio::time::timeout(stop_time + STOP_MARGIN, stopped).await;
}

/// Returns the time in which the network's users stop, if it has any and all are retired tasks.
fn time_until_unused(fleet: &Fleet, id: NetworkId) -> Option<Duration> {
    if fleet.services_on(id).next().is_some() {
        return None;
    }
    let mut longest = None;
    for vm in holders(fleet, id) {
        let task = vm.task().filter(|task| task.phase != TaskPhase::Active)?;
        let drain = task.drains_until.map_or(0, |until| until.0.saturating_sub(fleet.time().0));
        let grace = Duration::from_secs(vm.spec.stop_timeout_seconds.unwrap_or(0).into());
        longest = longest.max(Some(Duration::from_millis(drain) + grace + outcome::flush_time(vm)));
    }
    longest
}

/// Returns the container VMs that prevent the network's removal.
fn holders(fleet: &Fleet, id: NetworkId) -> impl Iterator<Item = &ContainerVm> {
    fleet.network_users(id).filter(|vm| vm.state.holds_volumes())
}

fn in_use(context: &Context, id: NetworkId, name: &str) -> OperationError {
    let fleet = context.newest();
    if let Some(service) = fleet.network(id).and_then(|it| fleet.service_using_network(it)) {
        return OperationError::forbidden(format!(
            "error while removing network: network {name} is in use by service {}",
            service.name()
        ));
    }
    let holders = holders(&fleet, id).map(|vm| {
        let endpoint = nic::endpoint_id(vm.id, id);
        format!("name:\"{}\" id:\"{}\"", vm.name, &endpoint[..12])
    });
    let holders = holders.collect::<Vec<_>>().join(", ");
    OperationError::forbidden(format!(
        "error while removing network: network {name} has active endpoints ({holders})"
    ))
}
