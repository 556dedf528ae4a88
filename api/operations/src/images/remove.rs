//! Tags and removes images.

use super::{Committer, format_id};
use crate::{Context, OperationError, View};
use berth_docker_notation::container::removal::{self, Conflict, Removal, RemovalContext};
use berth_docker_notation::image::reference::{self, Reference};
use berth_model::command::{CommandBody, RemovedImage};
use berth_model::{DockerAction, Image, ImageId};

/// Gives the image `name` the reference `new_name`.
pub async fn tag(context: &Context, name: &str, new_name: &str) -> Result<(), OperationError> {
    let reference = reference::parse_new_tag(new_name)?;
    let view = context.view().await?;
    let id = view.image(name)?.id;
    let committer = Committer::new(context, view.endpoint);
    committer.submit(CommandBody::TagImage { id, reference: reference.clone() }).await?;
    committer.publish_event(format_id(id), reference, DockerAction::Tagged).await;
    Ok(())
}

/// Removes the reference `name`, and with the last reference the image, as `docker rmi` does.
pub async fn delete(
    context: &Context,
    view: &View,
    name: &str,
    force: bool,
) -> Result<Removal, OperationError> {
    let image = view.image(name)?;
    let reference = match reference::parse(name)? {
        Reference::Tag(reference) | Reference::Digest(reference) => Some(reference),
        Reference::Id(_) => None,
    };
    let reference = reference.filter(|reference| image.references.contains(reference));

    let removal = plan(view, image, name, reference.as_deref(), force)?;
    // Remove the builder VM's image only if the client names it by reference and uses `--force`.
    // This protects the image from bulk clean-up commands, which either name images by ID or omit
    // `--force`.
    if let Some((builder, _)) = builder_image(view).filter(|(_, id)| *id == image.id)
        && (removal.whole || removal.references.iter().any(|it| is_same_name(it, &builder)))
        && !(force && reference.is_some())
    {
        return Err(OperationError::conflict(format!(
            "conflict: unable to delete {name} - builds on this endpoint run in this image; to remove \
             it anyway, run docker rmi --force {builder}"
        )));
    }
    apply_removal(context, view, image.id, &removal, force).await?;
    Ok(removal)
}

/// Returns the name and ID of the endpoint's builder image, if the endpoint has that image.
pub fn builder_image(view: &View) -> Option<(String, ImageId)> {
    let names = view.fleet.endpoint(view.endpoint)?.builder_images();
    names.into_iter().find_map(|name| Some((name.to_owned(), view.image(name).ok()?.id)))
}

fn is_same_name(stored: &str, name: &str) -> bool {
    matches!(reference::parse(name), Ok(Reference::Tag(it) | Reference::Digest(it)) if it == stored)
}

pub fn plan(
    view: &View,
    image: &Image,
    requested_name: &str,
    reference: Option<&str>,
    force: bool,
) -> Result<Removal, OperationError> {
    let users = view.fleet.containers_of(view.endpoint).filter(|vm| vm.spec.image == image.id);
    let others = view.fleet.images_of(view.endpoint).filter(|other| other.id != image.id);
    let context = RemovalContext {
        users: users.collect(),
        shared: others.flat_map(|other| other.layers.iter().map(|layer| layer.id)).collect(),
    };
    let planned = removal::plan(image, requested_name, reference, force, &context);
    planned.map_err(|Conflict(text)| OperationError::conflict(text))
}

pub async fn apply_removal(
    context: &Context,
    view: &View,
    id: ImageId,
    removal: &Removal,
    force: bool,
) -> Result<(), OperationError> {
    let (references, whole) = (removal.references.clone(), removal.whole);
    let removed = RemovedImage { id, references, whole, force };
    let committer = Committer::new(context, view.endpoint);
    committer.submit(CommandBody::RemoveImage(Box::new(removed))).await?;
    for _ in &removal.references {
        committer.publish_event(format_id(id), format_id(id), DockerAction::Untagged).await;
    }
    if whole {
        committer.publish_event(format_id(id), format_id(id), DockerAction::Deleted).await;
        context.operations.controllers.unneeded.notify_one();
    }
    Ok(())
}
