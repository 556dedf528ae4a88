//! `docker load`: streams an archive to a node that can access the image store.

use super::progress::{self, ProgressLines, ProgressSource};
use super::{Committer, format_id, host_on, image_store};
use crate::controllers::image_gc;
use crate::docker::answer::Answer;
use crate::docker::call::Call;
use crate::docker::error::DockerError;
use crate::docker::upload::Upload;
use crate::streams::{NodeStream, StreamChunk, StreamError, StreamReceiver, StreamSender};
use crate::translate::image::{platform, transfer};
use berth_model::stream::StreamRequest;
use berth_model::{DatastoreId, DockerAction};
use http_body_util::BodyExt as _;
use rand::Rng as _;
use tokio::task::JoinHandle;

/// Streams the archive to a node that reaches the image store, and records each image that the node
/// has completely stored.
pub async fn load(call: Call) -> Result<Answer, DockerError> {
    let (stream, committer, datastore) = open(&call).await?;
    let (sender, receiver) = stream.split();
    let quiet = call.query.truth("quiet");
    let feeding = tokio::spawn(feed(sender, call.request.into_body()));
    let feeding = Some(feeding);
    let load = Load { committer, datastore, receiver, feeding, sent: None, quiet, recorded: 0 };
    progress::stream_progress(load).await
}

async fn open(call: &Call) -> Result<(NodeStream, Committer, DatastoreId), DockerError> {
    platform::check_incoming(call.query.all("platform"))?;
    let view = call.view().await?;
    let datastore = image_store(&view)?;
    // The archive's image names are not known yet and cannot determine the host, so pick a random
    // host that reaches the datastore.
    let host = host_on(&view.fleet, &[datastore], &rand::rng().random::<u64>().to_string())?;
    let request = StreamRequest::LoadImages { datastore, endpoint: view.endpoint };
    let stream = call.docker.streams.open(host, request).await?;
    Ok((stream, Committer::new(call, view.endpoint), datastore))
}

/// Sends the request's body to the node.
async fn feed(mut sender: StreamSender, mut body: Upload) -> Result<StreamSender, StreamError> {
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|error| {
            StreamError::Failed(format!("the upload of the archive was interrupted: {error}"))
        })?;
        if let Ok(data) = frame.into_data() {
            sender.data(&data).await?;
        }
    }
    sender.eof().await?;
    Ok(sender)
}

struct Load {
    committer: Committer,
    datastore: DatastoreId,
    receiver: StreamReceiver,
    feeding: Option<JoinHandle<Result<StreamSender, StreamError>>>,
    sent: Option<StreamSender>,
    quiet: bool,
    recorded: usize,
}

impl ProgressSource for Load {
    /// Returns the next progress lines. As in Docker Engine, errors are always reported as a line
    /// of the response, because clients expect them there.
    async fn next(&mut self) -> Result<ProgressLines, DockerError> {
        let next = self.receive_lines().await;
        if let Some(feeding) = self.feeding.take_if(|_| next.is_err()) {
            feeding.abort();
        }
        Ok(next.unwrap_or_else(|error| {
            ProgressLines::last(vec![transfer::error_line(&error.message)])
        }))
    }
}

impl Load {
    async fn receive_lines(&mut self) -> Result<ProgressLines, DockerError> {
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
                image_gc::collect_if_full(&self.committer.docker.controllers, reason);
            }
            match chunk? {
                Some(StreamChunk::Progress { .. }) if self.quiet => {}
                Some(StreamChunk::Progress { layer, current, total }) => {
                    return Ok(ProgressLines::more(vec![transfer::loading(
                        &layer, current, total,
                    )]));
                }
                Some(StreamChunk::Loaded(loaded)) => {
                    let lines = transfer::loaded(&loaded.id.to_string(), &loaded.references);
                    let id = format_id(loaded.id);
                    self.committer.record(self.datastore, *loaded).await?;
                    self.committer.publish_event(id.clone(), id, DockerAction::Loaded).await;
                    self.recorded += 1;
                    return Ok(ProgressLines::more(lines));
                }
                Some(_) => {}
                None if self.recorded == 0 => {
                    return Err(DockerError::bad("the archive contains no image"));
                }
                None => return Ok(ProgressLines::last(Vec::new())),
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
