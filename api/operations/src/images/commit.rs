//! Creates an image from the changes in a container's file system.

use super::add_layer::build_image;
use super::{Committer, datastore_of, format_id, hosts_on};
use crate::containers::guest_operations;
use crate::streams::{StreamChunk, StreamReceiver, StreamSender};
use crate::{Context, OperationError, Target};
use berth_docker_notation::image::image_config::{self, ImageMetadata};
use berth_model::container::guest_operation::GuestOperation;
use berth_model::stream::ImageRecipe;
use berth_model::{DockerAction, ImageId, VmState};
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use serde_json::Value;

pub struct Commit<'a> {
    pub references: Vec<String>,
    pub metadata: ImageMetadata<'a>,
    /// The container's settings in the form of an image config.
    pub config: &'a Value,
    /// Settings that replace those in `config`, or null.
    pub overrides: &'a Value,
    /// Pause a running container, so that no file is captured half-written.
    pub pause: bool,
}

pub async fn commit(
    context: &Context,
    target: Target<'_>,
    request: Commit<'_>,
) -> Result<ImageId, OperationError> {
    let Commit { references, metadata, config, overrides, pause } = request;
    let (view, vm) = (target.view, target.vm);
    let image = view.fleet.image(view.endpoint, vm.spec.image).ok_or_else(|| {
        OperationError::not_found(format!("No such image: sha256:{}", vm.spec.image))
    })?;
    let document = image_config::committed(image, (vm.id, config), overrides, &metadata)?;
    let datastore = datastore_of(&view.fleet, image)?;
    let hosts = hosts_on(&view.fleet, datastore, target.name)?;
    let recipe = ImageRecipe { datastore, endpoint: view.endpoint, document, references };
    let freeze = pause && matches!(vm.state, VmState::Running { .. }) && !vm.is_paused();
    let committer = Committer::new(context, view.endpoint);
    let changes = if freeze {
        guest_operations::open_halted(context, target, GuestOperation::PackChanges).await?
    } else {
        guest_operations::open(context, target, GuestOperation::PackChanges).await?
    };
    if freeze {
        context.publish_event(vm, DockerAction::Paused).await;
    }
    let layer = stream::try_unfold(changes.split(), next_chunk);
    let loaded = build_image(&committer, &hosts, recipe, layer.boxed()).await;
    if freeze {
        context.publish_event(vm, DockerAction::Unpaused).await;
    }
    let loaded = loaded?;
    let (id, references) = (loaded.id, loaded.references.clone());
    committer.record(datastore, loaded).await?;
    committer.publish_event(format_id(id), format_id(id), DockerAction::Created).await;
    committer.publish_tags(id, references).await;
    let comment = metadata.comment.to_owned();
    context.publish_event(vm, DockerAction::Committed { comment }).await;
    Ok(id)
}

/// Returns the next chunk of the layer archive that the guest agent produces. The stream's sender
/// is passed in and returned, because dropping it would close the stream.
async fn next_chunk(
    (open, mut receiver): (StreamSender, StreamReceiver),
) -> Result<Option<(Bytes, (StreamSender, StreamReceiver))>, OperationError> {
    loop {
        match receiver.next().await? {
            Some(StreamChunk::Output { data, .. }) => return Ok(Some((data, (open, receiver)))),
            Some(StreamChunk::NotStarted(failure)) => {
                return Err(OperationError::internal(failure.text));
            }
            Some(_) => {}
            None => return Ok(None),
        }
    }
}
