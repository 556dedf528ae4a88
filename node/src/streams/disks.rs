//! Requests about all disks on a datastore: the scan after a restore of the cell, and replaced disks.
//!
//! Guarantees: a scan changes nothing. It fails rather than omit a disk that it could not check.

use super::volumes::{find_with_snapshots, send_result};
use super::{StreamContext, reachable_datastore, refuse};
use crate::replaced_disks::{self, check_mounted, names_in};
use crate::vm::copy_markers::{DELTA_FILE, INCOMING_FILE};
use crate::volumes::{self, DISK_FILE, blocking, markers};
use berth_model::cluster::host::Accelerator;
use berth_model::recovery::FoundDisk;
use berth_model::stream::{DiskRequest, StreamRefusal};
use berth_model::{DatastoreId, Epoch, VolumeId};
use berth_node_datastore::Datastore;
use berth_wire::codec;
use berth_wire::link::Link;
use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::str::FromStr;
use std::sync::Arc;

pub async fn serve(
    link: Link,
    context: &StreamContext,
    datastore: DatastoreId,
    request: DiskRequest,
) -> Result<(), StreamRefusal> {
    let datastore = match reachable_datastore(context, datastore) {
        Ok(datastore) => datastore,
        Err(refusal) => return refuse(link, refusal).await,
    };
    let work = async {
        Ok(match request {
            DiskRequest::Scan => codec::encode(&scan(context, datastore).await?),
            DiskRequest::ListReplaced => {
                codec::encode(&blocking(move || replaced_disks::list(&datastore)).await?)
            }
            DiskRequest::DeleteReplaced(id) => {
                codec::encode(&blocking(move || replaced_disks::delete(&datastore, id)).await?)
            }
            DiskRequest::CheckDeltaExchange(id) => codec::encode(
                &blocking(move || replaced_disks::check_delta_exchange(&datastore, id)).await?,
            ),
            DiskRequest::BringBackDelta(id) => codec::encode(
                &blocking(move || replaced_disks::bring_back_delta(&datastore, id)).await?,
            ),
        })
    };
    send_result(link, work).await;
    Ok(())
}

async fn scan(context: &StreamContext, datastore: Arc<Datastore>) -> io::Result<Vec<FoundDisk>> {
    // Simulated VMs have directories, but no disks in them.
    let is_simulated = context.hypervisor.accelerator() == Accelerator::Simulated;
    let (mut disks, root) = (Vec::new(), datastore.volumes(""));
    for folder in blocking(move || directories::<String>(&root)).await? {
        let (volumes, unread) =
            find_with_snapshots(context, datastore.clone(), folder.clone()).await?;
        let (read, datastore) = (volumes.iter().map(|it| it.id).collect(), datastore.clone());
        disks.extend(volumes.into_iter().map(|it| match unread.contains(&it.id) {
            true => FoundDisk::SnapshotsUnread(Box::new(it)),
            false => FoundDisk::Volume(Box::new(it)),
        }));
        disks.extend(
            blocking(move || other_volumes(&datastore, &folder, &read, is_simulated)).await?,
        );
    }
    blocking(move || {
        disks.extend(deltas(&datastore, is_simulated)?);
        for id in directories(&datastore.path.join("images"))? {
            disks.extend(datastore.base(id).try_exists()?.then_some(FoundDisk::Image(id)));
        }
        check_mounted(&datastore).map(|()| disks)
    })
    .await
}

fn other_volumes(
    datastore: &Datastore,
    folder: &str,
    read: &BTreeSet<VolumeId>,
    is_simulated: bool,
) -> io::Result<Vec<FoundDisk>> {
    let mut disks = Vec::new();
    for id in directories(&datastore.volumes(folder))? {
        let directory = datastore.volume(folder, id);
        if read.contains(&id) || directory.join(markers::MOVED_FILE).try_exists()? {
            continue;
        }
        if directory.join(DISK_FILE).try_exists()? {
            disks.push(FoundDisk::Unreadable(id));
        } else if is_simulated {
            disks.extend(
                volumes::described(datastore, folder, id)?
                    .map(|it| FoundDisk::Volume(Box::new(it))),
            );
        }
    }
    Ok(disks)
}

fn deltas(datastore: &Datastore, is_simulated: bool) -> io::Result<Vec<FoundDisk>> {
    let mut disks = Vec::new();
    for id in directories(&datastore.path.join("containers"))? {
        let files = names_in(&datastore.container(id))?;
        let has = |name: &str| files.iter().any(|file| file == name);
        let epoch_of = |file: &String| {
            let rest = file.strip_prefix("log.").or_else(|| file.strip_prefix("exit."))?;
            rest.split('.').next()?.parse().ok()
        };
        let epoch: Option<u64> = files.iter().filter_map(epoch_of).max();
        if (has(DELTA_FILE) || is_simulated && epoch.is_some()) && !has(INCOMING_FILE) {
            disks.push(FoundDisk::Delta(id, Epoch(epoch.unwrap_or(0))));
        }
    }
    Ok(disks)
}

/// Returns the subdirectories whose names parse.
fn directories<T: FromStr>(parent: &Path) -> io::Result<Vec<T>> {
    let names = names_in(parent)?.into_iter().filter(|name| !parent.join(name).is_file());
    Ok(names.filter_map(|name| name.parse().ok()).collect())
}
