//! Removes pushed files, and protects the volumes that hold some.

use super::routing::{Store, Stores};
use super::{binds, existing, store, stores, volume};
use crate::image_prefetch::ImagePrefetcher;
use crate::task_template::{TaskTemplate, sample_task};
use crate::volumes::owners::VolumeOwners;
use crate::{Context, OperationError, View};
use berth_docker_notation::volume::bind;
use berth_model::files::{StoreRequest, is_within, overlap};
use berth_model::service::{Service, Slots};
use berth_model::volume_data::DataCommand;
use berth_model::{CommandBody, Epoch, Volume, VolumeState};
use std::collections::BTreeSet;

/// The end of the guest agent's error for a path that its store lacks.
const NOT_PUSHED: &str = " has not been pushed";

/// Removes pushed files, unless a container or service mounts them. Also removes the file disks at
/// and below the paths, except for disks with snapshots or backups.
pub async fn remove(
    context: &Context,
    paths: Vec<String>,
    force: bool,
) -> Result<(), OperationError> {
    let (view, cell) = (context.view().await?, context.image_prefetcher());
    let stores = stores(context, existing(context, &view).await?)?;
    let parts = stores.split(&paths);
    check_unmounted(&cell, &view, stores.at(None), &paths).await?;
    for (disk, _) in parts.iter().filter(|(store, _)| store.directory.is_some()) {
        check_unmounted(&cell, &view, disk, &paths).await?;
    }
    let has_disk = |path: &String| stores.within(path).next().is_some();
    for (from, own) in &parts {
        // Either side of a file disk's mount point may lack a path that contains the disk.
        let (optional, required): (Vec<_>, Vec<_>) = own.iter().cloned().partition(has_disk);
        if !required.is_empty() {
            remove_from(&cell, from, required, force).await?;
        }
        for path in optional {
            remove_if_pushed(&cell, from, path, force).await?;
        }
    }
    if view.fleet.feature_level() >= berth_model::FeatureLevel::SAFEGUARDS {
        context.submit(view.endpoint, DataCommand::ForgetPaths(paths.clone()).into()).await?;
    }
    remove_disks(context, &view, &stores, &paths, force).await
}

/// Returns the paths that a service mounts, or would after a rollback.
fn sources_of(view: &View, service: &Service) -> Result<BTreeSet<String>, OperationError> {
    let mut of_slots = Vec::new();
    for spec in service.specs() {
        let template = TaskTemplate::decode(&spec.template)?;
        let names = |slot| sample_task(service.id, &spec.name, slot, 0);
        let (_, is_specific) = template.task(names(1))?;
        let count = if is_specific { spec.replicas.max(1) } else { 1 };
        for slot in (Slots { count, ..view.fleet.slots(service) }).iter() {
            of_slots.push(template.mounts(names(slot))?);
        }
    }
    let mut sources = BTreeSet::new();
    for mounts in of_slots {
        let aliases = mounts.volumes.into_values().filter_map(|mount| {
            let known =
                mount.volume.name.and_then(|name| view.fleet.volume_named(view.endpoint, &name));
            bind::of(known.map_or(&mount.volume.options, |it| &it.options))
        });
        sources.extend(
            mounts.binds.into_values().map(|it| it.source).chain(aliases.map(|it| it.source)),
        );
    }
    Ok(sources)
}

pub(super) async fn check_unmounted(
    cell: &ImagePrefetcher<'_>,
    view: &View,
    from: &Store,
    paths: &[String],
) -> Result<(), OperationError> {
    let mounts_of = |spec| binds::of(spec, Some(from.volume)).into_iter().map(|bind| bind.source);
    let services = view.fleet.services_of(view.endpoint);
    let services: Vec<_> = services
        .map(|it| sources_of(view, it).map(|all| (it.name(), all)))
        .collect::<Result<_, _>>()?;
    let of_services = services.iter().flat_map(|(_, sources)| sources).cloned();
    let sources = view.containers().flat_map(|vm| mounts_of(&vm.spec)).chain(of_services);
    let found = binds::follow(cell, from.volume, sources.collect()).await?;
    let is_removed = |source: &String| {
        binds::names(&found, source).any(|name| paths.iter().any(|path| overlap(path, name)))
    };
    for (service, sources) in services {
        if let Some(source) = sources.into_iter().find(is_removed) {
            return Err(OperationError::conflict(format!(
                "the current or previous spec of service {service} mounts {source}; update or \
                 remove the service first"
            )));
        }
    }
    for vm in view.containers() {
        if let Some(source) = mounts_of(&vm.spec).find(is_removed) {
            return Err(OperationError::conflict(format!(
                "container {} mounts {source}; remove the container first",
                vm.name
            )));
        }
    }
    Ok(())
}

/// Removes the emptied file disks at and below `paths`, and their mount points.
async fn remove_disks(
    context: &Context,
    view: &View,
    stores: &Stores,
    paths: &[String],
    force: bool,
) -> Result<(), OperationError> {
    for directory in stores.directories() {
        if !paths.iter().any(|path| is_within(directory, path)) {
            continue;
        }
        if paths.iter().any(|path| path == directory) {
            let (cell, parent) = (context.image_prefetcher(), stores.enclosing(directory));
            remove_if_pushed(&cell, parent, directory.to_owned(), force).await?;
        }
        let disk = view.fleet.volume(stores.at(Some(directory)).volume);
        let disk =
            disk.filter(|it| VolumeOwners::of(&view.fleet, view.endpoint).blocker(it).is_none());
        if let Some(disk) = disk.filter(|it| it.snapshots.is_empty() && it.backups.is_empty()) {
            let command = CommandBody::RemoveVolume { id: disk.id, keep: false };
            context.submit(view.endpoint, command).await?;
            context.operations.controllers.removals.notify_one();
        }
    }
    Ok(())
}

async fn remove_if_pushed(
    cell: &ImagePrefetcher<'_>,
    from: &Store,
    path: String,
    force: bool,
) -> Result<(), OperationError> {
    match remove_from(cell, from, vec![path], force).await {
        Err(error) if error.message.ends_with(NOT_PUSHED) => Ok(()),
        removed => removed,
    }
}

async fn remove_from(
    cell: &ImagePrefetcher<'_>,
    from: &Store,
    paths: Vec<String>,
    force: bool,
) -> Result<(), OperationError> {
    let request = StoreRequest::Remove { paths, force };
    store::change(cell, from.volume, request, bytes::Bytes::new()).await
}

/// Refuses to remove a volume of pushed files while it contains files. These files are the sources
/// of bind mounts, which would survive the removal of all volumes on Docker Engine.
pub async fn check_empty(
    context: &Context,
    view: &View,
    found: &Volume,
) -> Result<(), OperationError> {
    let is_unwritten = found.state == VolumeState::Planned && found.epoch == Epoch(0)
        || view.fleet.awaits_restore(found);
    let is_disk = found.file_disk_directory().is_some();
    if is_unwritten || !is_disk && volume(context, view).await?.is_none() {
        return Ok(());
    }
    let roots = StoreRequest::List { paths: Vec::new(), pushed_only: true };
    // File disks are reached only through the main volume.
    let is_needed = !is_disk && !view.fleet.file_disks(view.endpoint).is_empty();
    let reason = match store::ask(&context.image_prefetcher(), found.id, roots).await {
        Ok(roots) if roots.is_empty() && !is_needed => return Ok(()),
        Ok(_) => "it holds the endpoint's bind-mounted files; see berth files ls, and remove them \
                  with berth files rm"
            .to_owned(),
        Err(error) => format!(
            "cannot check it for bind-mounted files: {error}; an operator can forget it, and keep its \
             disk, with DELETE /v1/volumes/{}",
            found.id
        ),
    };
    Err(OperationError::conflict(format!("remove {}: {reason}", found.name)))
}
