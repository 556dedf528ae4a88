//! Serves both ends of an [offline disk copy](berth_model::disk_copy). `source` and `target` have the
//! file operations.
//!
//! Guarantees: either stream can be cut and repeated at any point. A target deletes an incomplete copy
//! when its stream ends.

mod source;
mod target;

use super::{StreamContext, StreamEnd, close, reachable_datastore, refuse, send};
use crate::vm::copy_markers::DELTA_FILE;
use crate::vm::migration::files::next_chunk;
use crate::volumes::blocking;
use berth_model::disk_copy::{DiskCopy, FileChunk, StoredDisk};
use berth_model::stream::{FromNode, MESSAGE_MAX, OutputStream, StreamRefusal, ToNode};
use berth_model::{Bytes, VolumePlace};
use berth_node_base::error_chain::with_causes;
use berth_node_base::files::is_full;
use berth_node_datastore::Datastore;
use berth_node_hypervisor::LaunchError;
use berth_wire::codec;
use berth_wire::link::{Link, LinkReceiver, LinkSender};
use source::Source;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use target::Target;

/// The name under which the source's backing file of a delta disk is sent.
const BACKING_FILE: &str = "source-backing.qcow2";
const TARGET_FULL: &str = "the target's datastore is full";
/// How long a target that has failed discards input, so that the leader can read the reason.
const LINGER: Duration = Duration::from_secs(5);

pub async fn send_disk(
    link: Link,
    context: &StreamContext,
    copy: DiskCopy,
) -> Result<(), StreamRefusal> {
    let datastore = match reachable_datastore(context, copy.from) {
        Ok(datastore) => datastore,
        Err(refusal) => return refuse(link, refusal).await,
    };
    let backing = match copy.disk {
        StoredDisk::Delta { size, .. } => context.hypervisor.delta_backing(&datastore.path, size),
        StoredDisk::Volume(_) => None,
    };
    let opened = blocking(move || Source::open(&datastore, &copy, backing)).await;
    let Some(opened) = opened.transpose() else {
        return refuse(link, StreamRefusal::Other("the disk is in use".to_owned())).await;
    };
    let (mut sender, mut receiver) = link.split();
    let unreadable = |error| StreamEnd::Failed(format!("cannot read the disk: {error}"));
    let sending = async {
        send(&mut sender, &FromNode::Accepted).await?;
        let source = opened.map_err(unreadable)?;
        send_progress(&mut sender, source.size).await?;
        let Some(ToNode::Eof) = receiver.receive().await? else { return Err(StreamEnd::Gone) };
        for (name, path) in &source.files {
            let mut from = Some(0);
            while let Some(start) = from {
                let path = path.clone();
                let (offset, bytes, _) =
                    blocking(move || next_chunk(&path, start)).await.map_err(unreadable)?;
                from = (!bytes.is_empty()).then_some(offset + bytes.len() as u64);
                let data = codec::encode(&FileChunk { name: name.clone(), offset, bytes });
                send(
                    &mut sender,
                    &FromNode::Output { stream: OutputStream::Stdout, time_ns: 0, data },
                )
                .await?;
            }
        }
        Ok(())
    };
    let end = sending.await.map_or_else(|end| end, |()| StreamEnd::End);
    close(sender, end).await;
    Ok(())
}

pub async fn receive_disk(
    link: Link,
    context: &StreamContext,
    copy: DiskCopy,
) -> Result<(), StreamRefusal> {
    let datastore = match reachable_datastore(context, copy.to) {
        Ok(datastore) => datastore,
        Err(refusal) => return refuse(link, refusal).await,
    };
    let begun = match blocking(move || Target::begin(datastore, copy)).await {
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
            let refusal = StreamRefusal::Other("an earlier copy is still running".to_owned());
            return refuse(link, refusal).await;
        }
        begun => begun.map(|target| target.map(Arc::new)),
    };
    let (mut sender, mut receiver) = link.split();
    let receiving = async {
        send(&mut sender, &FromNode::Accepted).await?;
        match &begun {
            Ok(Some(target)) => receive(context, target, (&mut sender, &mut receiver)).await,
            Ok(None) => Ok(()),
            Err(error) => Err(unwritable(error)),
        }
    };
    let result = receiving.await;
    if let (Err(_), Ok(Some(target))) = (&result, begun)
        && let Err(error) = blocking(move || target.discard()).await
    {
        tracing::warn!(%error, "cannot delete an incomplete copy of a disk");
    }
    close(sender, result.map_or_else(|end| end, |()| StreamEnd::End)).await;
    let discard_input = async { while let Ok(Some(ToNode::Data(_))) = receiver.receive().await {} };
    let _ = tokio::time::timeout(LINGER, discard_input).await;
    Ok(())
}

async fn receive(
    context: &StreamContext,
    target: &Arc<Target>,
    (sender, receiver): (&mut LinkSender, &mut LinkReceiver),
) -> Result<(), StreamEnd> {
    send_progress(sender, Bytes::ZERO).await?;
    loop {
        let received = tokio::time::timeout(super::SEND_TIMEOUT, receiver.receive()).await;
        let data = match received.map_err(|_| StreamEnd::Gone)?? {
            Some(ToNode::Data(data)) => data,
            Some(ToNode::Eof) => break,
            Some(ToNode::Request(_)) | None => return Err(StreamEnd::Gone),
        };
        let target = Arc::clone(target);
        let write =
            move || target.write(&codec::decode(&data, MESSAGE_MAX).map_err(io::Error::other)?);
        blocking(write).await.map_err(|error| unwritable(&error))?;
    }
    let [delta, backing] = [DELTA_FILE, BACKING_FILE].map(|name| target.directory.join(name));
    if let StoredDisk::Delta { size, .. } = target.copy.disk
        && tokio::fs::try_exists(&backing).await.map_err(|error| unwritable(&error))?
    {
        let rebased =
            context.hypervisor.rebase_delta(&target.datastore.path, &delta, &backing, size);
        rebased.await.map_err(|error| {
            let is_full = matches!(error, LaunchError::DatastoreFull(_));
            StreamEnd::Failed(if is_full { TARGET_FULL.to_owned() } else { with_causes(&error) })
        })?;
    }
    let target = Arc::clone(target);
    blocking(move || target.finish()).await.map_err(|error| unwritable(&error))
}

async fn send_progress(sender: &mut LinkSender, total: Bytes) -> Result<(), StreamEnd> {
    send(sender, &FromNode::Progress { layer: String::new(), current: Bytes::ZERO, total }).await
}

fn unwritable(error: &io::Error) -> StreamEnd {
    StreamEnd::Failed(match is_full(error) {
        true => TARGET_FULL.to_owned(),
        false => format!("cannot write the copy: {error}"),
    })
}

/// Returns the disk's directory on the datastore, and the name of the disk's file.
fn location(datastore: &Datastore, disk: &StoredDisk) -> io::Result<(PathBuf, &'static str)> {
    match disk {
        StoredDisk::Delta { container, .. } => Ok((datastore.container(*container), DELTA_FILE)),
        StoredDisk::Volume(volume) => match &volume.place {
            VolumePlace::Disk { folder, .. } => {
                Ok((datastore.volume(folder, volume.id), crate::volumes::DISK_FILE))
            }
            VolumePlace::Nfs { .. } => Err(io::Error::other("the volume is not a disk volume")),
        },
    }
}
