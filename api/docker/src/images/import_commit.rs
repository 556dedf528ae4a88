//! `docker import` and `docker commit`.

use super::commit_response;
use crate::answer::{self, Answer};
use crate::call::Call;
use crate::containers::show::inspect_context;
use crate::error::DockerError;
use crate::upload::unreadable;
use berth_api_operations::clock;
use berth_api_operations::images::commit::{self, Commit};
use berth_api_operations::images::{add_layer, format_id};
use berth_docker_notation::container;
use berth_docker_notation::container::request::CreateRequest;
use berth_docker_notation::fields;
use berth_docker_notation::image::image_config::ImageMetadata;
use berth_docker_notation::image::{platform, reference, transfer};
use futures_util::{StreamExt as _, TryStreamExt as _};
use http_body_util::BodyExt as _;
use hyper::StatusCode;
use serde_json::Value;

/// Maximum size of a commit request's body.
const BODY_MAX: usize = 384 << 10;

pub async fn import(mut call: Call) -> Result<Answer, DockerError> {
    let source = call.query.text("fromSrc");
    if source != "-" {
        return Err(DockerError::not_implemented(format!(
            "importing from the URL {source:?} is not supported; download it and pipe it in: curl \
             URL | docker import - NAME"
        )));
    }
    platform::check_incoming(call.query.all("platform"))?;
    let references = image_references(call.query.text("repo"), call.query.text("tag"))?;
    let layer = call.take_body().into_data_stream().map_err(unreadable);
    let comment = match call.query.text("message") {
        "" => "Imported from -",
        text => text,
    };
    let changes = call.query.all("changes").to_vec();
    let metadata = ImageMetadata { changes: &changes, author: "", comment, now: clock::now() };
    let id = add_layer::import(&call, references, &metadata, layer.boxed()).await?;
    Ok(answer::json(StatusCode::OK, &transfer::status(format_id(id))))
}

pub async fn commit(mut call: Call) -> Result<Answer, DockerError> {
    let body = call.body(BODY_MAX).await?;
    let requested_config: Value = serde_json::from_slice(&body)
        .map_err(|error| DockerError::bad(format!("invalid JSON: {error}")))?;
    let requested_config = fields::check_commit(requested_config)?;
    // Validate the JSON types of the client's image config: a field of the wrong type would
    // produce an image that no node can read.
    CreateRequest::read(requested_config.clone())?;
    let references = image_references(call.query.text("repo"), call.query.text("tag"))?;
    let view = call.view().await?;
    let target = view.target(call.query.text("container"))?;
    let vm = target.vm;
    let changes = call.query.all("changes").to_vec();
    let metadata = ImageMetadata {
        changes: &changes,
        author: call.query.text("author"),
        comment: call.query.text("comment"),
        now: clock::now(),
    };
    let config = &container::inspect(vm, &inspect_context(&view, vm))["Config"];
    let pause = call.query.truth_or_absent("pause");
    let request = Commit { references, metadata, config, overrides: &requested_config, pause };
    let id = commit::commit(&call, target, request).await?;
    Ok(answer::json(StatusCode::CREATED, &commit_response(id)))
}

/// Returns the references for the new image, or an empty list if the image is unnamed.
fn image_references(repo: &str, tag: &str) -> Result<Vec<String>, DockerError> {
    if repo.is_empty() {
        return Ok(Vec::new());
    }
    Ok(vec![reference::parse_new_tag(&reference::with_tag(repo, tag))?])
}
