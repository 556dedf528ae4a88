//! Connects a container to a network, and disconnects it.
//!
//! Guarantees: for a running container, the response is sent after its guest has applied the
//! change. If the DHCP server of an external network assigns no address, the container is not
//! connected.

use super::{attaching, check_supported};
use crate::streams::StreamError;
use crate::{Context, OperationError, View};
use berth_docker_notation::network::nic::NicOptions;
use berth_docker_notation::network::{Listed, NONE};
use berth_model::command::CommandBody;
use berth_model::container::NetworkMode;
use berth_model::stream::{StreamRefusal, StreamRequest};
use berth_model::{ContainerId, ContainerVm, NetworkId, Rejection, VmState};
use berth_scheduler::{Fleet, SubmitError};

pub async fn connect(
    context: &Context,
    view: &View,
    network: &str,
    container: &str,
    options: NicOptions,
) -> Result<(), OperationError> {
    check_supported(view)?;
    let (requested, network) = (network, view.network(network)?);
    let vm = view.container(container)?;
    match &vm.spec.network {
        NetworkMode::Attached(_) if network.name != NONE => {}
        NetworkMode::None | NetworkMode::Attached(_) => {
            return Err(OperationError::forbidden(
                "container cannot be connected to multiple networks with one of the networks in \
                 private (none) mode",
            ));
        }
        NetworkMode::Egress => {
            return Err(OperationError::conflict(format!(
                "container {} was created before this cell supported networks; create it again",
                vm.name
            )));
        }
    }
    if network.has(vm) {
        // Docker Engine keeps the settings of a container that is not running.
        if vm.state.charged().is_none() {
            return Ok(());
        }
        return Err(OperationError::forbidden(format!(
            "endpoint with name {} already exists in network {}",
            vm.name, network.name
        )));
    }
    let nic = Box::new(attaching::nic(view, requested, options)?);
    if network.kept.is_none() {
        attaching::create_default(context, view).await?;
    }
    let command = CommandBody::ConnectContainer { id: vm.id, nic };
    match context.submit(view.endpoint, command).await {
        Ok(_) => {}
        Err(SubmitError::Rejected(Rejection::HostRefuses { .. })) => {
            return Err(OperationError::conflict(format!(
                "the host of container {} has no access to network {}; stop the container, connect \
                 it, and start it again",
                vm.name, network.name
            )));
        }
        Err(error) => return Err(error.into()),
    }
    if await_nics(context, vm.id).await?.contains(&network.id) {
        return Err(roll_back(context, view, vm, &network).await);
    }
    Ok(())
}

/// Disconnects a container from a network on which DHCP assigned it no address, and returns the
/// error for the client.
async fn roll_back(
    context: &Context,
    view: &View,
    vm: &ContainerVm,
    network: &Listed<'_>,
) -> OperationError {
    let command = CommandBody::DisconnectContainer { id: vm.id, network: network.id };
    let end = match context.submit(view.endpoint, command).await {
        Ok(_) => "the container was not connected".to_owned(),
        Err(error) => format!(
            "the container is connected without an address, and disconnecting it \
             failed: {error}"
        ),
    };
    OperationError::internal(format!(
        "no DHCP server on network {} gave container {} an address in time; {end}",
        network.name, vm.name
    ))
}

pub async fn disconnect(
    context: &Context,
    view: &View,
    network: &str,
    container: &str,
) -> Result<(), OperationError> {
    check_supported(view)?;
    let vm = view.container(container)?;
    let (network, name) = of_container(view, vm, network)?;
    let nics = vm.spec.network.attachments().map_or(&[][..], |attached| attached.nics.as_slice());
    if !nics.iter().any(|nic| nic.network == network) {
        // Docker Engine has two wordings, and Terraform matches this one.
        let article = if vm.state.charged().is_some() { "" } else { "the " };
        return Err(OperationError::forbidden(format!(
            "container {} is not connected to {article}network {name}",
            vm.id
        )));
    }
    let command = CommandBody::DisconnectContainer { id: vm.id, network };
    context.submit(view.endpoint, command).await?;
    await_nics(context, vm.id).await?;
    Ok(())
}

/// Resolves the network from which to disconnect `vm` to its ID and name. The ID of a removed
/// network is accepted if `vm` is still attached to that network, because `vm` cannot start until
/// it is disconnected.
fn of_container<'a>(
    view: &'a View,
    vm: &ContainerVm,
    name_or_id: &'a str,
) -> Result<(NetworkId, &'a str), OperationError> {
    let attached_id = name_or_id.parse::<NetworkId>().ok().filter(|id| {
        let attached = vm.spec.network.attachments();
        attached.is_some_and(|attached| attached.nics.iter().any(|nic| nic.network == *id))
    });
    match attached_id {
        Some(id) => Ok((id, name_or_id)),
        None => view.network(name_or_id).map(|network| (network.id, network.name)),
    }
}

/// Waits until a running guest has the networks that the fleet assigns to it. Returns the networks
/// on which an external DHCP server assigned no address. The node keeps retrying those networks and
/// configures the others meanwhile.
async fn await_nics(context: &Context, id: ContainerId) -> Result<Vec<NetworkId>, OperationError> {
    let fleet = context.newest();
    // Do not wait for a paused container: its guest applies the network change when it is unpaused.
    let Some(vm) = fleet.container(id).filter(|vm| !vm.is_paused()) else {
        return Ok(Vec::new());
    };
    let VmState::Running { host, .. } = &vm.state else { return Ok(Vec::new()) };
    let (Some(host), Some(attached)) = (fleet.host(*host), vm.spec.network.attachments()) else {
        return Ok(Vec::new());
    };
    let networks = attached.nics.iter().map(|nic| nic.network).collect();
    let request = StreamRequest::AwaitNics { container: id, epoch: vm.epoch, networks };
    match context.operations.streams.execute(host, request).await {
        // A refusal because the container's run has ended counts as success: the next run starts
        // with the new networks.
        Ok(())
        | Err(StreamError::Refused(StreamRefusal::NotHere(_) | StreamRefusal::OtherEpoch(_))) => {
            Ok(Vec::new())
        }
        Err(error) => {
            let unaddressed = without_address(&context.newest(), id);
            let is_late = matches!(error, StreamError::Failed(_)) && !unaddressed.is_empty();
            if is_late { Ok(unaddressed) } else { Err(error.into()) }
        }
    }
}

fn without_address(fleet: &Fleet, id: ContainerId) -> Vec<NetworkId> {
    let attachments = fleet.container(id).and_then(|vm| vm.spec.network.attachments());
    let nics = attachments.into_iter().flat_map(|attachments| &attachments.nics);
    nics.filter(|nic| nic.address.is_unspecified()).map(|nic| nic.network).collect()
}
