//! Handlers of the volume routes: list, inspect, create and remove.

pub(super) mod show;

use super::answer::{self, Answer};
use super::call::Call;
use super::call::created;
use super::error::DockerError;
use berth_api_operations::controllers::can_serve_volumes;
use berth_api_operations::prune;
use berth_api_operations::streams::StreamError;
use berth_api_operations::volume_removal;
use berth_api_operations::volumes::owners::VolumeOwners;
use berth_api_operations::volumes::{create, sizes};
use berth_docker_notation::container::listing;
use berth_docker_notation::fields;
use berth_docker_notation::filter::Filters;
use berth_docker_notation::volume::DRIVER;
use berth_docker_notation::volume::VolumeRequest;
use berth_docker_notation::volume::filter_labels;
use berth_model::stream::StreamRequest;
use berth_model::{Bytes, Volume, VolumePlace};
use berth_scheduler::Fleet;
use hyper::StatusCode;
use serde_json::Map;
use serde_json::{Value, json};
use std::net::Ipv4Addr;
use std::time::Duration;

/// How long `docker volume inspect` waits for a host to report a volume's disk usage.
const USAGE_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum request body size.
const BODY_MAX: usize = 64 << 10;

pub(super) async fn create(mut call: Call) -> Result<Answer, DockerError> {
    let body = call.body(BODY_MAX).await?;
    let body: Map<String, Value> = serde_json::from_slice(&body)
        .map_err(|error| DockerError::bad(format!("invalid JSON: {error}")))?;
    let checked = fields::check_volume_create(Value::Object(body))?;
    let settings = VolumeRequest::read(checked)?.validate()?;
    let view = call.view().await?;
    let id = match create::find(&view, &settings)? {
        Some(volume) => create::reuse(&call, volume, &settings).await?,
        None => create::standalone(&call, &view, settings).await?,
    };
    let fleet = call.newest();
    let volume = fleet.volume(id).ok_or_else(|| {
        DockerError::conflict("the volume was removed while it was being created")
    })?;
    Ok(created(volume.name.clone(), &show::summary(&fleet, volume)))
}

pub(super) async fn list(call: &Call) -> Result<Answer, DockerError> {
    let known = &["dangling", "driver", "label", "name"];
    let filters = Filters::parse(call.query.text("filters"), known)?;
    let dangling = filters.boolean("dangling")?;
    let names = filters.values("name").iter().map(|name| listing::name_pattern(name));
    let names = names.collect::<Result<Vec<_>, _>>()?;
    let view = call.view().await?;
    let owners = VolumeOwners::of(&view.fleet, view.endpoint);
    let criterion = |volume: &&Volume| {
        dangling.is_none_or(|dangling| dangling != owners.is_used(volume))
            && filters.pass("driver", |criterion| {
                criterion == DRIVER || criterion == volume.creation().driver
            })
            && (names.is_empty() || names.iter().any(|name| name.is_match(&volume.name)))
            && filters.pass_labels(&filter_labels(volume))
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
    match volume_removal::delete(call, &view, volume).await? {
        true => Ok(answer::empty(StatusCode::NO_CONTENT)),
        false => missing(),
    }
}

pub(super) async fn prune(call: &Call) -> Result<Answer, DockerError> {
    let filters = Filters::parse(call.query.text("filters"), &["all", "label", "label!"])?;
    // Before API 1.42, prune also removes named volumes.
    let all = filters.boolean("all")?.unwrap_or(false) || call.version.is_before(42);
    let pruned = prune::volumes(call, &filters, all).await?;
    let body = json!({"VolumesDeleted": pruned.removed, "SpaceReclaimed": pruned.reclaimed.0});
    Ok(answer::json(StatusCode::OK, &body))
}

/// Asks one host to check whether the NFS server at `server` responds. Containers connect from
/// their host's address, so the result also shows whether they can reach the server. Returns `None`
/// if no host can run the check.
async fn nfs_server(call: &Call, fleet: &Fleet, server: Ipv4Addr) -> Option<&'static str> {
    let host = fleet.hosts().find(|host| can_serve_volumes(host))?;
    match call.operations.streams.execute(host, StreamRequest::NfsServer(server)).await {
        Ok(()) => Some("answers"),
        Err(StreamError::Failed(_)) => Some("does not answer"),
        Err(error) => {
            tracing::warn!(%error, "cannot check the NFS server from a host");
            None
        }
    }
}

fn no_such_volume(name: &str) -> DockerError {
    DockerError::not_found(format!("get {name}: no such volume"))
}
