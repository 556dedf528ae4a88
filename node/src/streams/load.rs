//! Loads an image archive sent by a client.
//!
//! Guarantees:
//! - The archive is received at the speed of the disk.
//! - Each image is reported as soon as it is built, even if a later image fails.
//! - A client that disconnects cancels the load.

use super::{StreamContext, StreamEnd, close, reachable_datastore, refuse, send};
use berth_model::stream::{DATA_MAX, FromNode, LoadedImage, StreamRefusal, ToNode};
use berth_model::{DatastoreId, EndpointId};
use berth_node_base::error_chain::with_causes;
use berth_node_images::{IncomingArchive, Progress, TenantImageView};
use berth_wire::link::{Link, LinkReceiver, LinkSender};
use tokio::sync::mpsc;

/// Maximum number of progress events queued for the client.
const PROGRESS_QUEUE: usize = 64;

pub async fn serve(
    link: Link,
    context: &StreamContext,
    datastore: DatastoreId,
    endpoint: EndpointId,
) -> Result<(), StreamRefusal> {
    let incoming = match reachable_datastore(context, datastore) {
        Err(refusal) => return refuse(link, refusal).await,
        Ok(datastore) => {
            match context.loader.begin(TenantImageView { datastore, endpoint }).await {
                Ok(incoming) => incoming,
                Err(error) => {
                    return refuse(link, StreamRefusal::Other(with_causes(&error))).await;
                }
            }
        }
    };
    let (mut sender, mut receiver) = link.split();
    let end = match receive_archive(&mut sender, &mut receiver, incoming).await {
        Ok(incoming) => build_images(&mut sender, &mut receiver, incoming).await,
        Err(end) => end,
    };
    close(sender, end).await;
    Ok(())
}

/// Receives the complete archive from the client.
async fn receive_archive(
    sender: &mut LinkSender,
    receiver: &mut LinkReceiver,
    mut incoming: IncomingArchive,
) -> Result<IncomingArchive, StreamEnd> {
    send(sender, &FromNode::Accepted).await?;
    loop {
        match receiver.receive::<ToNode>().await? {
            Some(ToNode::Data(chunk)) if chunk.len() <= DATA_MAX => {
                incoming = incoming
                    .push(chunk)
                    .await
                    .map_err(|error| StreamEnd::Failed(with_causes(&error)))?;
            }
            Some(ToNode::Data(_)) => {
                return Err(StreamEnd::Failed("an archive chunk exceeds 256 KiB".into()));
            }
            Some(ToNode::Eof) => return Ok(incoming),
            Some(ToNode::Request(_)) => {
                return Err(StreamEnd::Failed("unexpected second request on the stream".into()));
            }
            None => return Err(StreamEnd::Gone),
        }
    }
}

async fn build_images(
    sender: &mut LinkSender,
    receiver: &mut LinkReceiver,
    incoming: IncomingArchive,
) -> StreamEnd {
    let (progress, mut steps) = mpsc::channel::<Progress>(PROGRESS_QUEUE);
    let (image_sender, mut images) = mpsc::unbounded_channel();
    let building = incoming.finish_each(progress, image_sender);
    tokio::pin!(building);
    let finished = loop {
        tokio::select! {
            Some(image) = images.recv() => {
                if let Err(end) = send_event(sender, &mut steps, image).await {
                    return end;
                }
            }
            finished = &mut building => break finished,
            Some(step) = steps.recv() => {
                if let Err(end) = send_progress(sender, step).await {
                    return end;
                }
            }
            // No further message is expected, so any result means that the client has disconnected.
            _ = receiver.receive::<ToNode>() => return StreamEnd::Gone,
        }
    };
    // The last images may have been queued just as the load finished.
    while let Some(image) = images.recv().await {
        if let Err(end) = send_event(sender, &mut steps, image).await {
            return end;
        }
    }
    match finished {
        Ok(()) => StreamEnd::End,
        Err(failure) => {
            let reason = with_causes(&failure);
            tracing::warn!(reason, "image load failed");
            StreamEnd::Failed(reason)
        }
    }
}

async fn send_progress(sender: &mut LinkSender, step: Progress) -> Result<(), StreamEnd> {
    let Progress { layer, current, total } = step;
    send(sender, &FromNode::Progress { layer, current, total }).await
}

/// Sends the pending progress events, followed by the loaded image.
async fn send_event(
    sender: &mut LinkSender,
    steps: &mut mpsc::Receiver<Progress>,
    image: LoadedImage,
) -> Result<(), StreamEnd> {
    while let Ok(step) = steps.try_recv() {
        send_progress(sender, step).await?;
    }
    tracing::info!(image = image.id.short(), references = ?image.references, "image loaded");
    send(sender, &FromNode::Loaded(Box::new(image))).await
}
