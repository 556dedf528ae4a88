//! Volume requests from schedulers: measure, delete or list the volumes in a datastore folder, run
//! a job, list backups, and check an NFS server.

use super::{StreamContext, StreamEnd, close, disk_usage, reachable_datastore, refuse, send};
use crate::streams::volume_jobs;
use crate::volumes::job_client::JobClient;
use crate::volumes::{self, blocking};
use berth_model::stream::{
    DATA_MAX, FromNode, OutputStream, StreamRefusal, ToNode, VolumeStreamRequest,
};
use berth_model::volume_data::JobDetails;
use berth_model::{Bytes, ContainerId, DatastoreId, EndpointId, Epoch, Volume, VolumeId};
use berth_node_base::qcow2;
use berth_node_datastore::Datastore;
use berth_node_hypervisor::{DISK_FILE, qemu};
use berth_wire::link::{Link, LinkSender};
use berth_wire::{codec, nfs};
use std::collections::BTreeSet;
use std::convert::Infallible;
use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;

/// Timeout for contacting an NFS server in a request that only checks a volume. A container start
/// uses a longer timeout.
const NFS_TIMEOUT: Duration = Duration::from_secs(3);

pub async fn serve(
    link: Link,
    context: &StreamContext,
    datastore: DatastoreId,
    folder: String,
    request: VolumeStreamRequest,
) -> Result<(), StreamRefusal> {
    match (request, reachable_datastore(context, datastore)) {
        // Run a volume job even if the request's datastore is unreachable. The job looks up the
        // datastores that it needs, which may be others or none.
        (VolumeStreamRequest::Work { volume, holder }, _) => {
            work(link, context, (*volume, holder), None, None).await
        }
        (VolumeStreamRequest::DetailedWork { volume, holder, details }, _) => {
            work(link, context, (*volume, holder), None, Some(*details)).await
        }
        (VolumeStreamRequest::LimitedWork { volume, holder, bandwidth }, _) => {
            work(link, context, (*volume, holder), Some(bandwidth), None).await
        }
        (_, Err(refusal)) => return refuse(link, refusal).await,
        (VolumeStreamRequest::Sizes(ids), Ok(datastore)) => {
            let disk = |id| datastore.volume(&folder, id).join(DISK_FILE);
            disk_usage::measure_usage(link, ids.into_iter().map(disk).collect()).await;
        }
        (VolumeStreamRequest::Remove { volume, epoch }, Ok(datastore)) => {
            let removing = blocking(move || {
                let trash_path = volumes::remove(&datastore, &folder, volume, epoch)?;
                crate::replaced_disks::delete_of_volume(&datastore, volume).map(|()| trash_path)
            });
            let trash_path = match removing.await {
                Ok(trash_path) => trash_path,
                Err(error) => {
                    return refuse(link, StreamRefusal::Other(error.to_string())).await;
                }
            };
            send_result(link, blocking(move || volumes::delete(trash_path).map(|()| Vec::new())))
                .await;
        }
        (VolumeStreamRequest::KeepCopy { volume, source }, Ok(datastore)) => {
            let keep =
                move || volumes::mirror_copy::keep(&datastore.volume(&folder, volume), source);
            send_result(link, blocking(move || keep().map(|()| Vec::new()))).await;
        }
        (VolumeStreamRequest::Find, Ok(datastore)) => {
            let found = find_with_snapshots(context, datastore, folder);
            send_result(link, async { Ok(codec::encode(&found.await?.0)) }).await
        }
    }
    Ok(())
}

pub async fn list_backups(
    link: Link,
    context: &StreamContext,
    store: &str,
    endpoint: EndpointId,
) -> Result<(), StreamRefusal> {
    let backups = match context.backups.mounted(store).await {
        Ok(backups) => backups,
        Err(why) => return refuse(link, StreamRefusal::Other(why)).await,
    };
    let list = async {
        let list = backups.list(endpoint).await.map_err(io::Error::other)?;
        Ok::<_, io::Error>(codec::encode(&list))
    };
    send_result(link, list).await;
    Ok(())
}

pub(super) async fn send_catalog(
    link: Link,
    context: &StreamContext,
    store: &str,
    (endpoint, other): (EndpointId, Option<String>),
) -> Result<(), StreamRefusal> {
    let catalog =
        async { context.backups.mounted(store).await?.catalog(endpoint, other.as_deref()).await };
    send_result(link, async { Ok(codec::encode(&catalog.await.map_err(io::Error::other)?)) }).await;
    Ok(())
}

pub async fn ask_nfs_server(link: Link, server: Ipv4Addr) -> Result<(), StreamRefusal> {
    let ask = move || nfs::ping(server, NFS_TIMEOUT).map(|()| Vec::new());
    send_result(link, blocking(ask)).await;
    Ok(())
}

/// Runs a volume job to completion. If the client disconnects, waits until the job has cleaned up.
async fn work(
    link: Link,
    context: &StreamContext,
    (volume, holder): (Volume, Option<(ContainerId, Epoch)>),
    bandwidth: Option<Bytes>,
    details: Option<JobDetails>,
) {
    let (mut sender, mut receiver) = link.split();
    if send(&mut sender, &FromNode::Accepted).await.is_err() {
        return;
    }
    let (mut client, mut progress, leave) = JobClient::new();
    let ((step_sender, mut steps), (respond, mut responses)) = (mpsc::channel(1), mpsc::channel(1));
    (client.bandwidth, client.details, client.steps) = (bandwidth, details, Some(step_sender));
    let working = async {
        let report = volume_jobs::execute(context, volume, holder, &client).await;
        // Dropping the `JobClient` closes the progress channel, which ends the `reporting` loop
        // below.
        drop(client);
        report
    };
    let reporting = async {
        let mut waiting = None;
        loop {
            let layer = tokio::select! {
                changed = progress.changed() => if changed.is_ok() { "" } else { return },
                Some((step, response)) = steps.recv() => {
                    waiting = Some(response);
                    step.name()
                }
                Some(instant) = responses.recv() => {
                    waiting.take().map(|it| it.send(instant));
                    continue;
                }
            };
            let (current, total) = *progress.borrow_and_update();
            let message = FromNode::Progress { layer: layer.to_owned(), current, total };
            if send(&mut sender, &message).await.is_err() {
                leave.send_replace(true);
                return;
            }
        }
    };
    let disconnect = async {
        while let Ok(Some(ToNode::Data(data))) = receiver.receive().await
            && let Ok(instant) = codec::decode::<Option<u64>>(&data, DATA_MAX)
            && respond.send(instant).await.is_ok()
        {}
        leave.send_replace(true);
        std::future::pending::<Infallible>().await
    };
    let (report, ()) = tokio::select! {
        done = async { tokio::join!(working, reporting) } => done,
        never = disconnect => match never {},
    };
    let end = match report {
        Some(report) => output(&mut sender, &codec::encode(&report)).await,
        None => Err(StreamEnd::Failed("the job must be retried".to_owned())),
    };
    close(sender, end.map_or_else(|end| end, |()| StreamEnd::End)).await;
}

/// Returns the volumes in a folder, and the IDs of those whose snapshots could not be read. The cell
/// learns those snapshots from the report of the volume's next job.
pub(super) async fn find_with_snapshots(
    context: &StreamContext,
    datastore: Arc<Datastore>,
    folder: String,
) -> io::Result<(Vec<Volume>, BTreeSet<VolumeId>)> {
    let (find_datastore, find_folder) = (datastore.clone(), folder.clone());
    let mut found = blocking(move || volumes::find(&find_datastore, &find_folder)).await?;
    let mut unread = BTreeSet::new();
    for volume in &mut found {
        let disk = datastore.volume(&folder, volume.id).join(DISK_FILE);
        let header_path = disk.clone();
        let snapshots = match blocking(move || qcow2::header(&header_path)).await {
            Ok(header) if !header.has_snapshots => continue,
            Ok(_) => qemu::snapshots(&context.image_tool, &disk).await.map_err(io::Error::other),
            Err(error) => Err(error),
        };
        match snapshots {
            Ok(mut snapshots) => {
                let left_out = volume_jobs::retain_storable(&mut snapshots);
                if left_out > 0 {
                    tracing::warn!(volume = %volume.id, left_out,
                        "omitting some snapshots of a volume");
                }
                volume.snapshots = snapshots;
            }
            Err(error) => {
                tracing::warn!(volume = %volume.id, %error, "cannot list the snapshots of a volume");
                unread.insert(volume.id);
            }
        }
    }
    Ok((found, unread))
}

/// Runs `work` and sends its output, if any, followed by the end of the stream.
pub(super) async fn send_result(link: Link, work: impl Future<Output = io::Result<Vec<u8>>>) {
    let (mut sender, _receiver) = link.split();
    let sending = async {
        send(&mut sender, &FromNode::Accepted).await?;
        let response = work.await.map_err(|error| StreamEnd::Failed(error.to_string()))?;
        output(&mut sender, &response).await
    };
    let end = sending.await.map_or_else(|end| end, |()| StreamEnd::End);
    close(sender, end).await;
}

async fn output(sender: &mut LinkSender, response: &[u8]) -> Result<(), StreamEnd> {
    for chunk in response.chunks(DATA_MAX) {
        let (stream, data) = (OutputStream::Stdout, chunk.to_vec());
        send(sender, &FromNode::Output { stream, time_ns: 0, data }).await?;
    }
    Ok(())
}
