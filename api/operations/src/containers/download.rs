//! Sends archives to a client, including from a container that migrates during the download.
//!
//! ```text
//!  source: … archive, Moved { to } ─► repeat the operation at `to` ─► verify the sent prefix, send the rest
//! ```
//!
//! Guarantees: the client receives an archive identical to the output of one complete guest
//! operation, or its connection is aborted.
//!
//! Does not: report the reason for an abort. A response that has started cannot carry an error.

use super::follow_migration;
use crate::streams::{NodeStream, StreamChunk, StreamError};
use crate::{Context, OperationError};
use berth_model::ContainerVm;
use berth_model::container::guest_operation::GuestOperation;
use berth_model::stream::StreamRequest;
use bytes::Bytes;
use sha2::{Digest as _, Sha256};
use std::io;
use tokio::sync::mpsc;

/// Maximum number of chunks that are buffered for the client.
const CHUNKS_MAX: usize = 16;

/// The chunks of an archive. An error means that the archive is truncated.
pub type Chunks = mpsc::Receiver<io::Result<Bytes>>;
type BodySender = mpsc::Sender<io::Result<Bytes>>;

/// Tracks the part of an archive that has been sent to the client.
#[derive(Default)]
struct Sent {
    all: ArchivePrefix,
    /// After a migration, the target host sends the archive again from its start. This field tracks
    /// the repeated bytes, and is `Some` until they cover the part that the client already has.
    replayed: Option<ArchivePrefix>,
}

/// The length and digest of a prefix of an archive.
#[derive(Default)]
struct ArchivePrefix {
    length: u64,
    digest: Sha256,
}

/// Error: the archive regenerated after a migration does not start with the bytes that the client
/// has already received.
struct ArchiveChanged;

pub fn send_archive(stream: NodeStream) -> Chunks {
    send_until(stream, std::future::pending())
}

/// Sends the archive from `stream` to the client. Aborts the download as soon as the future
/// `revoked` resolves, even if the client is not reading.
pub fn send_until(
    stream: NodeStream,
    revoked: impl Future<Output = OperationError> + Send + 'static,
) -> Chunks {
    let (sender, chunks) = mpsc::channel(CHUNKS_MAX);
    tokio::spawn(async move {
        let sending = async {
            tokio::select! {
                sent = forward(stream, &sender, Ok) => sent,
                error = revoked => Err(StreamError::Failed(error.message)),
            }
        };
        send_while_connected(sending, &sender).await;
    });
    chunks
}

/// Sends the archive from `stream`, which must be the output of `operation`. Repeats the operation
/// on the new host if the container migrates.
pub fn send_following(
    context: Context,
    vm: &ContainerVm,
    operation: GuestOperation,
    mut stream: NodeStream,
) -> Chunks {
    let (sender, chunks) = mpsc::channel(CHUNKS_MAX);
    let container = vm.id;
    let request = StreamRequest::Errand { container, epoch: vm.epoch, errand: operation };
    tokio::spawn(async move {
        let mut sent = Sent::default();
        let sending = async {
            loop {
                let forwarded = forward(stream, &sender, |data| sent.skip_sent(data)).await;
                let Err(StreamError::Moved { to, .. }) = forwarded else {
                    forwarded?;
                    return sent.end().map_err(StreamError::from);
                };
                tracing::info!(%container, sent = sent.all.length, "resuming an archive download \
                     after a migration");
                sent.replayed = Some(ArchivePrefix::default());
                stream = follow_migration::open(&context, container, to, &request).await?;
            }
        };
        send_while_connected(sending, &sender).await;
    });
    chunks
}

/// Drives `sending` until it completes or the client disconnects.
async fn send_while_connected(
    sending: impl Future<Output = Result<(), StreamError>>,
    sender: &BodySender,
) {
    let sent = tokio::select! {
        sent = sending => sent,
        () = sender.closed() => return,
    };
    if let Err(error) = sent {
        tracing::warn!(%error, "archive download aborted");
        // The download failed. Abort the response so that the client, if still connected, detects
        // that the archive is truncated.
        let _ = sender.send(Err(io::Error::other(error))).await;
    }
}

/// Forwards each chunk of `stream` to the client after passing it through `filter`.
async fn forward(
    stream: NodeStream,
    sender: &BodySender,
    mut filter: impl FnMut(Bytes) -> Result<Bytes, ArchiveChanged>,
) -> Result<(), StreamError> {
    let (_sender, mut receiver) = stream.split();
    loop {
        let data = match receiver.next().await? {
            Some(StreamChunk::Output { data, .. }) => filter(data)?,
            Some(StreamChunk::NotStarted(failure)) => {
                return Err(StreamError::Failed(failure.text));
            }
            Some(_) => continue,
            None => return Ok(()),
        };
        if !data.is_empty() {
            // Ignore the error: `send_while_connected` detects a disconnected client.
            let _ = sender.send(Ok(data)).await;
        }
    }
}

impl Sent {
    /// Returns the part of the next chunk that the client has not received yet.
    fn skip_sent(&mut self, mut data: Bytes) -> Result<Bytes, ArchiveChanged> {
        if let Some(replayed) = &mut self.replayed {
            let behind = usize::try_from(self.all.length - replayed.length).unwrap_or(usize::MAX);
            replayed.add(&data.split_to(behind.min(data.len())));
            if replayed.length == self.all.length {
                if replayed.digest.clone().finalize() != self.all.digest.clone().finalize() {
                    return Err(ArchiveChanged);
                }
                self.replayed = None;
            }
        }
        self.all.add(&data);
        Ok(data)
    }

    fn end(&self) -> Result<(), ArchiveChanged> {
        if self.replayed.is_some() { Err(ArchiveChanged) } else { Ok(()) }
    }
}

impl ArchivePrefix {
    fn add(&mut self, data: &[u8]) {
        self.length += data.len() as u64;
        self.digest.update(data);
    }
}

impl From<ArchiveChanged> for StreamError {
    fn from(ArchiveChanged: ArchiveChanged) -> Self {
        let text = "the container has moved to another host, and files that were already sent have \
             changed";
        StreamError::Failed(text.to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the bytes that the client receives when each host in turn sends the given chunks, or
    /// `None` if the download is aborted.
    fn check(hosts: &[&[&'static str]]) -> Option<String> {
        let (mut sent, mut received) = (Sent::default(), Vec::new());
        for (moves, chunks) in hosts.iter().enumerate() {
            sent.replayed = (moves > 0).then(ArchivePrefix::default);
            for chunk in *chunks {
                received.extend(sent.skip_sent(Bytes::from_static(chunk.as_bytes())).ok()?);
            }
        }
        sent.end().ok().map(|()| String::from_utf8(received).unwrap())
    }

    #[test]
    fn each_byte_is_sent_once_across_migrations() {
        let expected = Some("abcdef".to_owned());
        assert_eq!(check(&[&["ab", "c"], &["a", "bcde", "f"]]), expected);
        assert_eq!(check(&[&[], &["abcdef"]]), expected);
        assert_eq!(check(&[&["abcdef"], &["abc", "def"]]), expected);
        assert_eq!(check(&[&["abc"], &["a"], &["abcd"], &["abcdef"]]), expected);
    }

    #[test]
    fn changed_or_shorter_archive_aborts_download() {
        assert_eq!(check(&[&["abc"], &["aXcdef"]]), None);
        assert_eq!(check(&[&["abc"], &["ab"]]), None);
    }
}
