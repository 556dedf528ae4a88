//! Handlers of the volume routes: list, inspect, create and remove.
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

pub(super) mod create;
pub(super) mod mounting;
pub(super) mod place;
pub(super) mod sharing;
pub(super) mod show;

use super::answer::{self, Answer};
use super::call::{Call, View};
use super::error::DockerError;
use crate::controllers::{can_serve_volumes, host_on};
use crate::streams::{StreamChunk, StreamError};
use crate::translate::container::listing;
use crate::translate::filter::Filters;
use crate::translate::volume::{ANONYMOUS, DRIVER};
use berth_model::command::CommandBody;
use berth_model::files::FILES_VOLUME;
use berth_model::stream::{StreamRequest, VolumeStreamRequest};
use berth_model::{
    Bytes, ContainerSpec, DatastoreId, DockerAction, DockerEventBody, DockerEventSubject, Epoch,
    Rejection, Volume, VolumeId, VolumePlace, VolumeState,
};
use berth_scheduler::{Fleet, SubmitError};
use futures_util::future::join_all;
use hyper::StatusCode;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::time::Duration;

/// How long `docker volume inspect` waits for a host to report a volume's disk usage.
const USAGE_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) async fn list(call: &Call) -> Result<Answer, DockerError> {
    let known = &["dangling", "driver", "label", "name"];
    let filters = Filters::parse(call.query.text("filters"), known)?;
    let dangling = filters.boolean("dangling")?;
    let names = filters.values("name").iter().map(|name| listing::name_pattern(name));
    let names = names.collect::<Result<Vec<_>, _>>()?;
    let view = call.view().await?;
    let criterion = |volume: &&Volume| {
        dangling.is_none_or(|dangling| dangling != is_used(&view.fleet, volume))
            && filters.pass("driver", |criterion| criterion == DRIVER)
            && (names.is_empty() || names.iter().any(|name| name.is_match(&volume.name)))
            && filters.pass_labels(&volume.meta.labels)
    };
    let volumes = view.fleet.volumes_of(view.endpoint).filter(criterion);
    let lines: Vec<Value> = volumes.map(|volume| show::summary(&view.fleet, volume)).collect();
    Ok(answer::json(StatusCode::OK, &json!({"Volumes": lines, "Warnings": []})))
}

pub(super) async fn inspect(call: &Call) -> Result<Answer, DockerError> {
    let view = call.view().await?;
    let volume = view.fleet.volume_named(view.endpoint, &call.name);
    let volume = volume.ok_or_else(|| no_such_volume(&call.name))?;
    let mut body = show::summary(&view.fleet, volume);
    let is_untouched = volume.datastore().is_some()
        && volume.state == berth_model::VolumeState::Planned
        && volume.meta.modified == volume.meta.created
        && view.fleet.volume_users(volume.id).next().is_none();
    if !is_untouched {
        body["Status"] = json!({"berth": show::status(&view.fleet, volume)});
    }
    if let VolumePlace::Nfs { export, .. } = &volume.place {
        let server = nfs_server(call, &view.fleet, export.server).await;
        body["Status"]["berth"]["server"] = json!(server);
    }
    let query_sizes = sizes(call, &view.fleet, std::iter::once(volume));
    let usage = tokio::time::timeout(USAGE_TIMEOUT, query_sizes).await.unwrap_or_default();
    // A volume that was never used has no disk, so omit `UsageData`, as the create and list
    // responses do.
    if usage.values().any(|size| *size > Bytes::ZERO) {
        body["UsageData"] = show::usage(&view.fleet, volume, &usage);
    }
    Ok(answer::json(StatusCode::OK, &body))
}

pub(super) async fn delete(call: &Call) -> Result<Answer, DockerError> {
    let view = call.view().await?;
    let missing = || match call.query.truth("force") {
        true => Ok(answer::empty(StatusCode::NO_CONTENT)),
        false => Err(no_such_volume(&call.name)),
    };
    let Some(volume) = view.fleet.volume_named(view.endpoint, &call.name) else { return missing() };
    let is_files = view.fleet.files_volume(view.endpoint).is_some_and(|it| it.id == volume.id);
    let has_copies =
        |vm: &&berth_model::ContainerVm| vm.spec.file_copies().any(|it| !it.is_time_zone());
    if is_files && let Some(vm) = view.containers().find(has_copies) {
        let (name, id) = (&call.name, vm.id);
        return Err(DockerError::conflict(format!("remove {name}: volume is in use - [{id}]")));
    }
    if volume.name == FILES_VOLUME && view.fleet.volume_users(volume.id).next().is_none() {
        super::files::check_empty(call, &view, volume).await?;
    }
    match remove(call, &view, volume.id).await {
        Ok(()) => Ok(answer::empty(StatusCode::NO_CONTENT)),
        Err(SubmitError::Rejected(Rejection::NoSuchVolume(_))) => missing(),
        Err(SubmitError::Rejected(Rejection::InUse { .. })) => {
            let fleet = call.newest();
            let users = fleet.volume_users(volume.id).map(|vm| vm.id.to_string());
            let users = users.collect::<Vec<_>>().join(", ");
            let name = &call.name;
            Err(DockerError::conflict(format!("remove {name}: volume is in use - [{users}]")))
        }
        Err(error) => Err(error.into()),
    }
}

pub(super) async fn prune(call: &Call) -> Result<Answer, DockerError> {
    let filters = Filters::parse(call.query.text("filters"), &["all", "label", "label!"])?;
    // Before API 1.42, prune also removes named volumes.
    let all = filters.boolean("all")?.unwrap_or(false) || call.version.is_before(42);
    let view = call.view().await?;
    let is_prunable = |volume: &&Volume| {
        (all || volume.meta.labels.contains_key(ANONYMOUS))
            && !is_used(&view.fleet, volume)
            && filters.pass_labels(&volume.meta.labels)
    };
    let volumes: Vec<&Volume> = view.fleet.volumes_of(view.endpoint).filter(is_prunable).collect();
    let sizes = sizes(call, &view.fleet, volumes.iter().copied()).await;
    let (mut removed, mut reclaimed) = (Vec::new(), Bytes::ZERO);
    for volume in volumes {
        match remove(call, &view, volume.id).await {
            Ok(()) => {
                removed.push(&volume.name);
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
        call.docker.event_publisher.publish_and_wait(&call.caller, view.endpoint, event).await;
    }
    let body = json!({"VolumesDeleted": removed, "SpaceReclaimed": reclaimed.0});
    Ok(answer::json(StatusCode::OK, &body))
}

/// Removes a container's anonymous volumes, unless other containers use them. Remaining volumes are
/// left for `docker volume prune`.
pub(super) async fn remove_anonymous(call: &Call, view: &View, spec: &ContainerSpec) {
    for id in spec.all_volumes() {
        if view.fleet.volume(id).is_some_and(|volume| spec.removes(volume)) {
            remove_unused(call, view, id).await;
        }
    }
}

/// Removes a volume as implicit clean-up. Failures are not returned, because no client requested
/// the removal.
async fn remove_unused(call: &Call, view: &View, id: VolumeId) {
    match remove(call, view, id).await {
        Ok(()) | Err(SubmitError::Rejected(_)) => {}
        Err(error) => tracing::warn!(%error, volume = %id, "cannot remove an unused volume"),
    }
}

async fn remove(call: &Call, view: &View, id: VolumeId) -> Result<(), SubmitError> {
    call.submit(view.endpoint, CommandBody::RemoveVolume { id, keep: false }).await?;
    call.docker.controllers.removals.notify_one();
    Ok(())
}

/// Returns each volume's disk usage on its datastore, omitting volumes whose usage no host could
/// report.
pub(super) async fn sizes<'a>(
    call: &Call,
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
        match call.docker.streams.ask(host, request).await {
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

/// Asks one host to check whether the NFS server at `server` responds. Containers connect from
/// their host's address, so the result also shows whether they can reach the server. Returns `None`
/// if no host can run the check.
async fn nfs_server(call: &Call, fleet: &Fleet, server: Ipv4Addr) -> Option<&'static str> {
    let host = fleet.hosts().find(|host| can_serve_volumes(host))?;
    match call.docker.streams.execute(host, StreamRequest::NfsServer(server)).await {
        Ok(()) => Some("answers"),
        Err(StreamError::Failed(_)) => Some("does not answer"),
        Err(error) => {
            tracing::warn!(%error, "cannot check the NFS server from a host");
            None
        }
    }
}

/// Whether a volume is in use. The volume of pushed files always counts as used, because on Docker
/// Engine the sources of bind mounts are not volumes and are never pruned.
fn is_used(fleet: &Fleet, volume: &Volume) -> bool {
    volume.name == FILES_VOLUME || fleet.volume_users(volume.id).next().is_some()
}

fn no_such_volume(name: &str) -> DockerError {
    DockerError::not_found(format!("get {name}: no such volume"))
}
