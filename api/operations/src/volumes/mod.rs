//! Operations on volumes.
//!
//! ```text
//!  create ────────────────────┐
//!  mounting: of a container ──┴► place: which datastore ──► CreateVolume
//!  delete, prune, rm -v ──► RemoveVolume ──► controllers: a node deletes the disk ──► VolumeGone
//!  /v1, schedules ──► StartVolumeJob ──► controllers: a node runs the job ──► TellVolumeJob
//! ```
//!
//! Guarantees: creating a volume writes nothing to a datastore. The first start of a container that
//! mounts the volume creates its disk.

pub mod create;
pub mod mounting;
pub mod place;
pub mod sharing;

use crate::controllers::host_on;
use crate::streams::StreamChunk;
use crate::{Context, OperationError, View};
use berth_model::command::CommandBody;
use berth_model::files::FILES_VOLUME;
use berth_model::stream::{StreamRequest, VolumeStreamRequest};
use berth_model::{
    Bytes, ContainerSpec, DatastoreId, Epoch, Rejection, Volume, VolumeId, VolumePlace, VolumeState,
};
use berth_scheduler::{Fleet, SubmitError};
use futures_util::future::join_all;
use std::collections::BTreeMap;

/// The step of a request that removes a volume; see [`Context::submit_step`].
pub const REMOVE_STEP: &str = "remove volume";

/// Removes a volume with its data, unless it is in use. Returns false if it is already gone.
pub async fn delete(
    context: &Context,
    view: &View,
    volume: &Volume,
) -> Result<bool, OperationError> {
    let is_files = view.fleet.files_volume(view.endpoint).is_some_and(|it| it.id == volume.id);
    let has_copies =
        |vm: &&berth_model::ContainerVm| vm.spec.file_copies().any(|it| !it.is_time_zone());
    if is_files && let Some(vm) = view.containers().find(has_copies) {
        let (name, id) = (&volume.name, vm.id);
        return Err(OperationError::conflict(format!("remove {name}: volume is in use - [{id}]")));
    }
    if volume.name == FILES_VOLUME && view.fleet.volume_users(volume.id).next().is_none() {
        super::files::check_empty(context, view, volume).await?;
    }
    let command = CommandBody::RemoveVolume { id: volume.id, keep: false };
    let removed = context.submit_step(view.endpoint, REMOVE_STEP, None, command).await;
    context.operations.controllers.removals.notify_one();
    match removed.map(drop) {
        Ok(()) => Ok(true),
        Err(SubmitError::Rejected(Rejection::NoSuchVolume(_))) => Ok(false),
        Err(in_use @ SubmitError::Rejected(Rejection::InUse { .. })) => {
            let fleet = context.newest();
            let users = fleet.volume_users(volume.id).map(|vm| vm.id.to_string());
            let users = users.collect::<Vec<_>>().join(", ");
            let name = &volume.name;
            let message = format!("remove {name}: volume is in use - [{users}]");
            Err(OperationError { message, ..in_use.into() })
        }
        Err(error) => Err(error.into()),
    }
}

/// Removes a container's anonymous volumes, unless other containers use them. Remaining volumes are
/// left for `docker volume prune`.
pub async fn remove_anonymous(context: &Context, view: &View, spec: &ContainerSpec) {
    for id in spec.all_volumes() {
        if view.fleet.volume(id).is_some_and(|volume| spec.removes(volume)) {
            remove_unused(context, view, id).await;
        }
    }
}

/// Removes a volume as implicit clean-up. Failures are not returned, because no client requested
/// the removal.
async fn remove_unused(context: &Context, view: &View, id: VolumeId) {
    match remove(context, view, id).await {
        Ok(()) | Err(SubmitError::Rejected(_)) => {}
        Err(error) => tracing::warn!(%error, volume = %id, "cannot remove an unused volume"),
    }
}

/// Commits the removal of a volume with its data.
pub async fn remove(context: &Context, view: &View, id: VolumeId) -> Result<(), SubmitError> {
    context.submit(view.endpoint, CommandBody::RemoveVolume { id, keep: false }).await?;
    context.operations.controllers.removals.notify_one();
    Ok(())
}

/// Returns each volume's disk usage on its datastore, omitting volumes whose usage no host could
/// report.
pub async fn sizes<'a>(
    context: &Context,
    fleet: &Fleet,
    volumes: impl Iterator<Item = &'a Volume>,
) -> BTreeMap<VolumeId, Bytes> {
    let mut sizes = BTreeMap::new();
    let mut by_folder: BTreeMap<(DatastoreId, &str), Vec<VolumeId>> = BTreeMap::new();
    for volume in volumes {
        if volume.state == VolumeState::Planned && volume.epoch == Epoch(0) {
            sizes.insert(volume.id, Bytes::ZERO);
        } else if let VolumePlace::Disk { datastore, folder } = &volume.place {
            by_folder.entry((*datastore, folder.as_str())).or_default().push(volume.id);
        }
    }
    let responses = by_folder.into_iter().map(|((datastore, folder), volumes)| async move {
        let host = host_on(fleet, datastore)?;
        let (folder, ask) = (folder.to_owned(), VolumeStreamRequest::Sizes(volumes.clone()));
        let request = StreamRequest::Volumes { datastore, folder, ask };
        match context.operations.streams.ask(host, request).await {
            Ok(Some(StreamChunk::DiskUse(sizes))) => Some(volumes.into_iter().zip(sizes)),
            Ok(_) => None,
            Err(error) => {
                tracing::warn!(%error, "cannot get the disk usage of volumes from a host");
                None
            }
        }
    });
    sizes.extend(join_all(responses).await.into_iter().flatten().flatten());
    sizes
}
