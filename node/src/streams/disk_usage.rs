//! Reports the space that disks occupy on a datastore, not their maximum size. A disk that was
//! never used does not exist yet. Also reports which VMs read their base disk from a datastore.

use super::{StreamContext, StreamEnd, close, reachable_datastore, refuse, send_link};
use crate::agent::Locate;
use crate::vm::mounted_base;
use berth_model::stream::{FromNode, StreamRefusal};
use berth_model::{Bytes, ContainerId, DatastoreId};
use berth_wire::link::Link;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;

/// Unit of `st_blocks` in bytes, regardless of the file system's block size.
const BLOCK: u64 = 512;

pub async fn serve(
    link: Link,
    context: &StreamContext,
    datastore: DatastoreId,
    containers: Vec<ContainerId>,
) -> Result<(), StreamRefusal> {
    let datastore = match reachable_datastore(context, datastore) {
        Ok(datastore) => datastore,
        Err(refusal) => return refuse(link, refusal).await,
    };
    let delta = |id| datastore.container(id).join("delta.qcow2");
    measure_usage(link, containers.into_iter().map(delta).collect()).await;
    Ok(())
}

pub async fn list_base_readers(
    link: Link,
    context: &StreamContext,
    datastore: DatastoreId,
    containers: Vec<ContainerId>,
) -> Result<(), StreamRefusal> {
    let datastore = match reachable_datastore(context, datastore) {
        Ok(datastore) => datastore,
        Err(refusal) => return refuse(link, refusal).await,
    };
    let mut readers = Vec::new();
    for id in containers {
        let run = context.agent.ask(Locate(id)).await.flatten().and_then(|located| located.run);
        if run.is_some_and(|run| mounted_base(run.settings()).starts_with(&datastore.path)) {
            readers.push(id);
        }
    }
    super::volumes::send_result(link, async { Ok(berth_wire::codec::encode(&readers)) }).await;
    Ok(())
}

/// Sends the allocated size of each file, in the order of `disks`.
pub(super) async fn measure_usage(mut link: Link, disks: Vec<PathBuf>) {
    let sizes = tokio::task::spawn_blocking(move || {
        let size = |path: &PathBuf| std::fs::metadata(path).map_or(0, |file| file.blocks() * BLOCK);
        disks.iter().map(|path| Bytes(size(path))).collect::<Vec<Bytes>>()
    });
    let mut sent = send_link(&mut link, &FromNode::Accepted).await;
    let end = match sizes.await {
        Ok(sizes) => {
            if sent.is_ok() {
                sent = send_link(&mut link, &FromNode::DiskUse(sizes)).await;
            }
            StreamEnd::End
        }
        Err(error) => StreamEnd::Failed(error.to_string()),
    };
    if sent.is_ok() {
        close(link.split().0, end).await;
    }
}
