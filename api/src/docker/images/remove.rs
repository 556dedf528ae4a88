//! `docker tag`, `docker rmi` and `docker image prune`.

use super::{Committer, format_id};
use crate::clock;
use crate::docker::answer::{self, Answer};
use crate::docker::call::{Call, View};
use crate::docker::error::DockerError;
use crate::translate::container::removal::{self, Conflict, Removal, RemovalContext};
use crate::translate::filter::Filters;
use crate::translate::image::reference::{self, Reference};
use crate::translate::image::{self as show, platform};
use berth_model::command::{CommandBody, RemovedImage};
use berth_model::{Bytes, DockerAction, Image, ImageId};
use hyper::StatusCode;
use serde_json::{Value, json};

/// Filters accepted by `POST /images/prune`.
const PRUNE_FILTERS: &[&str] = &["dangling", "label", "label!", "until"];

pub async fn tag(call: &Call) -> Result<Answer, DockerError> {
    let (repo, tag) = (call.query.text("repo"), call.query.text("tag"));
    let full_name = if tag.is_empty() { repo.to_owned() } else { format!("{repo}:{tag}") };
    let reference = match reference::parse(&full_name)? {
        Reference::Tag(reference) => reference,
        Reference::Digest(_) => {
            return Err(DockerError::bad("refusing to create a tag with a digest reference"));
        }
        Reference::Id(_) => {
            return Err(DockerError::bad(
                "refusing to create an ambiguous tag using digest algorithm as name",
            ));
        }
    };
    let view = call.view().await?;
    let id = view.image(&call.name)?.id;
    let committer = Committer::new(call, view.endpoint);
    committer.submit(CommandBody::TagImage { id, reference: reference.clone() }).await?;
    committer.publish_event(format_id(id), reference, DockerAction::Tagged).await;
    Ok(answer::empty(StatusCode::CREATED))
}

pub async fn delete(call: &Call) -> Result<Answer, DockerError> {
    if call.name.trim().is_empty() {
        return Err(DockerError::bad("image name cannot be blank"));
    }
    let view = call.view().await?;
    let image = view.image(&call.name)?;
    platform::check_stored(call.query.all("platforms"), &call.name)?;
    let reference = match reference::parse(&call.name)? {
        Reference::Tag(reference) | Reference::Digest(reference) => Some(reference),
        Reference::Id(_) => None,
    };
    let reference = reference.filter(|reference| image.references.contains(reference));
    let force = call.query.truth("force");
    let removal = plan(&view, image, &call.name, reference.as_deref(), force)?;
    // Remove the builder VM's image only if the client names it by reference and uses `--force`.
    // This protects the image from bulk clean-up commands, which either name images by ID or omit
    // `--force`.
    if let Some((name, _)) = builder_image(&view).filter(|(_, id)| *id == image.id)
        && (removal.whole || removal.references.iter().any(|it| is_same_name(it, &name)))
        && !(force && reference.is_some())
    {
        return Err(DockerError::conflict(format!(
            "conflict: unable to delete {} - builds on this endpoint run in this image; to remove \
             it anyway, run docker rmi --force {name}",
            call.name
        )));
    }
    apply_removal(call, &view, image.id, &removal, force).await?;
    Ok(answer::json(StatusCode::OK, &Value::Array(removal.answer)))
}

pub async fn prune(call: &Call) -> Result<Answer, DockerError> {
    let filters = Filters::parse(call.query.text("filters"), PRUNE_FILTERS)?;
    let dangling_only = filters.boolean("dangling")?.unwrap_or(true);
    let until = filters.until(clock::now())?;
    let view = call.view().await?;
    let is_prunable = |image: &&Image| {
        (!dangling_only || image.tags().next().is_none())
            && until.is_none_or(|until| show::created(image).0 <= until / 1_000_000)
            && filters.pass_labels(&image.config.labels)
    };
    let ids: Vec<ImageId> =
        view.fleet.images_of(view.endpoint).filter(is_prunable).map(|image| image.id).collect();
    let (mut deleted, mut freed) = (Vec::new(), 0);
    for id in ids {
        // Re-read the fleet for each image, to count the freed bytes correctly: a shared layer is
        // freed only with the last image that uses it.
        let view = call.view().await?;
        // Check again that the image is prunable: it may have been tagged since the prune listed
        // its candidates.
        let image = view.fleet.image(view.endpoint, id).filter(|image| !image.removed);
        let Some(image) = image.filter(is_prunable) else { continue };
        let is_builder = builder_image(&view).is_some_and(|(_, builder)| builder == id);
        if is_builder || view.containers().any(|vm| vm.spec.image == id) {
            continue;
        }
        let name = id.to_string();
        // A prune removes the image with all of its references.
        let mut removal = plan(&view, image, &name, None, true)?;
        removal.references = image.references.iter().cloned().collect();
        match apply_removal(call, &view, id, &removal, false).await {
            Ok(()) => {}
            // A container started to use the image during the prune.
            Err(error) if error.status == StatusCode::CONFLICT => continue,
            Err(error) => return Err(error),
        }
        deleted.extend(removal.answer);
        freed += removal.freed;
    }
    let reclaimed = Bytes(freed);
    Committer::new(call, call.view().await?.endpoint)
        .publish_event(String::new(), String::new(), DockerAction::Pruned { reclaimed })
        .await;
    let deleted = if deleted.is_empty() { Value::Null } else { Value::Array(deleted) };
    let response = json!({"ImagesDeleted": deleted, "SpaceReclaimed": freed});
    Ok(answer::json(StatusCode::OK, &response))
}

/// Returns the name and ID of the endpoint's builder image, if the endpoint has that image.
fn builder_image(view: &View) -> Option<(String, ImageId)> {
    let name = view.fleet.endpoint(view.endpoint)?.builder().image;
    let id = view.image(&name).ok()?.id;
    Some((name, id))
}

fn is_same_name(stored: &str, name: &str) -> bool {
    matches!(reference::parse(name), Ok(Reference::Tag(it) | Reference::Digest(it)) if it == stored)
}

fn plan(
    view: &View,
    image: &Image,
    requested_name: &str,
    reference: Option<&str>,
    force: bool,
) -> Result<Removal, DockerError> {
    let users = view.fleet.containers_of(view.endpoint).filter(|vm| vm.spec.image == image.id);
    let others = view.fleet.images_of(view.endpoint).filter(|other| other.id != image.id);
    let context = RemovalContext {
        users: users.collect(),
        shared: others.flat_map(|other| other.layers.iter().map(|layer| layer.id)).collect(),
    };
    let planned = removal::plan(image, requested_name, reference, force, &context);
    planned.map_err(|Conflict(text)| DockerError::conflict(text))
}

async fn apply_removal(
    call: &Call,
    view: &View,
    id: ImageId,
    removal: &Removal,
    force: bool,
) -> Result<(), DockerError> {
    let (references, whole) = (removal.references.clone(), removal.whole);
    let removed = RemovedImage { id, references, whole, force };
    let committer = Committer::new(call, view.endpoint);
    committer.submit(CommandBody::RemoveImage(Box::new(removed))).await?;
    for _ in &removal.references {
        committer.publish_event(format_id(id), format_id(id), DockerAction::Untagged).await;
    }
    if whole {
        committer.publish_event(format_id(id), format_id(id), DockerAction::Deleted).await;
        call.docker.controllers.unneeded.notify_one();
    }
    Ok(())
}
