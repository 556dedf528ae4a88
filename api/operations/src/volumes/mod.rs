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
pub mod owners;
pub mod place;
pub mod sharing;

use crate::controllers::host_on;
use crate::streams::StreamChunk;
use crate::{Context, View};
use berth_model::command::CommandBody;
use berth_model::stream::{StreamRequest, VolumeStreamRequest};
use berth_model::{
    Bytes, ContainerSpec, DatastoreId, Epoch, Volume, VolumeId, VolumePlace, VolumeState,
};
use berth_scheduler::{Fleet, SubmitError};
use futures_util::future::join_all;
use std::collections::BTreeMap;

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
pub(crate) async fn remove_unused(context: &Context, view: &View, id: VolumeId) {
    let fleet = context.newest();
    if fleet
        .volume(id)
        .is_some_and(|it| owners::VolumeOwners::of(&fleet, view.endpoint).is_used(it))
    {
        return;
    }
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

/// Waits for the file servers of these volumes to stop, if their last containers have just stopped.
pub async fn await_idle_servers(context: &Context, volumes: &[VolumeId]) {
    const TIMEOUT: std::time::Duration = std::time::Duration::from_secs(20);
    let lingers = |fleet: &Fleet, id: VolumeId| {
        fleet.volume_holders(id).any(|(vm, _)| vm.spec.is_file_server())
            && !fleet.volume_users(id).any(|vm| vm.state.holds_volumes())
    };
    let mut fleets = context.operations.scheduler.watch();
    let stopped = fleets.wait_for(|fleet| !volumes.iter().any(|id| lingers(fleet, *id)));
    // After a timeout, the caller's command is refused with the server's name.
    let _ = tokio::time::timeout(TIMEOUT, stopped).await;
}
