//! Pushed files: the routes under `/berth/files`, which extend the Docker API.
//!
//! They share the Docker client's connection and credential, so files go to the endpoint that runs
//! the containers. File contents are streamed to a guest agent, and never logged.

pub(super) mod binds;
mod copies;
pub(super) mod store;

use super::answer::{self, Answer};
use super::call::{Call, View};
use super::containers::download;
use super::error::DockerError;
use super::upload::unreadable;
use super::volumes::create;
use crate::translate::volume::VolumeRequest;
use berth_model::files::{
    FILES_VOLUME, OFFLINE_COPIES_LABEL, PushReport, StoreRequest, is_valid_path, overlap,
};
use berth_model::shared_volume::SHARED_OPTION;
use berth_model::{
    Bytes, CommandBody, Epoch, FeatureLevel, HostState, Rejection, Volume, VolumeId, VolumeState,
};
use berth_scheduler::Fleet;
pub(super) use copies::needs_live_mounts;
pub(crate) use copies::prepare_start;
use futures_util::TryStreamExt as _;
use http_body_util::BodyExt as _;
use hyper::StatusCode;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use serde_json::json;

/// Size of a newly created volume for pushed files, if the endpoint's disk quota allows. Containers
/// also write their own data to that volume through bind mounts.
const CAPACITY: Bytes = Bytes::gib(8);

/// Lists pushed files as newline-delimited JSON.
pub(super) async fn list(call: Call) -> Result<Answer, DockerError> {
    let (paths, view) = (paths(&call)?, call.view().await?);
    let Some(volume) = volume(&call, &view).await? else {
        return Ok(answer::text(StatusCode::OK, ""));
    };
    let request = StoreRequest::List { paths, pushed_only: call.query.truth("pushed") };
    let (stream, claim) = store::open(&call.image_prefetcher(), volume, request).await?;
    let mut answer = download::send_until(stream, claim.revoked());
    answer.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/x-ndjson"));
    Ok(answer)
}

pub(super) async fn pull(call: Call) -> Result<Answer, DockerError> {
    let (paths, view) = (paths(&call)?, call.view().await?);
    let (volume, request) = (existing(&call, &view).await?, StoreRequest::Pack { paths });
    let (stream, claim) = store::open(&call.image_prefetcher(), volume, request).await?;
    Ok(download::send_until(stream, claim.revoked()))
}

pub(super) async fn push(mut call: Call) -> Result<Answer, DockerError> {
    if hyper::body::Body::size_hint(call.request.body()).exact() == Some(0) {
        return Err(DockerError::bad("the push is empty; use `berth files push`"));
    }
    let view = call.view().await?;
    let volume = ensure_volume(&call, &view).await?;
    let (stream, claim) = store::open(&call.image_prefetcher(), volume, StoreRequest::Push).await?;
    let body = call.request.body_mut().into_data_stream().map_err(unreadable);
    let reply = tokio::select! {
        reply = store::exchange(stream, body) => reply?,
        error = claim.revoked() => return Err(error),
    };
    let mut report: PushReport = store::decode(&reply)?;
    // Refresh containers' copies of both the pushed paths (`roots`) and the changed paths, because
    // a guest agent of an earlier release leaves `roots` empty.
    let paths = [&report.roots[..], &report.changed].concat();
    report.warnings = copies::refresh(&call.image_prefetcher(), view.endpoint, &paths).await;
    Ok(answer::json(StatusCode::OK, &json!(report)))
}

pub(super) async fn remove(call: Call) -> Result<Answer, DockerError> {
    let (paths, view) = (paths(&call)?, call.view().await?);
    let (volume, cell) = (existing(&call, &view).await?, call.image_prefetcher());
    let mounts_of = |vm| binds::of(vm, Some(volume)).into_iter().map(|bind| bind.source);
    let sources = view.containers().flat_map(|vm| mounts_of(&vm.spec)).collect();
    let found = binds::follow(&cell, volume, sources).await?;
    for vm in view.containers() {
        let is_removed = |source: &String| {
            binds::names(&found, source).any(|name| paths.iter().any(|path| overlap(path, name)))
        };
        if let Some(source) = mounts_of(&vm.spec).find(is_removed) {
            return Err(DockerError::conflict(format!(
                "container {} mounts {source}; remove the container first",
                vm.name
            )));
        }
    }
    let request = StoreRequest::Remove { paths, force: call.query.truth("force") };
    store::change(&cell, volume, request, bytes::Bytes::new()).await?;
    Ok(answer::empty(StatusCode::NO_CONTENT))
}

/// Refuses to remove the volume of pushed files while it contains files. These files are the
/// sources of bind mounts, which would survive the removal of all volumes on Docker Engine.
pub(super) async fn check_empty(
    call: &Call,
    view: &View,
    found: &Volume,
) -> Result<(), DockerError> {
    let is_unwritten = found.state == VolumeState::Planned && found.epoch == Epoch(0);
    let Some(volume) = volume(call, view).await?.filter(|_| !is_unwritten) else { return Ok(()) };
    let roots = StoreRequest::List { paths: Vec::new(), pushed_only: true };
    let reason = match store::ask(&call.image_prefetcher(), volume, roots).await {
        Ok(roots) if roots.is_empty() => return Ok(()),
        Ok(_) => "it holds the endpoint's bind-mounted files; see berth files ls, and remove them \
                  with berth files rm"
            .to_owned(),
        Err(error) => format!(
            "cannot check it for bind-mounted files: {error}; an operator can forget it, and keep its \
             disk, with DELETE /v1/volumes/{}",
            found.id
        ),
    };
    Err(DockerError::conflict(format!("remove {FILES_VOLUME}: {reason}")))
}

/// Whether the cell's feature level and all connected hosts support `docker cp` into the mounts of
/// a stopped container, and absolute symlinks in bind sources; see [`OFFLINE_COPIES_LABEL`].
pub(super) fn is_upgraded(fleet: &Fleet) -> bool {
    let mut connected = fleet.hosts().filter(|it| matches!(it.state, HostState::Connected { .. }));
    fleet.feature_level() >= FeatureLevel::OFFLINE_COPIES
        && connected.all(|host| host.facts.labels.contains_key(OFFLINE_COPIES_LABEL))
}

fn paths(call: &Call) -> Result<Vec<String>, DockerError> {
    let paths = call.query.all("path");
    match paths.iter().find(|path| !is_valid_path(path)) {
        None => Ok(paths.to_vec()),
        Some(path) => Err(DockerError::bad(format!(
            "invalid path {path:?}: it must be absolute, normalized and not /"
        ))),
    }
}

/// Returns the volume of pushed files. A volume with that name that is not yet shared, as after a
/// restore into a new volume, is converted to a shared volume first.
async fn volume(call: &Call, view: &View) -> Result<Option<VolumeId>, DockerError> {
    let fleet = call.newest();
    let named = fleet.volume_named(view.endpoint, FILES_VOLUME);
    let Some(disk) = named.filter(|it| it.datastore().is_some()) else { return Ok(None) };
    if !disk.is_shared() {
        if check_level(view).is_err() {
            return Ok(None);
        }
        call.submit(view.endpoint, CommandBody::ShareVolume { id: disk.id }).await?;
    }
    Ok(Some(disk.id))
}

async fn existing(call: &Call, view: &View) -> Result<VolumeId, DockerError> {
    let volume = volume(call, view).await?;
    volume.ok_or_else(|| DockerError::not_found("no files have been pushed to this endpoint"))
}

pub(super) fn check_level(view: &View) -> Result<(), DockerError> {
    let (needed, level) = (FeatureLevel::FILES_AND_PODS, view.fleet.feature_level());
    if level < needed { Err(Rejection::LevelTooLow { needed, level }.into()) } else { Ok(()) }
}

async fn ensure_volume(call: &Call, view: &View) -> Result<VolumeId, DockerError> {
    check_level(view)?;
    let manual_steps = format!(
        "create it in a store on a datastore with docker volume create --opt {SHARED_OPTION}=true \
         --opt VolumeStore=STORE {FILES_VOLUME}"
    );
    if view.fleet.volume_named(view.endpoint, FILES_VOLUME).is_none() {
        let request = VolumeRequest {
            name: Some(FILES_VOLUME.to_owned()),
            driver_opts: Some([(SHARED_OPTION.to_owned(), true.to_string())].into()),
            ..VolumeRequest::default()
        };
        let settings = request.validate()?;
        let mut large = settings.clone();
        let default = create::any_default_store(view)
            .and_then(|label| view.fleet.volume_store(view.endpoint, label));
        large.capacity = default.map(|store| store.capacity.max(CAPACITY));
        // Create the volume of pushed files with at least `CAPACITY` only if that leaves most of
        // the endpoint's disk quota for containers.
        let quota = view.fleet.endpoint(view.endpoint).and_then(|endpoint| endpoint.quota.disk);
        let fits = quota.is_none_or(|quota| quota.0 / 8 >= CAPACITY.0)
            && default.is_some_and(|store| store.quota.is_none());
        if !fits || create::standalone(call, view, large).await.is_err() {
            create::standalone(call, view, settings).await.map_err(|error| {
                DockerError::new(
                    error.status,
                    format!("cannot create volume {FILES_VOLUME}: {error}"),
                )
            })?;
        }
    }
    volume(call, view).await?.ok_or_else(|| {
        DockerError::conflict(format!(
            "volume {FILES_VOLUME} is on NFS, and cannot hold pushed files; remove it, and \
             {manual_steps}"
        ))
    })
}
