//! Keeps containers' copies of pushed files current: before a client starts a container, and
//! after a push. Restarts by a policy or by HA use the copy that is on the delta disk.

use super::{binds, store};
use crate::OperationError;
use crate::containers::guest_operations;
use crate::image_prefetch::ImagePrefetcher;
use crate::streams::StreamError;
use berth_model::command::CommandBody;
use berth_model::container::guest_operation::GuestOperation;
use berth_model::files::{
    BindSource, FilesOperation, StoreRequest, TIME_ZONE_FILES, is_within, overlap,
};
use berth_model::stream::StreamRequest;
use berth_model::{ContainerId, ContainerVm, EndpointId, VmState, VolumeId};
use berth_scheduler::Fleet;
use futures_util::{StreamExt as _, stream};
use std::collections::BTreeSet;

const CONCURRENT_REFRESHES: usize = 4;

/// How a container's read-only bind mounts are to be served at its next start.
#[derive(Default)]
struct Sources {
    live: Vec<String>,
    copied: BTreeSet<String>,
}

/// Prepares a container's read-only bind mounts for a start. Converts them to live mounts from the
/// file server where necessary, and refreshes the copies on the delta disk that serve the other
/// mounts.
pub async fn prepare_start(
    cell: &ImagePrefetcher<'_>,
    id: ContainerId,
) -> Result<(), OperationError> {
    let fleet = cell.scheduler.watch().borrow().clone();
    // Skip running containers that are being restarted: their copies of pushed files were already
    // updated after each push.
    let is_stopped =
        |vm: &&ContainerVm| matches!(vm.state, VmState::Created | VmState::Exited { .. });
    let Some(vm) = fleet.container(id).filter(is_stopped) else { return Ok(()) };
    let Some(volume) = fleet.files_volume(vm.endpoint()).map(|it| it.id) else { return Ok(()) };
    let Sources { live, copied } = classify(cell, &fleet, volume, vm).await?;
    if !live.is_empty() {
        let command = CommandBody::MountFilesLive { id, sources: live };
        cell.scheduler.submit(cell.request(vm.endpoint(), None, command)).await?;
    }
    match copied.is_empty() {
        true => Ok(()),
        false => update(cell, volume, id, &copied).await,
    }
}

/// Whether the container's next start would convert a bind mount from a copy on the delta disk to a
/// live mount from the file server. Returns false if the check fails.
pub async fn needs_live_mounts(
    cell: &ImagePrefetcher<'_>,
    fleet: &Fleet,
    vm: &ContainerVm,
) -> bool {
    let Some(volume) = fleet.files_volume(vm.endpoint()) else { return false };
    classify(cell, fleet, volume.id, vm).await.is_ok_and(|sources| !sources.live.is_empty())
}

/// Decides which of a container's read-only bind sources are mounted live from the file server, and
/// which are copied to the delta disk. A source must be live if it is large, if a container writes
/// to it, or if its path contains a symlink, which the guest then resolves at every start.
async fn classify(
    cell: &ImagePrefetcher<'_>,
    fleet: &Fleet,
    volume: VolumeId,
    vm: &ContainerVm,
) -> Result<Sources, OperationError> {
    let copy_sources: BTreeSet<String> = vm.spec.file_copies().map(|copy| copy.source).collect();
    let mut sources = Sources::default();
    if copy_sources.is_empty() {
        return Ok(sources);
    }
    let others = fleet.volume_users(volume).flat_map(|vm| binds::of(&vm.spec, Some(volume)));
    let written: BTreeSet<String> = others.filter(|it| it.writes).map(|it| it.source).collect();
    let found = binds::follow(cell, volume, &copy_sources | &written).await?;
    for source in copy_sources {
        let is_time_zone = TIME_ZONE_FILES.contains(&source.as_str());
        let mut writers = written.iter().flat_map(|it| binds::names(&found, it));
        match found.get(&source) {
            Some(BindSource::Found { path, is_small }) => {
                let is_plain = *is_small && *path == source;
                if is_time_zone || is_plain && !writers.any(|it| overlap(it, &source)) {
                    sources.copied.insert(source);
                } else {
                    sources.live.push(source);
                }
            }
            // The time zone file is not among the pushed files. Still update it if the container
            // has run before, because the delta disk may hold a stale copy.
            _ if is_time_zone => sources.copied.extend((vm.epoch.0 > 0).then_some(source)),
            Some(BindSource::NotPushed | BindSource::Missing) | None => {
                return Err(binds::not_pushed(&source));
            }
        }
    }
    Ok(sources)
}

/// Refreshes the copies of the `changed` pushed paths in running containers. Returns a warning for
/// each container whose copy could not be refreshed.
pub async fn refresh(
    cell: &ImagePrefetcher<'_>,
    endpoint: EndpointId,
    changed: &[String],
) -> Vec<String> {
    let fleet = cell.scheduler.watch().borrow().clone();
    let Some(volume) = fleet.files_volume(endpoint).map(|it| it.id) else { return Vec::new() };
    // Also update containers that are waiting, restarting or stopped for a host shutdown, because
    // they start without another `prepare_start`.
    let active = |vm: &&ContainerVm| {
        crate::outcome::is_up(&vm.state)
            || matches!(vm.state, VmState::Waiting { .. })
            || vm.is_restarting()
            || fleet.is_frozen(vm.id)
    };
    let mut stale = Vec::new();
    for vm in fleet.containers_of(endpoint).filter(active) {
        let sources = vm.spec.file_copies().map(|copy| copy.source);
        let sources: BTreeSet<String> =
            sources.filter(|source| changed.iter().any(|it| overlap(it, source))).collect();
        if !sources.is_empty() {
            stale.push((vm.id, vm.name.clone(), sources));
        }
    }
    let updates = stream::iter(stale).map(|(id, name, sources)| async move {
        let error = update(cell, volume, id, &sources).await.err()?;
        Some(format!("container {name} keeps its old files until you stop and start it: {error}"))
    });
    let warnings: Vec<_> = updates.buffered(CONCURRENT_REFRESHES).collect().await;
    warnings.into_iter().flatten().collect()
}

/// Refreshes a container's copies of the pushed paths `sources`. Retries once, because the first
/// attempt fails if the file server or the container is stopping.
async fn update(
    cell: &ImagePrefetcher<'_>,
    volume: VolumeId,
    id: ContainerId,
    sources: &BTreeSet<String>,
) -> Result<(), OperationError> {
    let is_outermost =
        |path: &&String| !sources.iter().any(|other| other != *path && is_within(path, other));
    let paths: Vec<String> = sources.iter().filter(is_outermost).cloned().collect();
    let once = || async {
        let fleet = cell.scheduler.watch().borrow().clone();
        let Some(vm) = fleet.container(id) else { return Ok(()) };
        let operation =
            GuestOperation::Files(FilesOperation::UpdateCopies { paths: paths.clone() });
        // Read the small archive of pushed files into memory first, so that their volume is not
        // kept in use while a temporary VM boots to update a stopped container.
        let archive = store::ask(cell, volume, StoreRequest::Pack { paths: paths.clone() }).await?;
        let target = if let VmState::Running { host, .. } = vm.state {
            let host = fleet.host(host).ok_or(StreamError::HostUnknown(host))?;
            let request =
                StreamRequest::Errand { container: id, epoch: vm.epoch, errand: operation };
            cell.streams.open(host, request).await?
        } else if matches!(vm.state, VmState::Created | VmState::Exited { .. }) {
            guest_operations::inspect_offline(cell, &fleet, vm, operation).await?
        } else {
            return Err(OperationError::conflict("it is starting"));
        };
        store::exchange(target, stream::iter([Ok(archive.into())])).await.map(drop)
    };
    match once().await {
        Err(_) => once().await,
        done => done,
    }
}
