//! Removes the unused objects of an endpoint that pass a filter.
//!
//! Guarantees: an object that comes into use during a prune stays. Container networks are never
//! removed, because operators manage them.

use crate::images::Committer;
use crate::images::remove::{apply_removal, builder_image, plan};
use crate::volumes::owners::VolumeOwners;
use crate::{
    Context, ErrorKind, OperationError, View, clock, containers, event_publisher, volumes,
};
use berth_docker_notation::filter::Filters;
use berth_docker_notation::image as show;
use berth_docker_notation::volume::ANONYMOUS;
use berth_docker_notation::volume::filter_labels;
use berth_model::command::CommandBody;
use berth_model::{
    Bytes, ContainerVm, DockerAction, DockerEventBody, DockerEventSubject, Image, ImageId, Network,
    NetworkId, VmState, Volume,
};
use berth_scheduler::{Fleet, SubmitError};
use serde_json::Value;

pub struct Pruned<T> {
    pub removed: Vec<T>,
    pub reclaimed: Bytes,
}

/// Removes containers that are not running, and returns their IDs. Tasks are left to their services.
pub async fn containers(
    context: &Context,
    filters: &Filters,
) -> Result<Pruned<String>, OperationError> {
    let until = filters.until(clock::now())?;
    let view = context.view().await?;
    let vms: Vec<&ContainerVm> = view
        .containers()
        .filter(|vm| is_down(vm) && vm.task().is_none() && vm.extension.hold().is_none())
        .filter(|vm| until.is_none_or(|until| vm.meta.created_at.0 * 1_000_000 < until))
        .filter(|vm| filters.pass_labels(&vm.spec.labels))
        .collect();
    let sizes = containers::sizes::sizes(context, &view, vms.iter().copied()).await;
    let (mut removed, mut reclaimed) = (Vec::new(), 0);
    for vm in vms {
        let remove = CommandBody::RemoveContainer { id: vm.id, force: false };
        match context.submit(view.endpoint, remove).await {
            Ok(_) => {
                removed.push(vm.id.to_string());
                reclaimed += sizes.get(&vm.id).map_or(0, |size| size.0);
            }
            // Skip this container: another request started or removed it during the prune.
            Err(SubmitError::Rejected(_)) => {}
            Err(error) => return Err(error.into()),
        }
    }
    let events = event_publisher::of_prune(Bytes(reclaimed));
    context
        .operations
        .event_publisher
        .publish_and_wait(&context.caller, view.endpoint, events)
        .await;
    Ok(Pruned { removed, reclaimed: Bytes(reclaimed) })
}

fn is_down(vm: &ContainerVm) -> bool {
    match &vm.state {
        VmState::Created | VmState::Exited { .. } => !vm.is_returning(),
        VmState::Pending { .. }
        | VmState::Waiting { .. }
        | VmState::Starting { .. }
        | VmState::Running { .. }
        | VmState::Removing { .. } => false,
    }
}

/// Removes networks without containers or services, and returns their names.
pub async fn networks(context: &Context, filters: &Filters) -> Result<Vec<String>, OperationError> {
    let until = filters.until(clock::now())?;
    let view = context.view().await?;
    let is_prunable = |network: &&Network| {
        !network.is_default()
            && network.outer.is_none()
            && !crate::networks::is_used(&view.fleet, network.id)
            && until.is_none_or(|until| network.meta.created_at.0 * 1_000_000 < until)
            && filters.pass_labels(&network.meta.labels)
    };
    let networks: Vec<&Network> =
        view.fleet.networks_of(view.endpoint).filter(is_prunable).collect();
    let mut removed = Vec::new();
    for network in networks {
        let remove = CommandBody::RemoveNetwork { id: network.id };
        match context.submit(view.endpoint, remove).await {
            Ok(_) => removed.push(network.name.clone()),
            // Skip this network: during the prune, a container attached to it or another request
            // removed it.
            Err(SubmitError::Rejected(_)) => {}
            Err(error) => return Err(error.into()),
        }
    }
    // Publish no prune event if no network was removed. The cell may not support networks yet, and
    // its older replicas could not decode a network event.
    if !removed.is_empty() {
        publish_network_prune(context, &view).await;
    }
    Ok(removed)
}

/// Publishes the event for a network prune, which refers to no specific network.
async fn publish_network_prune(context: &Context, view: &View) {
    let id = NetworkId::from_bytes([0; 32]);
    let subject =
        DockerEventSubject::Network { id, name: String::new(), container: None, outer: false };
    let event = DockerEventBody { subject, deed: DockerAction::Pruned { reclaimed: Bytes::ZERO } };
    context
        .operations
        .event_publisher
        .publish_and_wait(&context.caller, view.endpoint, event)
        .await;
}

/// Removes images without containers or services, and returns the entries of [`plan`] for each.
pub async fn images(
    context: &Context,
    filters: &Filters,
    dangling_only: bool,
) -> Result<Pruned<Value>, OperationError> {
    let until = filters.until(clock::now())?;
    let view = context.view().await?;
    let is_prunable = |image: &&Image| {
        (!dangling_only || image.tags().next().is_none())
            && until.is_none_or(|until| show::created(image).0 <= until / 1_000_000)
            && filters.pass_labels(&image.config.labels)
    };
    let ids: Vec<ImageId> =
        view.fleet.images_of(view.endpoint).filter(is_prunable).map(|image| image.id).collect();
    let (mut deleted, mut freed) = (Vec::new(), 0);
    for id in ids {
        // Re-read the fleet for each image, to count the freed bytes correctly: a shared layer is
        // freed only with the last image that uses it.
        let view = context.view().await?;
        // Check again that the image is prunable: it may have been tagged since the prune listed
        // its candidates.
        let image = view.fleet.image(view.endpoint, id).filter(|image| !image.removed);
        let Some(image) = image.filter(is_prunable) else { continue };
        let is_builder = builder_image(&view).is_some_and(|(_, builder)| builder == id);
        let has_service = view.fleet.service_using_image(view.endpoint, id).is_some();
        if is_builder || has_service || view.containers().any(|vm| vm.spec.image == id) {
            continue;
        }
        let name = id.to_string();
        // A prune removes the image with all of its references.
        let mut removal = plan(&view, image, &name, None, true)?;
        removal.references = image.references.iter().cloned().collect();
        match apply_removal(context, &view, id, &removal, false).await {
            Ok(()) => {}
            // A container started to use the image during the prune.
            Err(error) if error.kind == ErrorKind::Conflict => continue,
            Err(error) => return Err(error),
        }
        deleted.extend(removal.answer);
        freed += removal.freed;
    }
    let reclaimed = Bytes(freed);
    Committer::new(context, context.view().await?.endpoint)
        .publish_event(String::new(), String::new(), DockerAction::Pruned { reclaimed })
        .await;
    Ok(Pruned { removed: deleted, reclaimed })
}

/// Removes unused volumes, and returns their names. Named volumes are removed only with `all`.
pub async fn volumes(
    context: &Context,
    filters: &Filters,
    all: bool,
) -> Result<Pruned<String>, OperationError> {
    let view = context.view().await?;
    let is_prunable = |owners: &VolumeOwners<'_>, volume: &Volume| {
        (all || volume.meta.labels.contains_key(ANONYMOUS))
            && !owners.is_used(volume)
            && filters.pass_labels(&filter_labels(volume))
    };
    let owners = VolumeOwners::of(&view.fleet, view.endpoint);
    let volumes: Vec<&Volume> =
        view.fleet.volumes_of(view.endpoint).filter(|it| is_prunable(&owners, it)).collect();
    let sizes = volumes::sizes(context, &view.fleet, volumes.iter().copied()).await;
    let (mut removed, mut reclaimed) = (Vec::new(), Bytes::ZERO);
    for volume in volumes {
        let fleet = context.newest();
        if !fleet
            .volume(volume.id)
            .is_some_and(|it| is_prunable(&VolumeOwners::of(&fleet, view.endpoint), it))
        {
            continue;
        }
        match volumes::remove(context, &view, volume.id).await {
            Ok(()) => {
                removed.push(volume.name.clone());
                reclaimed += sizes.get(&volume.id).copied().unwrap_or_default();
            }
            // Skip this volume: during the prune, a container started to use it or another request
            // removed it.
            Err(SubmitError::Rejected(_)) => {}
            Err(error) => return Err(error.into()),
        }
    }
    // Publish no prune event if no volume was removed. The cell may not support volumes yet, and
    // its older replicas could not decode a volume event.
    if !removed.is_empty() {
        let subject = DockerEventSubject::Volume { name: String::new() };
        let event = DockerEventBody { subject, deed: DockerAction::Pruned { reclaimed } };
        context
            .operations
            .event_publisher
            .publish_and_wait(&context.caller, view.endpoint, event)
            .await;
    }
    Ok(Pruned { removed, reclaimed })
}

#[doc(hidden)]
pub fn is_used(fleet: &Fleet, volume: &Volume) -> bool {
    VolumeOwners::of(fleet, volume.endpoint()).is_used(volume)
}
