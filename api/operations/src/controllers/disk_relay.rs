//! Relays [offline disk copies](berth_model::disk_copy) from the source's node to the target's node.
//!
//! Guarantees: a disk counts as copied only if both nodes have ended their streams with success.
//! Dropping the future closes the streams, and the target then deletes its incomplete copy.

use super::Controllers;
use crate::streams::{StreamChunk, StreamError, StreamReceiver, StreamSender};
use berth_model::disk_copy::DiskCopy;
use berth_model::stream::{StreamRequest, ToNode};
use berth_model::{Bytes, DatastoreId, Host};
use berth_scheduler::{Consistency, Fleet, ReadError};
use berth_wire::pacer::Pacer;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::timeout;

/// A copy fails if no data moves for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// Time for the target to make a complete copy durable.
const FINISH_TIMEOUT: Duration = Duration::from_secs(3600);
const ATTEMPTS_MAX: u32 = 12;
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Debug, thiserror::Error)]
pub(super) enum RelayError {
    #[error("no connected host of this release reaches datastore {0}")]
    Unreached(String),
    #[error("the move has ended")]
    Ended,
    #[error(transparent)]
    Read(#[from] ReadError),
    #[error(transparent)]
    Stream(#[from] StreamError),
}

/// The disks of one move.
pub(super) struct Relay<'a> {
    pub controllers: &'a Controllers,
    pub copies: Vec<DiskCopy>,
    /// In bytes per second.
    pub bandwidth: Option<Bytes>,
    /// Whether the fleet still wants the copies.
    pub is_wanted: &'a (dyn Fn(&Fleet) -> bool + Sync),
    /// Receives the bytes that are copied, and the total.
    pub progress: watch::Sender<(Bytes, Bytes)>,
}

struct OpenSource<'a> {
    copy: &'a DiskCopy,
    host: String,
    size: Bytes,
    stream: (StreamSender, StreamReceiver),
}

impl Relay<'_> {
    /// Copies all disks, and returns their size. Retries for a minute unless a node reports a failure.
    /// An attempt skips the disks that an earlier one has completed.
    pub async fn run(&self) -> Result<Bytes, RelayError> {
        let mut attempts = 1;
        loop {
            match self.attempt().await {
                Err(error)
                    if attempts < ATTEMPTS_MAX
                        && !matches!(
                            error,
                            RelayError::Ended | RelayError::Stream(StreamError::Failed(_))
                        ) =>
                {
                    tracing::info!(%error, "cannot copy a disk; retrying");
                }
                result => return result,
            }
            attempts += 1;
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    async fn attempt(&self) -> Result<Bytes, RelayError> {
        let fleet = self.confirm().await?;
        let mut sources = Vec::new();
        for copy in &self.copies {
            let host = host_for(&fleet, copy, copy.from).map_err(RelayError::Unreached)?;
            let request = StreamRequest::SendDisk(Box::new(copy.clone()));
            let mut stream = self.controllers.streams.open(host, request).await?.split();
            let host = host.facts.name.clone();
            let Some(StreamChunk::Progress { total: size, .. }) =
                next(&mut stream.1, &host).await?
            else {
                return Err(StreamError::Confused(host).into());
            };
            sources.push(OpenSource { copy, host, size, stream });
        }
        let total = Bytes(sources.iter().map(|source| source.size.0).sum());
        let mut done = Bytes::ZERO;
        for source in sources {
            self.progress.send_replace((done, total));
            done += source.size;
            let target =
                host_for(&fleet, source.copy, source.copy.to).map_err(RelayError::Unreached)?;
            self.copy(target, source).await?;
        }
        Ok(total)
    }

    async fn copy(&self, target: &Host, source: OpenSource<'_>) -> Result<(), RelayError> {
        let OpenSource { copy, host, size, stream: (mut start, mut chunks) } = source;
        let mut copy = Box::new(copy.clone());
        if size == Bytes::ZERO {
            copy.token.clear();
        }
        let request = StreamRequest::ReceiveDisk(copy);
        let (mut sink, mut result) = self.controllers.streams.open(target, request).await?.split();
        let name = &target.facts.name;
        if next(&mut result, name).await?.is_none() {
            return Ok(());
        }
        // The target's directory exists now. If the move is still open, its clean-up cannot have run yet.
        self.confirm().await?;
        let silent = |_| StreamError::Silent(name.clone());
        let sending = async {
            let mut pacer = Pacer::new(self.bandwidth.map(|limit| limit.0));
            start.eof().await?;
            while let Some(chunk) = next(&mut chunks, &host).await? {
                let StreamChunk::Output { data, .. } = chunk else {
                    return Err(StreamError::Confused(host.clone()));
                };
                timeout(IDLE_TIMEOUT, sink.send(&ToNode::Data(data.to_vec())))
                    .await
                    .map_err(silent)??;
                let size = Bytes(data.len() as u64);
                self.progress.send_modify(|(done, total)| *done = (*done + size).min(*total));
                pacer.pace(size.0).await;
            }
            sink.eof().await
        };
        tokio::select! {
            biased;
            early = result.next() => return Err(early.err().unwrap_or(StreamError::Confused(name.clone())).into()),
            sent = sending => sent?,
        }
        match timeout(FINISH_TIMEOUT, result.next()).await.map_err(silent)?? {
            None => Ok(()),
            Some(_) => Err(StreamError::Confused(name.clone()).into()),
        }
    }

    async fn confirm(&self) -> Result<std::sync::Arc<Fleet>, RelayError> {
        let fleet = self.controllers.scheduler.read(Consistency::Linearizable).await?.fleet;
        if (self.is_wanted)(&fleet) { Ok(fleet) } else { Err(RelayError::Ended) }
    }
}

/// The error is the datastore's name.
fn host_for<'a>(
    fleet: &'a Fleet,
    copy: &DiskCopy,
    datastore: DatastoreId,
) -> Result<&'a Host, String> {
    // Hosts in maintenance serve too, because a drained cluster has no others.
    let host = super::host_among(fleet.copying_hosts(datastore), &copy.token);
    host.or_else(|| fleet.copying_hosts(datastore).next())
        .ok_or_else(|| fleet.datastore(datastore).map(|it| it.name.clone()).unwrap_or_default())
}

async fn next(
    receiver: &mut StreamReceiver,
    host: &str,
) -> Result<Option<StreamChunk>, StreamError> {
    timeout(IDLE_TIMEOUT, receiver.next())
        .await
        .map_err(|_| StreamError::Silent(host.to_owned()))?
}
