//! Notifies the file watchers in running containers of a push to their live mounts. A live mount is
//! an NFS mount, so the container's guest agent must raise the inotify events in its own kernel.

use super::{binds, store};
use crate::OperationError;
use crate::image_prefetch::ImagePrefetcher;
use crate::streams::StreamError;
use berth_model::container::guest_operation::GuestOperation;
use berth_model::files::{BindSource, FilesOperation, MountChanges, TREE, WATCHERS_LABEL};
use berth_model::stream::StreamRequest;
use berth_model::volume::Mount;
use berth_model::{ContainerId, VmState, VolumeId, VolumeMount};
use futures_util::{StreamExt as _, stream};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

const CONCURRENT_NOTIFICATIONS: usize = 8;
/// Maximum number of paths for one container. Each path takes several NFS requests.
const PATHS_MAX: usize = 1000;
/// Maximum duration of all notifications of one push. An NFS client waits for its server forever.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Notifies the running containers that mount `volume` through its file server of the changed
/// pushed `paths`. Returns a warning for each container that missed events.
pub async fn notify(
    cell: &ImagePrefetcher<'_>,
    volume: VolumeId,
    paths: &BTreeSet<String>,
) -> Vec<String> {
    let fleet = cell.scheduler.watch().borrow().clone();
    let mut clients = Vec::new();
    for vm in fleet.volume_users(volume).filter(|vm| matches!(vm.state, VmState::Running { .. })) {
        // A VM that has the volume's disk runs the push in its own kernel, which raises the events.
        let mounts = vm.spec.mounts().filter_map(|mount| match mount {
            Mount::Volume(mount) => Some(mount),
            Mount::Copy(_)
            | Mount::Own(_)
            | Mount::Unknown(_)
            | Mount::Device(_)
            | Mount::Secret(_)
            | Mount::Socket(_) => None,
        });
        let mounts: Vec<VolumeMount> = mounts
            .filter(|it| it.volume == volume && it.link.is_some_and(|link| link.is_client()))
            .collect();
        if !mounts.is_empty() {
            clients.push((vm.id, vm.name.clone(), mounts));
        }
    }
    if clients.is_empty() || paths.is_empty() {
        return Vec::new();
    }
    let deadline = Instant::now() + TIMEOUT;
    let mounts = clients.iter().flat_map(|(_, _, mounts)| mounts);
    let sources: BTreeSet<String> =
        mounts.filter_map(VolumeMount::pushed_path).map(str::to_owned).collect();
    let found = match before(deadline, binds::follow(cell, volume, sources)).await {
        Ok(found) => found,
        Err(error) => return vec![format!("file watchers in containers missed the push: {error}")],
    };
    let mut pending = Vec::new();
    for (id, name, mounts) in clients {
        let (changes, count) = changes_in(&mounts, &found, paths);
        if count > 0 {
            pending.push((id, name, changes, count));
        }
    }
    let notifications = stream::iter(pending).map(|(id, name, changes, count)| async move {
        match before(deadline, send(cell, id, changes)).await {
            Ok(()) if count > PATHS_MAX => Some(format!(
                "file watchers in container {name} got events for only {PATHS_MAX} of {count} paths"
            )),
            Ok(()) => None,
            Err(error) => {
                Some(format!("file watchers in container {name} missed the push: {error}"))
            }
        }
    });
    let warnings: Vec<_> = notifications.buffer_unordered(CONCURRENT_NOTIFICATIONS).collect().await;
    warnings.into_iter().flatten().collect()
}

/// Returns the first [`PATHS_MAX`] of the `paths` that are visible in `mounts`, and the number of
/// all visible paths. `found` has the mounts' sources with their symlinks resolved.
fn changes_in(
    mounts: &[VolumeMount],
    found: &BTreeMap<String, BindSource>,
    paths: &BTreeSet<String>,
) -> (MountChanges, usize) {
    let (mut changes, mut count) = (MountChanges::new(), 0);
    for mount in mounts {
        let subpath = match mount.pushed_path().and_then(|source| found.get(source)) {
            Some(BindSource::Found { path, .. }) => format!("{TREE}{path}"),
            Some(BindSource::NotPushed | BindSource::Missing) | None => mount.subpath.clone(),
        };
        for path in paths {
            let stored = format!("{TREE}{path}");
            let Ok(rest) = Path::new(&stored).strip_prefix(&subpath) else { continue };
            count += 1;
            if count <= PATHS_MAX {
                changes.entry(mount.path.clone()).or_default().insert(rest.display().to_string());
            }
        }
    }
    (changes, count)
}

/// Has a container's guest agent raise the events. Succeeds if the container has stopped.
async fn send(
    cell: &ImagePrefetcher<'_>,
    id: ContainerId,
    changes: MountChanges,
) -> Result<(), OperationError> {
    let fleet = cell.scheduler.watch().borrow().clone();
    let Some(vm) = fleet.container(id) else { return Ok(()) };
    let VmState::Running { host, stop: None, .. } = vm.state else { return Ok(()) };
    let host = fleet.host(host).ok_or(StreamError::HostUnknown(host))?;
    if !host.facts.labels.contains_key(WATCHERS_LABEL) {
        return Err(StreamError::Older(host.facts.name.clone()).into());
    }
    let input = serde_json::to_vec(&changes).expect("strings serialize to JSON");
    let errand = GuestOperation::Files(FilesOperation::NotifyWatchers);
    let request = StreamRequest::Errand { container: id, epoch: vm.epoch, errand };
    let target = cell.streams.open(host, request).await?;
    store::exchange(target, stream::iter([Ok(input.into())])).await.map(drop)
}

async fn before<T>(
    deadline: Instant,
    work: impl Future<Output = Result<T, OperationError>>,
) -> Result<T, OperationError> {
    timeout_at(deadline, work).await.unwrap_or_else(|_| {
        Err(OperationError::unavailable(format!("timed out after {} s", TIMEOUT.as_secs())))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_made_relative_to_resolved_mount_sources() {
        let mount = |source, path: &str| {
            VolumeMount::of_pushed(VolumeId::from_bytes([1; 16]), source, path.to_owned(), false)
        };
        let mounts = [mount("/app", "/src"), mount("/link", "/file"), mount("/other", "/other")];
        let target = BindSource::Found { path: "/app/d/a".to_owned(), is_small: true };
        let found = [("/link".to_owned(), target)].into();
        let paths = ["/app/d/a", "/apple"].map(str::to_owned).into();
        let (changes, count) = changes_in(&mounts, &found, &paths);
        assert_eq!(serde_json::to_string(&changes).unwrap(), r#"{"/file":[""],"/src":["d/a"]}"#);
        assert_eq!(count, 2);
    }
}
