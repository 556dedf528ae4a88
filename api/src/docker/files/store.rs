//! Runs requests on the volume of pushed files: in its file server if that runs, and otherwise in
//! an offline inspection, which counts against no quota.

use crate::controllers::host_matching;
use crate::docker::error::DockerError;
use crate::image_prefetch::ImagePrefetcher;
use crate::streams::{NodeStream, StreamChunk, StreamError, StreamReceiver};
use berth_model::command::CommandBody;
use berth_model::container::guest_operation::GuestOperation;
use berth_model::files::{FILES_LABEL, FILES_VOLUME, FilesOperation, StoreRequest};
use berth_model::guest::STDIN_DATA_MAX;
use berth_model::stream::{StreamRefusal, StreamRequest};
use berth_model::{ContainerId, Host, Rejection, VmState, VolumeId};
use berth_scheduler::{Fleet, SubmitError};
use bytes::Bytes;
use futures_util::{Stream, TryStreamExt as _, stream};
use serde::de::DeserializeOwned;
use std::time::Duration;

/// How long a request waits for a file server that is starting, stopping or moving.
const SERVER_TIMEOUT: Duration = Duration::from_secs(120);
/// It also bounds the copies of one container.
const REPLY_MAX: usize = 256 << 20;
/// Input is sent in whole frames of the guest channel.
const BATCH: usize = 4 * STDIN_DATA_MAX;

pub async fn open(
    cell: &ImagePrefetcher<'_>,
    volume: VolumeId,
    request: StoreRequest,
) -> Result<NodeStream, DockerError> {
    let operation = GuestOperation::Files(FilesOperation::Store { volume, request });
    let mut fleets = cell.scheduler.watch();
    let opening = async {
        loop {
            let fleet = fleets.borrow_and_update().clone();
            if let Some(stream) = try_open(cell, &fleet, volume, operation.clone()).await? {
                return Ok(stream);
            }
            fleets.changed().await.map_err(|_| crate::outcome::SchedulerStopping)?;
        }
    };
    tokio::time::timeout(SERVER_TIMEOUT, opening).await.unwrap_or_else(|_| {
        Err(DockerError::unavailable(format!(
            "the file server of volume {FILES_VOLUME} is not running; see berth get container-vms"
        )))
    })
}

/// `None` if the file server's state has to change first.
async fn try_open(
    cell: &ImagePrefetcher<'_>,
    fleet: &Fleet,
    id: VolumeId,
    errand: GuestOperation,
) -> Result<Option<NodeStream>, DockerError> {
    let Some((server, _)) = fleet.volume_holders(id).next() else {
        return inspect(cell, fleet, id, errand).await;
    };
    let VmState::Running { host, stop: None, .. } = server.state else { return Ok(None) };
    let host = fleet.host(host).ok_or(StreamError::HostUnknown(host))?;
    let request = StreamRequest::Errand { container: server.id, epoch: server.epoch, errand };
    match cell.streams.open(host, request).await {
        Err(
            StreamError::Moved { .. }
            | StreamError::Refused(StreamRefusal::NotHere(_) | StreamRefusal::OtherEpoch(_)),
        ) => Ok(None),
        opened => Ok(Some(opened?)),
    }
}

async fn inspect(
    cell: &ImagePrefetcher<'_>,
    fleet: &Fleet,
    id: VolumeId,
    errand: GuestOperation,
) -> Result<Option<NodeStream>, DockerError> {
    let endpoint = fleet.volume(id).ok_or(Rejection::NoSuchVolume(id))?.endpoint();
    let command = cell.request(endpoint, None, CommandBody::InspectVolume { id });
    match cell.scheduler.submit(command).await {
        Err(SubmitError::Rejected(Rejection::VolumeHeld { .. })) => return Ok(None),
        submitted => submitted?,
    };
    let fleet = cell.scheduler.watch().borrow().clone();
    let found = fleet.volume(id).and_then(|volume| Some((volume, volume.datastore()?)));
    let (volume, datastore) = found.ok_or(Rejection::NoSuchVolume(id))?;
    let fits = |host: &Host| {
        host.facts.datastores.contains_key(&datastore)
            && host.facts.labels.contains_key(FILES_LABEL)
    };
    // Concurrent requests choose the same host, and share one VM.
    let host = host_matching(&fleet, &id.to_string(), fits);
    let order = host.and_then(|host| fleet.volume_inspection(volume, host));
    let (host, order) = host.zip(order).ok_or_else(|| {
        DockerError::unavailable(format!(
            "no connected host of this release can access the datastore of volume {FILES_VOLUME}"
        ))
    })?;
    let (container, order) = (ContainerId::of_volume_inspection(id), Box::new(order));
    let request = StreamRequest::Visit { container, datastore, order, errand };
    Ok(Some(cell.streams.open(host, request).await?))
}

/// The reply to a request without input. It is repeated once if its VM was stopping.
pub async fn ask(
    cell: &ImagePrefetcher<'_>,
    volume: VolumeId,
    request: StoreRequest,
) -> Result<Vec<u8>, DockerError> {
    let once =
        || async { exchange(open(cell, volume, request.clone()).await?, stream::empty()).await };
    match once().await {
        Err(_) if !matches!(request, StoreRequest::Remove { .. }) => once().await,
        reply => reply,
    }
}

pub fn decode<T: DeserializeOwned>(reply: &[u8]) -> Result<T, DockerError> {
    serde_json::from_slice(reply).map_err(|error| {
        DockerError::internal(format!("invalid response from the guest agent: {error}"))
    })
}

/// Sends `input` to an operation, and returns all its output.
pub async fn exchange(
    stream: NodeStream,
    input: impl Stream<Item = Result<Bytes, DockerError>>,
) -> Result<Vec<u8>, DockerError> {
    let (mut sender, mut receiver) = stream.split();
    let sending = async {
        let (mut input, mut batch) = (std::pin::pin!(input), Vec::new());
        // If a send fails, the receiver learns why.
        while let Some(piece) = input.try_next().await? {
            batch.extend_from_slice(&piece);
            let whole = batch.len() - batch.len() % BATCH;
            let _ = sender.data(&batch[..whole]).await;
            batch.drain(..whole);
        }
        let _ = sender.data(&batch).await;
        let _ = sender.eof().await;
        std::future::pending().await
    };
    let receiving = async {
        let mut reply = Vec::new();
        while let Some(piece) = next_output(&mut receiver).await? {
            reply.extend_from_slice(&piece);
            if reply.len() > REPLY_MAX {
                return Err(DockerError::bad(format!(
                    "the files exceed the limit of {} MiB for copies",
                    REPLY_MAX >> 20
                )));
            }
        }
        Ok(reply)
    };
    tokio::select! {
        reply = receiving => reply,
        failed = sending => failed,
    }
}

async fn next_output(receiver: &mut StreamReceiver) -> Result<Option<Bytes>, DockerError> {
    loop {
        match receiver.next().await {
            Ok(Some(StreamChunk::Output { data, .. })) => return Ok(Some(data)),
            Ok(Some(StreamChunk::NotStarted(failure))) => {
                return Err(DockerError::internal(failure.text));
            }
            Ok(Some(_)) => {}
            Ok(None) => return Ok(None),
            Err(StreamError::Failed(text)) => return Err(DockerError::bad(text)),
            Err(error) => return Err(error.into()),
        }
    }
}
