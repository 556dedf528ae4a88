//! `docker system df`, and the sizes of writable layers. The hosts that can access the disks report
//! the sizes of layers and volumes.

use super::answer::{self, Answer};
use super::call::Call;
use super::containers::show::inspect_context;
use super::error::DockerError;
use super::volumes;
use berth_api_operations::View;
use berth_api_operations::clock;
use berth_api_operations::containers::logs;
use berth_api_operations::streams::StreamChunk;
use berth_api_operations::translate::container::listing;

use berth_api_operations::translate::image;
use berth_model::stream::StreamRequest;
use berth_model::{Bytes, ContainerId, ContainerVm, DatastoreId, HostId, Volume};
use futures_util::future::join_all;
use hyper::StatusCode;
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// Valid values of the `type` query parameter.
const TYPES: [&str; 4] = ["container", "image", "volume", "build-cache"];
/// Maximum number of containers in one disk usage request to a host.
const BATCH_MAX: usize = 4096;

/// Size of each container's writable layer. Containers whose size no host could report are omitted.
pub(super) type Sizes = BTreeMap<ContainerId, Bytes>;

pub(super) async fn sizes<'a>(
    call: &Call,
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
        match call.operations.streams.ask(host, request).await {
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

pub(super) async fn show(call: &Call) -> Result<Answer, DockerError> {
    let requested = call.query.all("type");
    if let Some(unknown) = requested.iter().find(|kind| !TYPES.contains(&kind.as_str())) {
        return Err(DockerError::bad(format!("unknown object type: {unknown}")));
    }
    let includes =
        |kind: &str| requested.is_empty() || requested.iter().any(|requested| requested == kind);
    let view = call.view().await?;
    let mut body = serde_json::Map::new();
    let vms: Vec<&ContainerVm> = view.containers().collect();
    if includes("image") {
        let images: Vec<_> = view.fleet.images_of(view.endpoint).collect();
        let used = |id| vms.iter().filter(|vm| vm.spec.image == id).count();
        let counts = image::layer_counts(images.iter().copied());
        let lines = images.iter().map(|found| {
            image::summary(found, Some(used(found.id)), Some(image::shared(found, &counts)))
        });
        body.insert("Images".to_owned(), Value::Array(lines.collect()));
        // Count each layer once, even if several images share it.
        let layers = images.iter().flat_map(|image| &image.layers);
        let layers: BTreeMap<_, _> = layers.map(|layer| (layer.id, layer.size.0)).collect();
        let total: u64 = layers.values().sum();
        body.insert("LayersSize".to_owned(), json!(total));
    }
    if includes("container") {
        let sizes = sizes(call, &view, vms.iter().copied()).await;
        let now = clock::now();
        let line = |vm: &&ContainerVm| {
            let mut line = listing::summary(vm, &inspect_context(&view, vm), now);
            add_sizes(&mut line, &view, vm, &sizes);
            line
        };
        body.insert("Containers".to_owned(), Value::Array(vms.iter().map(line).collect()));
    }
    if includes("volume") {
        let fleet = &view.fleet;
        let found: Vec<&Volume> = fleet.volumes_of(view.endpoint).collect();
        let sizes = berth_api_operations::volumes::sizes(call, fleet, found.iter().copied()).await;
        let line = |volume: &&Volume| {
            let mut line = volumes::show::summary(fleet, volume);
            line["UsageData"] = volumes::show::usage(fleet, volume, &sizes);
            line
        };
        body.insert("Volumes".to_owned(), Value::Array(found.iter().map(line).collect()));
    }
    if includes("build-cache") {
        body.insert("BuildCache".to_owned(), super::build::cache_records(call, &view).await);
    }
    Ok(answer::json(StatusCode::OK, &Value::Object(body)))
}

/// Adds `SizeRw` and `SizeRootFs` to a container's JSON, if its size is known.
pub(super) fn add_sizes(line: &mut Value, view: &View, vm: &ContainerVm, sizes: &Sizes) {
    let Some(layer_size) = sizes.get(&vm.id) else { return };
    let image = view.fleet.image(view.endpoint, vm.spec.image).map_or(0, |image| image.size.0);
    line["SizeRw"] = json!(layer_size.0);
    line["SizeRootFs"] = json!(layer_size.0 + image);
}
