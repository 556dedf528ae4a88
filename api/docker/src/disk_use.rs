//! `docker system df`, and the sizes in container lists.

use super::answer::{self, Answer};
use super::call::Call;
use super::containers::show::{add_sizes, summary};
use super::error::DockerError;
use super::volumes;
use berth_api_operations::clock;
use berth_api_operations::containers::sizes::sizes;
use berth_docker_notation::image;
use berth_model::{ContainerVm, Volume};
use hyper::StatusCode;
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// Valid values of the `type` query parameter.
const TYPES: [&str; 4] = ["container", "image", "volume", "build-cache"];

pub(super) async fn show(call: &Call) -> Result<Answer, DockerError> {
    let requested: &[String] =
        if call.version.is_before(42) { &[] } else { call.query.all("type") };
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
            let shared = image::shared(found, &counts);
            let mut line = image::summary(found, Some(used(found.id)), Some(shared));
            image::add_virtual_size(&mut line, call.version);
            line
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
            let mut line = summary(&view, vm, now);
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
        let records = super::build::cache_records(call, &view).await;
        if call.version.is_before(42) {
            let sizes =
                records.as_array().into_iter().flatten().filter_map(|it| it["Size"].as_u64());
            let total = sizes.fold(0, u64::saturating_add);
            body.insert("BuilderSize".to_owned(), json!(total));
        }
        body.insert("BuildCache".to_owned(), records);
    }
    Ok(answer::json(StatusCode::OK, &Value::Object(body)))
}
