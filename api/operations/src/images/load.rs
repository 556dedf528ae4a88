//! Loads images: streams an archive to a node that can access the image store.

use super::{Committer, format_id, hosts_on, image_store, open_on};
use crate::controllers::image_gc;
use crate::streams::{StreamChunk, StreamError, StreamReceiver, StreamSender};
use crate::{Context, OperationError};
use berth_docker_notation::image::reference;
use berth_model::ImageId;
use berth_model::stream::StreamRequest;
use berth_model::{DatastoreId, DockerAction};
use futures_util::{Stream, StreamExt};
use rand::Rng as _;
use std::io;
use tokio::task::JoinHandle;

/// A step of a load.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LoadEvent {
    Progress {
        layer: String,
        current: berth_model::Bytes,
        total: berth_model::Bytes,
    },
    /// An image was stored and recorded.
    Image {
        id: ImageId,
        references: Vec<String>,
    },
}

/// Begins to load the images in `archive`. Dropping the result cancels the load.
pub async fn open(
    context: &Context,
    archive: impl Stream<Item = io::Result<bytes::Bytes>> + Send + 'static,
) -> Result<Load, OperationError> {
    let view = context.view().await?;
    let datastore = image_store(&view)?;
    // The archive's image names are not known yet and cannot determine the host, so pick a random
    // host that reaches the datastore.
    let hosts = hosts_on(&view.fleet, datastore, &rand::rng().random::<u64>().to_string())?;
    let request = StreamRequest::LoadImages { datastore, endpoint: view.endpoint };
    let (sender, receiver) = open_on(context, &hosts, |_| request.clone()).await?.split();
    let (committer, feeding) =
        (Committer::new(context, view.endpoint), Some(tokio::spawn(feed(sender, archive))));
    let action = DockerAction::Loaded;
    Ok(Load { committer, datastore, receiver, feeding, sent: None, action, recorded: 0 })
}

/// Sends the archive to the node.
async fn feed(
    mut sender: StreamSender,
    archive: impl Stream<Item = io::Result<bytes::Bytes>>,
) -> Result<StreamSender, StreamError> {
    let mut archive = std::pin::pin!(archive);
    while let Some(data) = archive.next().await {
        let data = data.map_err(|error| {
            StreamError::Failed(format!("the upload of the archive was interrupted: {error}"))
        })?;
        sender.data(&data).await?;
    }
    sender.eof().await?;
    Ok(sender)
}

/// A load in progress.
pub struct Load {
    committer: Committer,
    datastore: DatastoreId,
    receiver: StreamReceiver,
    feeding: Option<JoinHandle<Result<StreamSender, StreamError>>>,
    sent: Option<StreamSender>,
    /// The Docker event that is published for each image.
    action: DockerAction,
    recorded: usize,
}

impl Load {
    /// Marks the archive as the result of a build, so its images are announced as created.
    pub fn of_build(mut self) -> Load {
        self.action = DockerAction::Created;
        self
    }

    /// Returns the next step, or `None` once the load is complete.
    pub async fn next(&mut self) -> Result<Option<LoadEvent>, OperationError> {
        let next = self.receive().await;
        if let Some(feeding) = self.feeding.take_if(|_| next.is_err()) {
            feeding.abort();
        }
        next
    }

    async fn receive(&mut self) -> Result<Option<LoadEvent>, OperationError> {
        loop {
            let fed = async {
                match &mut self.feeding {
                    Some(feeding) => feeding.await,
                    None => std::future::pending().await,
                }
            };
            let chunk = tokio::select! {
                biased;
                chunk = self.receiver.next() => chunk,
                fed = fed => {
                    self.feeding = None;
                    match fed {
                        // The upload is complete. Keep the stream's sender until the node has
                        // stored the images, because dropping the sender would close the stream.
                        Ok(Ok(sender)) => self.sent = Some(sender),
                        // The upload failed. Return now, or the node would wait for the rest of the
                        // archive.
                        Ok(Err(error @ StreamError::Failed(_))) => return Err(error.into()),
                        // The node stopped reading the archive. The node's response reports the
                        // reason.
                        Ok(Err(_)) | Err(_) => {}
                    }
                    continue;
                }
            };
            if let Err(StreamError::Failed(reason)) = &chunk {
                image_gc::collect_if_full(&self.committer.context.operations.controllers, reason);
            }
            match chunk? {
                Some(StreamChunk::Progress { layer, current, total }) => {
                    return Ok(Some(LoadEvent::Progress { layer, current, total }));
                }
                Some(StreamChunk::Loaded(mut loaded)) => {
                    loaded.references.retain(|tag| !reference::looks_like_id(tag));
                    let event =
                        LoadEvent::Image { id: loaded.id, references: loaded.references.clone() };
                    let id = format_id(loaded.id);
                    self.committer.record(self.datastore, *loaded).await?;
                    self.committer.publish_event(id.clone(), id, self.action.clone()).await;
                    self.recorded += 1;
                    return Ok(Some(event));
                }
                Some(_) => {}
                None if self.recorded == 0 => {
                    return Err(OperationError::bad("the archive contains no image"));
                }
                None => return Ok(None),
            }
        }
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        if let Some(feeding) = &self.feeding {
            feeding.abort();
        }
    }
}
