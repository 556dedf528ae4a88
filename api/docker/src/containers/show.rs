//! `docker ps` and `docker inspect`.

use crate::answer::{self, Answer};
use crate::call::Call;
use crate::error::DockerError;
use berth_api_operations::View;
use berth_api_operations::clock;
use berth_api_operations::cluster_reason::cluster_reason;
use berth_api_operations::containers::sizes::{Sizes, sizes};
use berth_api_operations::streams::StreamChunk;
use berth_docker_notation::container::InspectContext;
use berth_docker_notation::container::listing::{self, Listing};
use berth_docker_notation::container::{self, exec, health};
use berth_docker_notation::filter::Filters;
use berth_docker_notation::image;
use berth_docker_notation::network::nic;
use berth_model::Host;
use berth_model::network::LinkTarget;
use berth_model::stream::StreamRequest;
use berth_model::volume::Mount;
use berth_model::{ContainerVm, HealthReport, ImageId, Timestamp, VmState};
use berth_scheduler::Downtime;
use hyper::StatusCode;
use serde_json::{Value, json};

pub async fn inspect(call: &Call) -> Result<Answer, DockerError> {
    let view = call.view().await?;
    let vm = match link_target(&view, &call.name) {
        Some(vm) => vm,
        None => view.container(&call.name)?,
    };
    let context = inspect_context(&view, vm);
    let mut body = container::inspect(vm, &context);
    body["Berth"]["ClusterReason"] = cluster_reason(&view.fleet, vm).into();
    if call.version.is_before(45) {
        let networks = &mut body["NetworkSettings"]["Networks"];
        nic::show_to_older(networks, vm.id, !call.version.is_before(44));
    }
    if let Some(health) = health(call, &view, vm).await {
        body["State"]["Health"] = health::show(&health);
    }
    if matches!(vm.state, VmState::Running { .. }) {
        body["ExecIDs"] = exec::running(vm.id, view.fleet.docker_events_of(view.endpoint));
    }
    if let Some(incident) = delta_replaced(&view, vm) {
        let text = Value::from(format!("incident {incident}"));
        if !context.hides_placement_labels {
            body["Config"]["Labels"]["berth.delta-replaced"] = text.clone();
        }
        body["Berth"]["DeltaReplaced"] = text;
    }
    if call.query.truth("size") {
        let sizes = sizes(call, &view, std::iter::once(vm)).await;
        add_sizes(&mut body, &view, vm, &sizes);
    }
    Ok(answer::json(StatusCode::OK, &body))
}

/// Resolves a link name such as `web/store`, which `--link db:store` of the container `web` gives
/// to `db`.
fn link_target<'a>(view: &'a View, name: &str) -> Option<&'a ContainerVm> {
    let (owner, alias) = name.trim_start_matches('/').split_once('/')?;
    let owner = view.fleet.container_named(view.endpoint, owner).filter(|vm| view.shows(vm))?;
    let (_, id) = listing::links(owner).into_iter().find(|(known, _)| *known == alias)?;
    view.container(&id.to_string()).ok()
}

/// Returns the number of the latest HA incident in which the container got a new, empty delta disk,
/// unless an operator has brought a disk back since.
fn delta_replaced(view: &View, vm: &ContainerVm) -> Option<u64> {
    let mut incidents = view.fleet.incidents().rev();
    let found = incidents.find(|one| one.casualties.get(&vm.id).is_some_and(|it| it.fresh_delta));
    let is_chosen = vm.extension.delta_history().is_some_and(|it| it.is_chosen);
    found.filter(|_| !is_chosen).map(|incident| incident.number)
}

/// Returns the container's health. The status is stored in the fleet, but recent check results must
/// be fetched from the container's host.
async fn health(call: &Call, view: &View, vm: &ContainerVm) -> Option<HealthReport> {
    let status_only =
        HealthReport { health: view.fleet.as_shown(vm).health?, ..HealthReport::default() };
    let VmState::Running { host, .. } = &vm.state else { return Some(status_only) };
    if view.fleet.downtime_of_host(vm) == Some(Downtime::Lost) {
        return Some(status_only);
    }
    let request = StreamRequest::Health { container: vm.id, epoch: vm.epoch };
    let host = view.fleet.host(*host)?;
    match call.operations.streams.ask(host, request).await {
        Ok(Some(StreamChunk::Health(report))) => Some(*report),
        Ok(_) => Some(status_only),
        Err(error) => {
            tracing::debug!(%error, "cannot get health check results from the host");
            Some(status_only)
        }
    }
}

/// Whether the container's image is the image `filter` or a descendant of that image.
fn has_ancestor(view: &View, filter: &str, vm: &ContainerVm) -> bool {
    let Ok(filter) = view.image(filter) else { return false };
    let parent = |id: &ImageId| view.fleet.image(view.endpoint, *id).and_then(image::parent);
    std::iter::successors(Some(vm.spec.image), parent).any(|id| id == filter.id)
}

/// Whether the container mounts a volume named `filter`, or has a mount at the path `filter`.
fn mounts(view: &View, filter: &str, vm: &ContainerVm) -> bool {
    let named = view.fleet.volume_named(view.endpoint, filter).map(|volume| volume.id);
    vm.spec.mounts().any(|mount| match mount {
        Mount::Own(path) => path == filter,
        Mount::Unknown(_) => false,
        Mount::Volume(mount) => mount.path == filter || Some(mount.volume) == named,
        Mount::Copy(copy) => copy.path == filter || copy.source == filter,
        Mount::Device(_) | Mount::Secret(_) => false,
        Mount::Socket(it) => it.path == filter || it.source == filter,
    })
}

pub async fn list(call: &Call) -> Result<Answer, DockerError> {
    let limit = match call.query.number::<i64>("limit")? {
        // Docker Engine treats -1 and 0 as no limit.
        None | Some(..=0) => None,
        Some(limit) => Some(usize::try_from(limit).unwrap_or(usize::MAX)),
    };
    let listing = Listing {
        all: call.query.truth("all"),
        limit,
        filters: Filters::parse(call.query.text("filters"), listing::FILTERS)?,
    }
    .checked()?;
    let view = call.view().await?;
    let networks = view.networks();
    let is_on = |filter: &str, vm: &ContainerVm| {
        let mut attached = networks.iter().filter(|network| network.has(vm));
        attached.any(|network| network.name == filter || network.id.to_string().starts_with(filter))
    };
    let shown = Vec::from_iter(view.containers().map(|vm| view.fleet.as_shown(vm)));
    let selected = listing.select(
        shown.iter().map(AsRef::as_ref),
        |name| view.container(name).ok(),
        |filter, vm| has_ancestor(&view, filter, vm),
        |filter, vm| mounts(&view, filter, vm),
        is_on,
    );
    let now = clock::now();
    match selected {
        Ok(selected) => {
            let sizes = if call.query.truth("size") {
                sizes(call, &view, selected.iter().copied()).await
            } else {
                Sizes::new()
            };
            let ids: Vec<_> = selected.iter().map(|vm| vm.id).collect();
            let (view, has_annotations) = (view.clone(), !call.version.is_before(46));
            // A long list takes a second to format, which must not delay other requests.
            let format = move || {
                let link_names = listing::link_names(view.containers());
                let lines = ids.iter().filter_map(|id| view.fleet.container(*id)).map(|vm| {
                    let mut line = summary(&view, vm, now);
                    if let (Some(names), Some(more)) =
                        (line["Names"].as_array_mut(), link_names.get(&vm.id))
                    {
                        names.extend(more.iter().map(|name| Value::from(name.as_str())));
                    }
                    if has_annotations && let Some(annotations) = listing::annotations(vm) {
                        line["HostConfig"]["Annotations"] = annotations;
                    }
                    add_sizes(&mut line, &view, vm, &sizes);
                    line
                });
                answer::json(StatusCode::OK, &Value::Array(lines.collect()))
            };
            let formatted = tokio::task::spawn_blocking(format).await;
            formatted.map_err(|error| DockerError::internal(error.to_string()))
        }
        Err(invalid) => Err(invalid.into()),
    }
}

/// Renders one entry of the container list. `State` stays `running` on a failed host, because Docker has no
/// state for that, and tools would replace a container that has `exited`.
pub(crate) fn summary(view: &View, vm: &ContainerVm, now: Timestamp) -> Value {
    let mut line = listing::summary(vm, &inspect_context(view, vm), now);
    let downtime = view.fleet.downtime_of_host(vm);
    if downtime.is_some() && matches!(vm.state, VmState::Running { .. }) {
        line["Status"] = Value::from(match downtime == Some(Downtime::Lost) {
            true => "Lost (host is dead)",
            false => "Unknown (host is unresponsive)",
        });
    }
    line
}

/// Collects the related objects that inspect and list show with a container VM.
pub fn inspect_context<'a>(view: &'a View, vm: &ContainerVm) -> InspectContext<'a> {
    let host: Option<&Host> = vm
        .state
        .charged()
        .map(|(host, _)| host)
        .or(vm.last_host)
        .and_then(|id| view.fleet.host(id));
    let datastore = vm.datastore.and_then(|id| view.fleet.datastore(id));
    let volumes = vm.spec.all_volumes().filter_map(|id| view.fleet.volume(id));
    let nics = vm.spec.network.attachments().map_or(&[][..], |attached| attached.nics.as_slice());
    let linked = nics.iter().flat_map(|nic| &nic.links);
    let linked = linked.filter_map(|(_, linked)| match linked {
        LinkTarget::Container(id) => view.fleet.container(*id),
        LinkTarget::Named(_) => None,
    });
    InspectContext {
        host,
        cluster: view.fleet.cluster_of(vm).map(|cluster| cluster.name.as_str()),
        datastore: datastore.map(|datastore| datastore.name.as_str()),
        image: view.fleet.image(view.endpoint, vm.spec.image),
        volumes: volumes
            .map(|found| (found, crate::volumes::show::mountpoint(&view.fleet, found)))
            .collect(),
        networks: nics.iter().filter_map(|nic| view.fleet.network(nic.network)).collect(),
        linked: linked.map(|vm| (vm.id, vm.name.as_str())).collect(),
        hides_placement_labels: view
            .fleet
            .endpoint(view.endpoint)
            .is_some_and(|endpoint| !endpoint.shows_placement_labels()),
    }
}

/// Adds `SizeRw` and `SizeRootFs` to a container's JSON, if its size is known.
pub fn add_sizes(line: &mut Value, view: &View, vm: &ContainerVm, sizes: &Sizes) {
    let Some(layer_size) = sizes.get(&vm.id) else { return };
    let image = view.fleet.image(view.endpoint, vm.spec.image).map_or(0, |image| image.size.0);
    line["SizeRw"] = json!(layer_size.0);
    line["SizeRootFs"] = json!(layer_size.0 + image);
}
