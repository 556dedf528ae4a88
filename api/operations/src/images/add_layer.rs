//! Creates an image by adding one layer, which a node with the lower layers receives as a stream.

use super::{Committer, format_id, hosts_on, image_store, open_on};
use crate::controllers::image_gc;
use crate::streams::{StreamChunk, StreamError, StreamReceiver, StreamSender};
use crate::{Context, OperationError};
use berth_docker_notation::image::image_config::{self, ImageMetadata};
use berth_model::stream::{ImageRecipe, LoadedImage, StreamRequest};
use berth_model::{DockerAction, Host, ImageId};
use bytes::Bytes;
use futures_util::TryStreamExt as _;
use futures_util::stream::BoxStream;

/// A layer as a tar archive.
pub type Layer<'a> = BoxStream<'a, Result<Bytes, OperationError>>;

/// Creates an image whose only layer is `layer`.
pub async fn import(
    context: &Context,
    references: Vec<String>,
    metadata: &ImageMetadata<'_>,
    layer: Layer<'_>,
) -> Result<ImageId, OperationError> {
    let document = image_config::imported(metadata)?;
    let view = context.view().await?;
    let datastore = image_store(&view)?;
    let hosts = hosts_on(&view.fleet, datastore, &document)?;
    let recipe = ImageRecipe { datastore, endpoint: view.endpoint, document, references };
    let committer = Committer::new(context, view.endpoint);
    let loaded = build_image(&committer, &hosts, recipe, layer).await?;
    let (id, references) = (loaded.id, loaded.references.clone());
    committer.record(datastore, loaded).await?;
    committer.publish_tags(id, references).await;
    committer.publish_event(format_id(id), format_id(id), DockerAction::Imported).await;
    Ok(id)
}

/// Streams the layer to the node and waits for the resulting image.
pub(super) async fn build_image(
    committer: &Committer,
    hosts: &[Host],
    recipe: ImageRecipe,
    mut layer: Layer<'_>,
) -> Result<LoadedImage, OperationError> {
    let request = StreamRequest::MakeImage(Box::new(recipe));
    let (mut sender, mut receiver): (StreamSender, StreamReceiver) =
        open_on(&committer.context, hosts, |_| request.clone()).await?.split();
    let sending = async {
        while let Some(chunk) = layer.try_next().await? {
            if sender.data(&chunk).await.is_err() {
                // Stop sending the layer. The receiving half of the node stream reports the send
                // error.
                break;
            }
        }
        // Ignore send errors: if the stream to the node breaks, its receiving half reports the
        // cause.
        let _ = sender.eof().await;
        std::future::pending::<Result<LoadedImage, OperationError>>().await
    };
    let receiving = async {
        let mut image = None;
        loop {
            match receiver.next().await {
                Ok(Some(StreamChunk::Loaded(loaded))) => image = Some(*loaded),
                Ok(Some(_)) => {}
                Ok(None) => {
                    return image.ok_or_else(|| {
                        OperationError::internal(
                            "the node did not create an \
                         image",
                        )
                    });
                }
                Err(StreamError::Failed(text)) => {
                    image_gc::collect_if_full(&committer.context.operations.controllers, &text);
                    return Err(OperationError::bad(text));
                }
                Err(error) => return Err(error.into()),
            }
        }
    };
    tokio::select! {
        image = receiving => image,
        sent = sending => sent,
    }
}
