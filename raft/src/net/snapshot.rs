//! Snapshot transfers between replicas. Each transfer has its own link, so that it does not delay
//! heartbeats.
//!
//! Guarantees: the loop is notified of the outcome of every transfer within a bounded time. Every
//! chunk has a checksum. An interrupted transfer resumes when the same snapshot is sent again. A
//! snapshot takes effect only after all of it has been verified.

use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::time::Duration;

use berth_wire::link::{Link, LinkError};
use tokio::fs::{File, OpenOptions};
use tokio::io::{AsyncReadExt, AsyncSeekExt, AsyncWriteExt, SeekFrom};
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep_until, timeout};

use super::{NetContext, PeerError};
use crate::core::{CoreInput, ReceivedSnapshot};
use crate::handle::Inbox;
use crate::message::{LinkPurpose, RaftMessage, SnapshotOffer};
use crate::options::ReplicaId;
use crate::snapshots;

const CHUNK_BYTES: usize = 256 << 10;
/// Length in bytes of the checksum before each chunk.
const CHECKSUM_BYTES: usize = 4;
/// Timeout for transferring the `SnapshotOffer` or one chunk of the snapshot.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for the receiver to verify and restore the snapshot.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(120);

/// A snapshot to send to a peer. Dropping this value reports to the Raft loop whether the snapshot
/// was delivered.
pub(crate) struct SendSnapshot {
    pub(crate) to: ReplicaId,
    pub(crate) message: RaftMessage,
    pub(crate) path: PathBuf,
    inbox: Inbox,
    delivered: bool,
}

impl SendSnapshot {
    pub(crate) fn new(to: ReplicaId, message: RaftMessage, path: PathBuf, inbox: Inbox) -> Self {
        Self { to, message, path, inbox, delivered: false }
    }

    /// Reports successful delivery of the snapshot to the Raft loop.
    pub(crate) fn delivered(mut self) {
        self.delivered = true;
    }
}

impl Drop for SendSnapshot {
    fn drop(&mut self) {
        // Ignore a send error: the Raft loop may have exited.
        let _ = self.inbox.push(CoreInput::SnapshotSent { to: self.to, delivered: self.delivered });
    }
}

pub(super) async fn send_all(context: NetContext, mut queue: UnboundedReceiver<SendSnapshot>) {
    while let Some(snapshot) = queue.recv().await {
        let context = context.clone();
        tokio::spawn(async move {
            match send(&context, &snapshot).await {
                Ok(()) => snapshot.delivered(),
                Err(error) => {
                    let error = &error as &dyn std::error::Error;
                    tracing::warn!(peer = snapshot.to, error, "cannot deliver a snapshot");
                }
            }
        });
    }
}

async fn send(context: &NetContext, snapshot: &SendSnapshot) -> Result<(), PeerError> {
    // Open the file first, so that it stays readable if a newer snapshot replaces it.
    let mut file = File::open(&snapshot.path).await.map_err(PeerError::File)?;
    let length = file.metadata().await.map_err(PeerError::File)?.len();
    let address = context.members.borrow().addresses.get(&snapshot.to).copied();
    let address = address.ok_or(PeerError::NonMember(snapshot.to))?;
    let (mut link, _) = context.connect(snapshot.to, address, LinkPurpose::Snapshot).await?;
    let offer = SnapshotOffer { message: snapshot.message.clone(), length };
    with_chunk_timeout(link.send(&offer)).await?;
    let (mut sender, mut receiver) = link.split();
    let offset = with_chunk_timeout(receiver.receive::<u64>()).await?.ok_or(PeerError::Closed)?;
    let mut remaining = length.checked_sub(offset).ok_or(PeerError::WrongSnapshot)?;
    file.seek(SeekFrom::Start(offset)).await.map_err(PeerError::File)?;
    let mut chunk = vec![0; CHECKSUM_BYTES + CHUNK_BYTES];
    let mut next_send = Instant::now();
    while remaining > 0 {
        let count = file.read(&mut chunk[CHECKSUM_BYTES..]).await.map_err(PeerError::File)?;
        if count == 0 {
            return Err(PeerError::WrongSnapshot);
        }
        let checksum = crc32fast::hash(&chunk[CHECKSUM_BYTES..CHECKSUM_BYTES + count]);
        chunk[..CHECKSUM_BYTES].copy_from_slice(&checksum.to_le_bytes());
        sleep_until(next_send).await;
        with_chunk_timeout(sender.send_bytes(&chunk[..CHECKSUM_BYTES + count])).await?;
        remaining = remaining.saturating_sub(count as u64);
        // Schedule the next chunk according to the rate limit. If sending fell behind schedule,
        // continue from the current time instead of catching up in a burst.
        next_send = next_send.max(Instant::now()) + duration_of(count, context.snapshot_rate);
    }
    let answer = timeout(RESTORE_TIMEOUT, receiver.receive::<bool>()).await;
    match answer.map_err(|_| PeerError::TimedOut)?? {
        Some(true) => Ok(()),
        Some(false) => Err(PeerError::WrongSnapshot),
        None => Err(PeerError::Closed),
    }
}

/// Returns the time to transfer `bytes` at `rate` bytes per second.
fn duration_of(bytes: usize, rate: u64) -> Duration {
    Duration::from_micros(bytes as u64 * 1_000_000 / rate)
}

/// Receives a peer's snapshot, unless another transfer is in progress.
pub(super) async fn receive(
    context: &NetContext,
    mut link: Link,
    from: ReplicaId,
) -> Result<(), PeerError> {
    if context.receiving.swap(true, Ordering::AcqRel) {
        return Ok(link.send(&false).await?);
    }
    let outcome = receive_one(context, &mut link, from).await;
    context.receiving.store(false, Ordering::Release);
    let accepted = outcome?;
    with_chunk_timeout(link.send(&accepted)).await?;
    Ok(link.close().await?)
}

async fn receive_one(
    context: &NetContext,
    link: &mut Link,
    from: ReplicaId,
) -> Result<bool, PeerError> {
    let offer =
        with_chunk_timeout(link.receive::<SnapshotOffer>()).await?.ok_or(PeerError::Closed)?;
    let position = offer.message.snapshot_position().ok_or(PeerError::WrongSnapshot)?;
    // An existing file at this path is a prefix of the same snapshot, so the transfer can resume
    // from it.
    let path = context.snapshots.incoming_path(from, position, offer.length);
    context.snapshots.remove_incoming(&path);
    receive_into(link, &path, offer.length).await?;
    let read = {
        let path = path.clone();
        move || snapshots::read(&path)
    };
    let read = tokio::task::spawn_blocking(read).await.map_err(|_| PeerError::Stopping)?;
    let (header, bytes) = match read {
        Ok(read) if read.0.position == position => read,
        outcome => {
            // The received snapshot is invalid. Delete it, so that the next transfer starts from
            // the beginning instead of resuming.
            context.snapshots.remove_incoming(Path::new(""));
            return Err(outcome.map_or_else(PeerError::from, |_| PeerError::WrongSnapshot));
        }
    };
    let (accepted, answer) = oneshot::channel();
    let message = offer.message;
    let received = ReceivedSnapshot { from, message, path, header, bytes, accepted };
    context
        .inbox
        .push(CoreInput::SnapshotReceived(Box::new(received)))
        .map_err(|_| PeerError::Stopping)?;
    answer.await.map_err(|_| PeerError::Stopping)
}

/// Receives the missing part of a snapshot file. Deletes the file after a local disk error.
async fn receive_into(link: &mut Link, path: &Path, length: u64) -> Result<(), PeerError> {
    let mut options = OpenOptions::new();
    let file = options.create(true).append(true).open(path).await;
    let mut file = file.map_err(PeerError::File)?;
    let offset = file.metadata().await.map_err(PeerError::File)?.len().min(length);
    with_chunk_timeout(link.send(&offset)).await?;
    let received = receive_chunks(link, &mut file, length - offset).await;
    // Sync the partial snapshot even if the transfer was interrupted, because the next transfer
    // resumes at the end of this file.
    let received = file.sync_all().await.map_err(PeerError::File).and(received);
    if matches!(received, Err(PeerError::File(_))) {
        // Delete the partial snapshot. On a full disk it takes space that the log needs, and after
        // a failed sync its readable data may not be on disk. If the removal fails, the next
        // startup removes the file.
        let _ = tokio::fs::remove_file(path).await;
    }
    received
}

async fn receive_chunks(
    link: &mut Link,
    file: &mut File,
    mut remaining: u64,
) -> Result<(), PeerError> {
    while remaining > 0 {
        let frame = with_chunk_timeout(link.receive_bytes()).await?.ok_or(PeerError::Closed)?;
        let (checksum, chunk) =
            frame.split_at_checked(CHECKSUM_BYTES).ok_or(PeerError::DamagedChunk)?;
        if checksum != crc32fast::hash(chunk).to_le_bytes() {
            return Err(PeerError::DamagedChunk);
        }
        remaining = remaining.checked_sub(chunk.len() as u64).ok_or(PeerError::WrongSnapshot)?;
        file.write_all(chunk).await.map_err(PeerError::File)?;
    }
    Ok(())
}

async fn with_chunk_timeout<T>(
    step: impl Future<Output = Result<T, LinkError>>,
) -> Result<T, PeerError> {
    Ok(timeout(CHUNK_TIMEOUT, step).await.map_err(|_| PeerError::TimedOut)??)
}

#[cfg(test)]
mod tests {
    use super::*;
    use berth_wire::pki::Authority;
    use berth_wire::tls::{Identity, Role, Tls};
    use tokio::net::TcpListener;

    fn frame(chunk: &[u8]) -> Vec<u8> {
        [&crc32fast::hash(chunk).to_le_bytes(), chunk].concat()
    }

    /// Sends `frames` of snapshot data over a link and closes the link. Returns the start offset
    /// that the receiver requested and the receiver's result.
    async fn transfer(
        tls: &Tls,
        path: &Path,
        length: u64,
        frames: &[Vec<u8>],
    ) -> (u64, Result<(), PeerError>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let send = async {
            let (mut link, _) = tls.connect(address, Role::Scheduler).await.unwrap();
            let offset = link.receive::<u64>().await.unwrap().unwrap();
            for frame in frames {
                link.send_bytes(frame).await.unwrap();
            }
            link.close().await.unwrap();
            offset
        };
        let receive = async {
            let (tcp, _) = listener.accept().await.unwrap();
            let (mut link, _) = tls.accept(tcp, &[Role::Scheduler]).await.unwrap();
            receive_into(&mut link, path, length).await
        };
        tokio::join!(send, receive)
    }

    #[tokio::test]
    async fn interrupted_transfer_resumes_and_corrupt_chunks_are_rejected() {
        let directory = tempfile::tempdir().unwrap();
        let authority = Authority::create("cell-1", directory.path()).unwrap();
        let identity = Identity::new("cell-1", Role::Scheduler, "1");
        let files = authority.issue_files(&identity, &[], directory.path(), "one").unwrap();
        let tls = Tls::load(&files).unwrap();
        let path = directory.path().join("incoming");

        let (offset, outcome) = transfer(&tls, &path, 9, &[frame(b"half")]).await;
        assert!(offset == 0 && matches!(outcome, Err(PeerError::Closed)), "{outcome:?}");
        let mut damaged = frame(b" way");
        damaged[CHECKSUM_BYTES] ^= 1;
        let (offset, outcome) = transfer(&tls, &path, 9, &[damaged]).await;
        assert!(offset == 4 && matches!(outcome, Err(PeerError::DamagedChunk)), "{outcome:?}");
        let (offset, outcome) = transfer(&tls, &path, 9, &[frame(b" way"), frame(b"!")]).await;
        assert!(offset == 4 && outcome.is_ok(), "{outcome:?}");
        assert_eq!(std::fs::read(&path).unwrap(), b"half way!");

        let full = directory.path().join("full");
        std::os::unix::fs::symlink("/dev/full", &full).unwrap();
        let (_, outcome) = transfer(&tls, &full, 9, &[frame(b"half"), frame(b" way")]).await;
        assert!(matches!(outcome, Err(PeerError::File(_))), "{outcome:?}");
        assert!(
            full.symlink_metadata().is_err(),
            "the partial file must be removed when the disk is full"
        );
    }
}
