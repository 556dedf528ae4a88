//! Handlers of the image routes.

pub mod import_commit;
pub mod load;
mod progress;
pub mod pull;
pub mod push;
pub mod registry;
pub mod remove;
pub mod save;

use super::answer::{self, Answer};
use super::call::Call;
use super::error::DockerError;
use berth_api_operations::clock;
use berth_api_operations::images::format_id;
use berth_docker_notation::filter::Filters;
use berth_docker_notation::image::{self, platform};
use berth_model::ImageId;
use hyper::StatusCode;
use serde_json::{Value, json};
use std::collections::BTreeMap;

pub async fn list(call: &Call) -> Result<Answer, DockerError> {
    let mut filters = Filters::parse(call.query.text("filters"), image::FILTERS)?;
    let reference = call.query.text("filter");
    if call.version.is_before(41) && !reference.is_empty() {
        filters.add("reference", reference);
    }
    let view = call.view().await?;
    let named = |name: &str| view.image(name).ok();
    let images = view.fleet.images_of(view.endpoint);
    let selected = image::select(images, &filters, clock::now(), named)?;
    let counts = call
        .query
        .truth("shared-size")
        .then(|| image::layer_counts(view.fleet.images_of(view.endpoint)));
    // Count the containers per image if the client sets `manifests`, as Docker CLI 29 does. That
    // CLI needs the count to mark an image as in use, but Docker's API otherwise reports it only
    // from version 1.51. As with Docker's classic image store, no manifests are listed.
    let users = call.query.truth("manifests").then(|| {
        let mut users: BTreeMap<ImageId, usize> = BTreeMap::new();
        for vm in view.containers() {
            *users.entry(vm.spec.image).or_default() += 1;
        }
        users
    });
    let lines = selected.iter().map(|found| {
        let shared = counts.as_ref().map(|counts| image::shared(found, counts));
        let containers = users.as_ref().map(|users| users.get(&found.id).copied().unwrap_or(0));
        let mut line = image::summary(found, containers, shared);
        image::keep_named(&mut line, &filters);
        image::to_older(&mut line, call.version);
        line
    });
    Ok(answer::json(StatusCode::OK, &Value::Array(lines.collect())))
}

pub async fn inspect(call: &Call) -> Result<Answer, DockerError> {
    if call.query.truth("manifests") && !call.query.text("platform").is_empty() {
        return Err(DockerError::bad("manifests and platform cannot both be set; leave one out"));
    }
    let view = call.view().await?;
    let found = view.image(&call.name)?;
    platform::check_stored(call.query.all("platform"), &call.name)?;
    let mut body = image::inspect(found);
    // Report the parent image only while the endpoint still has that image.
    if let Some(parent) = image::parent(found)
        && view.fleet.image(view.endpoint, parent).is_some_and(|parent| !parent.removed)
    {
        body["Parent"] = json!(format_id(parent));
    }
    image::add_unset_config(&mut body, call.version);
    // Compose 1 requests the newest API version, but cannot recreate a service without `Container`
    // and `ContainerConfig`, which API 1.45 removed.
    let client = call.request.headers().get(hyper::header::USER_AGENT);
    let is_old_compose =
        client.is_some_and(|name| name.as_bytes().starts_with(b"docker-compose/1."));
    if call.version.is_before(45) || is_old_compose {
        image::add_container(&mut body, found);
    }
    image::add_virtual_size(&mut body, call.version);
    Ok(answer::json(StatusCode::OK, &body))
}

pub async fn history(call: &Call) -> Result<Answer, DockerError> {
    let view = call.view().await?;
    let found = view.image(&call.name)?;
    platform::check_stored(call.query.all("platform"), &call.name)?;
    Ok(answer::json(StatusCode::OK, &image::history(found)))
}

/// Returns the response body for `docker commit`.
fn commit_response(id: ImageId) -> Value {
    json!({"Id": format_id(id)})
}
