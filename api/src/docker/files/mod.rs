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
use berth_model::files::{FILES_VOLUME, PushReport, StoreRequest, is_valid_path, overlap};
use berth_model::shared_volume::SHARED_OPTION;
use berth_model::{Bytes, FeatureLevel, Rejection, VolumeId};
pub(crate) use copies::prepare_start;
use futures_util::TryStreamExt as _;
use http_body_util::BodyExt as _;
use hyper::StatusCode;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use serde_json::json;

/// Of a new volume, if the quota allows it. Applications keep their data there too.
const CAPACITY: Bytes = Bytes::gib(8);

/// One JSON document per line.
pub(super) async fn list(call: Call) -> Result<Answer, DockerError> {
    let (paths, view) = (paths(&call)?, call.view().await?);
    let Some(volume) = view.fleet.files_volume(view.endpoint) else {
        return Ok(answer::text(StatusCode::OK, ""));
    };
    let request = StoreRequest::List { paths, pushed_only: call.query.truth("pushed") };
    let mut answer =
        download::send_archive(store::open(&call.bringing(), volume.id, request).await?);
    answer.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/x-ndjson"));
    Ok(answer)
}

pub(super) async fn pull(call: Call) -> Result<Answer, DockerError> {
    let (paths, view) = (paths(&call)?, call.view().await?);
    let (volume, request) = (existing(&view)?, StoreRequest::Pack { paths });
    Ok(download::send_archive(store::open(&call.bringing(), volume, request).await?))
}

pub(super) async fn push(mut call: Call) -> Result<Answer, DockerError> {
    if hyper::body::Body::size_hint(call.request.body()).exact() == Some(0) {
        return Err(DockerError::bad("the push is empty; use `berth files push`"));
    }
    let view = call.view().await?;
    let volume = ensure_volume(&call, &view).await?;
    let stream = store::open(&call.bringing(), volume, StoreRequest::Push).await?;
    let body = call.request.body_mut().into_data_stream().map_err(unreadable);
    let mut report: PushReport = store::decode(&store::exchange(stream, body).await?)?;
    report.warnings = copies::refresh(&call.bringing(), view.endpoint, &report.changed).await;
    Ok(answer::json(StatusCode::OK, &json!(report)))
}

pub(super) async fn remove(call: Call) -> Result<Answer, DockerError> {
    let (paths, view) = (paths(&call)?, call.view().await?);
    let volume = existing(&view)?;
    for vm in view.containers() {
        let mounted = binds::of(&vm.spec, Some(volume));
        if let Some(bind) = mounted.iter().find(|it| paths.iter().any(|p| overlap(p, &it.source))) {
            return Err(DockerError::conflict(format!(
                "container {} mounts {}; remove the container first",
                vm.name, bind.source
            )));
        }
    }
    let request = StoreRequest::Remove { paths, force: call.query.truth("force") };
    store::ask(&call.bringing(), volume, request).await?;
    Ok(answer::empty(StatusCode::NO_CONTENT))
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

fn existing(view: &View) -> Result<VolumeId, DockerError> {
    let volume = view.fleet.files_volume(view.endpoint).map(|volume| volume.id);
    volume.ok_or_else(|| DockerError::not_found("no files have been pushed to this endpoint"))
}

pub(super) fn check_level(view: &View) -> Result<(), DockerError> {
    let (needed, level) = (FeatureLevel::FILES_AND_PODS, view.fleet.feature_level());
    if level < needed { Err(Rejection::LevelTooLow { needed, level }.into()) } else { Ok(()) }
}

async fn ensure_volume(call: &Call, view: &View) -> Result<VolumeId, DockerError> {
    check_level(view)?;
    let by_hand = format!(
        "create it in a store on a datastore with docker volume create --opt {SHARED_OPTION}=true \
         --opt VolumeStore=STORE {FILES_VOLUME}"
    );
    if view.fleet.volume_named(view.endpoint, FILES_VOLUME).is_none() {
        let request = VolumeRequest {
            name: Some(FILES_VOLUME.to_owned()),
            driver_opts: Some([(SHARED_OPTION.to_owned(), true.to_string())].into()),
            ..VolumeRequest::default()
        };
        let settings = request.wish()?;
        let mut large = settings.clone();
        let default = create::any_default_store(view)
            .and_then(|label| view.fleet.volume_store(view.endpoint, label));
        large.capacity = default.map(|store| store.capacity.max(CAPACITY));
        // It must leave most of a disk quota to the containers.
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
    call.newest().files_volume(view.endpoint).map(|volume| volume.id).ok_or_else(|| {
        DockerError::conflict(format!(
            "volume {FILES_VOLUME} must be a shared disk to hold pushed files; remove it, and \
             {by_hand}"
        ))
    })
}
