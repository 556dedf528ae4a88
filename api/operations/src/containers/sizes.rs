//! Asks the hosts that can access the disks for the sizes of writable layers.

use super::logs;
use crate::streams::StreamChunk;
use crate::{Context, View};
use berth_model::stream::StreamRequest;
use berth_model::{Bytes, ContainerId, ContainerVm, DatastoreId, HostId};
use futures_util::future::join_all;
use std::collections::BTreeMap;

/// Maximum number of containers in one disk usage request to a host.
const BATCH_MAX: usize = 4096;

/// Size of each container's writable layer. Containers whose size no host could report are omitted.
pub type Sizes = BTreeMap<ContainerId, Bytes>;

pub async fn sizes<'a>(
    context: &Context,
    view: &View,
    vms: impl Iterator<Item = &'a ContainerVm>,
) -> Sizes {
    let mut sizes = Sizes::new();
    let mut by_host: BTreeMap<(HostId, DatastoreId), Vec<ContainerId>> = BTreeMap::new();
    for vm in vms {
        if vm.epoch.0 == 0 && !vm.visited {
            sizes.insert(vm.id, Bytes::ZERO);
        } else if let Ok((host, datastore)) = logs::source(&view.fleet, vm) {
            by_host.entry((host.id, datastore)).or_default().push(vm.id);
        }
    }
    let requests = by_host.into_iter().flat_map(|((host, datastore), containers)| {
        let batches: Vec<Vec<ContainerId>> =
            containers.chunks(BATCH_MAX).map(<[_]>::to_vec).collect();
        batches.into_iter().map(move |containers| (host, datastore, containers))
    });
    let responses = requests.map(|(host, datastore, containers)| async move {
        let host = view.fleet.host(host)?;
        let request = StreamRequest::DiskUse { datastore, containers: containers.clone() };
        match context.operations.streams.ask(host, request).await {
            Ok(Some(StreamChunk::DiskUse(sizes))) => Some((containers, sizes)),
            Ok(_) => None,
            Err(error) => {
                tracing::warn!(%error, "cannot get the disk usage of containers from a host");
                None
            }
        }
    });
    for (containers, found) in join_all(responses).await.into_iter().flatten() {
        sizes.extend(containers.into_iter().zip(found));
    }
    sizes
}
