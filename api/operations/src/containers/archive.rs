//! Copies files into and out of a container, as tar archives.

use super::compression::ArchiveCompression;
use super::download::{self, Chunks};
use super::{cp_while_stopped, guest_operations};
use crate::streams::{StreamChunk, StreamError};
use crate::{Context, ErrorKind, OperationError, Target};
use berth_model::DockerAction;
use berth_model::container::guest_operation::{GuestOperation, PathInfo};
use berth_model::guest::STDIN_DATA_MAX;
use berth_model::view::bounds::ARCHIVE_BYTES_MAX;
use bytes::Bytes;
use futures_util::{Stream, TryStreamExt};

pub use cp_while_stopped::Copy;

/// Number of archive bytes sent to the node at once. A multiple of the payload size of a message to
/// the guest agent, so that those messages are full however the client splits its upload.
const UPLOAD_BATCH: usize = 4 * STDIN_DATA_MAX;

/// Returns the metadata of a path in the container.
pub async fn stat(
    context: &Context,
    target: Target<'_>,
    path: &str,
) -> Result<PathInfo, OperationError> {
    let operation = GuestOperation::Look { path: path.to_owned() };
    guest_operations::request_reply(context, target, operation).await
}

/// Returns an archive of `path`. A missing path only aborts the archive, so call [`stat`] first.
pub async fn read(
    context: &Context,
    target: Target<'_>,
    path: String,
) -> Result<Chunks, OperationError> {
    let operation = GuestOperation::Pack { path: path.clone() };
    let stream = guest_operations::open(context, target, operation.clone()).await?;
    context.publish_event(target.vm, DockerAction::PathRead { path }).await;
    Ok(download::send_following(context.clone(), target.vm, operation, stream))
}

/// Refuses an upload of `size` bytes if it exceeds the limit.
pub fn check_size(size: u64) -> Result<(), OperationError> {
    if size <= ARCHIVE_BYTES_MAX {
        return Ok(());
    }
    let text = format!("the archive exceeds {} GiB; copy it in parts", ARCHIVE_BYTES_MAX >> 30);
    Err(OperationError::new(ErrorKind::TooLarge, text))
}

/// Extracts a plain or gzip-compressed archive in the container.
pub async fn write(
    context: &Context,
    target: Target<'_>,
    copy: Copy,
    body: impl Stream<Item = Result<Bytes, OperationError>>,
) -> Result<(), OperationError> {
    let (mut sender, mut receiver) = copy.open(context, target).await?.split();
    let (mut body, mut size) = (std::pin::pin!(body), 0);
    let sending = async {
        let mut compression = ArchiveCompression::default();
        let mut buffer = Vec::new();
        while let Some(data) = body.try_next().await? {
            size += data.len() as u64;
            check_size(size)?;
            for chunk in compression.unpack(&data)? {
                buffer.extend_from_slice(&chunk);
                let batch_end = buffer.len() - buffer.len() % UPLOAD_BATCH;
                // Ignore send errors: if the stream to the node breaks, its receiving half reports
                // the cause.
                let _ = sender.data(&buffer[..batch_end]).await;
                buffer.drain(..batch_end);
            }
        }
        buffer.extend(compression.finish()?);
        // Ignore send errors: if the stream to the node breaks, its receiving half reports the
        // cause.
        let _ = sender.data(&buffer).await;
        let _ = sender.eof().await;
        std::future::pending::<Result<(), OperationError>>().await
    };
    let mut reply = Vec::new();
    let receiving = async {
        loop {
            match receiver.next().await {
                Ok(None) => return Ok(()),
                Ok(Some(StreamChunk::Output { data, .. }))
                    if reply.len() <= cp_while_stopped::REPLY_MAX =>
                {
                    reply.extend_from_slice(&data);
                }
                Ok(Some(StreamChunk::NotStarted(failure))) => {
                    return Err(guest_operations::failed(&failure, &copy.path, target.name));
                }
                Ok(Some(_)) => {}
                Err(StreamError::Failed(text)) => return Err(OperationError::bad(text)),
                Err(error) => return Err(error.into()),
            }
        }
    };
    tokio::select! {
        received = receiving => received?,
        sent = sending => sent?,
    }
    drop((sender, receiver));
    copy.forward(context, target, reply.into()).await?;
    context.publish_event(target.vm, DockerAction::PathWritten { path: copy.path }).await;
    Ok(())
}
