//! Creates a container VM, or answers where it would be placed.

use super::definition;
use super::lifecycle::{WaitOutcome, await_placement, run_new};
use super::selected::respond;
use crate::api::{Api, in_background};
use crate::call::Call;
use crate::errors::{Problem, ProblemKind};
use crate::request::{WriteRequest, reading, with_location};
use crate::revision::revision;
use crate::{images, lookup, resolve, show};
use actix_web::HttpResponse;
use actix_web::http::StatusCode;
use berth_api_operations::containers::create::{self, Creation};
use berth_api_operations::containers::mounting::ImageVolumes;
use berth_api_operations::images::pull;
use berth_api_operations::{Context, View};
use berth_docker_notation::container::document;
use berth_docker_notation::name;
use berth_model::command::NewContainer;
use berth_model::container::NetworkMode;
use berth_model::container::RESERVATION_LABEL;
use berth_model::network::Trust;
use berth_model::view::bounds::CREATE_BYTES_MAX;
use berth_model::view::{ContainerVmOptions, MountKind, NetworkKind, PullPolicy, TrialView};
use berth_model::volume::Mount;
use berth_model::{ContainerId, EndpointId};
use berth_scheduler_core::whatif::{self, Trial};
use std::sync::Arc;

pub async fn create(call: Call) -> Result<HttpResponse, Problem> {
    let (write, api) = (WriteRequest::read(&call), &call.api);
    let mut options: ContainerVmOptions = call.body()?;
    let fleet = reading(&call).await?.fleet;
    let owner = lookup::owner_for(&call.caller, &fleet, options.base.endpoint.as_deref())?;
    let (context, mut view) = write.scope(&call, &fleet, owner);
    check_owner(&options, owner)?;
    let (should_start, image) = (options.base.start, options.base.image.clone());
    if let Some(id) = created_on_reservation(&call, &context, &view, &options) {
        return finish(&call, &context, (owner, id), fleet.index(), should_start).await;
    }
    let credentials = images::credentials(options.registry_credentials.take());
    let needs_pull = match options.pull {
        None | Some(PullPolicy::Never) => false,
        Some(PullPolicy::Missing) => view.image(&image).is_err(),
        Some(PullPolicy::Always) => !write.has_done(&fleet, "create"),
    };
    let request = request(&call, &write, &view, options)?;
    if needs_pull && !call.flag("dry_run") {
        let pulled = async { pull::open_one(&context, &image, credentials).await?.finish().await };
        pulled.await.map_err(|error| call.problem(error).at("image"))?;
        view.fleet = context.newest();
    }
    lookup::image(&view.fleet, owner, &image)?;
    let mut planned =
        create::resolve(&context, &view, request).await.map_err(|error| call.problem(error))?;
    if call.flag("dry_run") {
        return Ok(HttpResponse::Ok().json(trial(api, &context, &view, planned.new).await?));
    }
    let id = planned.new.id;
    let index = planned.commit(&context, &view).await.map_err(|error| call.problem(error))?;
    finish(&call, &context, (owner, id), index, should_start).await
}

/// Returns the container VM that an earlier attempt of this request created, if that used up the
/// request's reservation. The request cannot be planned again without the reservation.
fn created_on_reservation(
    call: &Call,
    context: &Context,
    view: &View,
    options: &ContainerVmOptions,
) -> Option<ContainerId> {
    let base = &options.base;
    let reservation = base.reservation.as_ref().or(base.labels.get(RESERVATION_LABEL))?;
    let vm = view.fleet.container(ContainerId::from_bytes(context.new_id("container id")))?;
    let is_retry = context.has_done(&view.fleet, "create")
        && !call.flag("dry_run")
        && vm.spec.image_reference == base.image
        && base.name.as_ref().is_none_or(|name| *name == vm.name);
    let is_used_up = lookup::reservation(&call.caller, &view.fleet, reservation).is_err();
    (is_retry && is_used_up).then_some(vm.id)
}

/// Starts the container VM that was created at log index `index`, if requested, and responds.
async fn finish(
    call: &Call,
    context: &Context,
    (owner, id): (EndpointId, ContainerId),
    index: u64,
    should_start: bool,
) -> Result<HttpResponse, Problem> {
    let (write, api, wait) = (WriteRequest::read(call), &call.api, call.wait());
    // A container VM needs a datastore before it can start, so wait for the datastore to be chosen
    // even without `?wait`.
    if wait.is_some() || should_start {
        await_placement(api, &write, context, (owner, id), index).await?;
    }
    let is_pending = should_start
        && run_new(api, &write, context, (owner, id), wait).await? == WaitOutcome::NotYet;
    let status =
        if is_pending && wait.is_some() { StatusCode::ACCEPTED } else { StatusCode::CREATED };
    Ok(with_location(respond(api, id, status)?, &format!("/v1/container-vms/{id}")))
}

/// Refuses the settings that the owner `system` cannot have.
fn check_owner(options: &ContainerVmOptions, owner: EndpointId) -> Result<(), Problem> {
    let uses = [
        ("pull", options.pull.is_some_and(|policy| policy != PullPolicy::Never)),
        ("mounts", options.mounts.iter().any(|mount| mount.kind != Some(MountKind::Tmpfs))),
        ("volumes_from", !options.volumes_from.is_empty()),
        ("ports", options.publish_all || !options.ports.is_empty()),
        ("networks", !options.networks.is_empty()),
        ("network", options.base.network == Some(NetworkKind::Attached)),
        ("privileged", options.privileged),
    ];
    let mut used = uses.into_iter().filter(|(_, is_used)| *is_used);
    used.try_for_each(|(field, _)| lookup::require_endpoint(owner, field))
}

fn request(
    call: &Call,
    write: &WriteRequest,
    view: &View,
    mut options: ContainerVmOptions,
) -> Result<Creation, Problem> {
    check_volumes(view, &options)?;
    let base = &mut options.base;
    let label_bytes: usize = base.labels.iter().map(|(name, value)| name.len() + value.len()).sum();
    if let Some(ha) = &options.ha {
        definition::add_ha_labels(ha, &mut base.labels)?;
    }
    let placement = resolve::container_vm(
        &call.caller,
        (&*view.fleet, view.endpoint),
        std::mem::take(&mut base.demand),
        base.reservation.as_deref(),
        &mut base.labels,
    )?;
    let name = base.name.take();
    let definition = definition::of(options, &placement.demand)?;
    let document = document::of(&definition);
    if call.body.len() + document.len() + label_bytes > CREATE_BYTES_MAX {
        let detail = format!(
            "environment, arguments and other settings together exceed the limit of {} KiB; pass \
             large values in a file or a volume",
            CREATE_BYTES_MAX >> 10
        );
        return Err(Problem::new(ProblemKind::TooLarge, detail));
    }
    // Derive a generated name from the idempotency key, so that a retry generates it again.
    let seed =
        write.derive("container id")[..8].iter().fold(0, |seed, byte| seed << 8 | u64::from(*byte));
    let name = name.as_deref().map(name::checked).transpose()?;
    Ok(Creation {
        name: Some(name.map_or_else(|| name::generate(seed, 1), str::to_owned)),
        definition,
        document,
        image_volumes: ImageVolumes::OnDeltaDisk,
        placement: Some(placement),
        ..Creation::default()
    })
}

/// Refuses a mount of a volume that does not exist. The operation would create it, so a misspelled
/// name would start a database on an empty disk.
fn check_volumes(view: &View, options: &ContainerVmOptions) -> Result<(), Problem> {
    for (position, mount) in options.mounts.iter().enumerate() {
        if let (None | Some(MountKind::Volume), Some(name)) = (mount.kind, &mount.source)
            && view.fleet.volume_named(view.endpoint, name).is_none()
        {
            let (at, name) = (format!("mounts[{position}].source"), name.escape_debug());
            let detail = format!(
                "{at}: no volume `{name}`; create it first, or set `kind` to `files` for pushed files"
            );
            return Err(Problem::not_found(detail).at(at));
        }
    }
    Ok(())
}

/// Runs a dry run: computes where the container VM would be placed if it were created and started.
async fn trial(
    api: &Api,
    context: &Context,
    view: &View,
    mut new: NewContainer,
) -> Result<TrialView, Problem> {
    let (fleet, owner) = (&view.fleet, view.endpoint);
    // Leave out what the request itself would create: the default network and anonymous volumes.
    if let NetworkMode::Attached(attached) = &mut new.spec.network {
        attached.nics.retain(|nic| {
            nic.trust != Some(Trust::Outbound) && fleet.network(nic.network).is_some()
        });
        if attached.nics.is_empty() {
            new.spec.network = NetworkMode::None;
        }
    }
    new.spec.volumes.retain(
        |text| !matches!(Mount::read(text), Mount::Volume(it) if fleet.volume(it.volume).is_none()),
    );
    let (demand, fleet_snapshot) = (new.spec.demand.clone(), Arc::clone(fleet));
    let _permit = api.query_permit().await?;
    let Trial { place, victims } =
        in_background(move || whatif::trial(&fleet_snapshot, owner, new)).await??;
    // Hide from a tenant the VMs that the placement would preempt, because they may belong to other
    // tenants.
    let victims = victims.iter().filter(|_| context.caller.endpoint.is_none());
    Ok(TrialView {
        cell: api.scheduler.cell().to_string(),
        revision: revision(fleet, fleet.index()),
        place: place.as_ref().ok().map(|place| show::place(fleet, &demand, place)),
        victims: victims.map(show::victim).collect(),
        explanation: place.err().map(|explanation| show::explanation(fleet, &explanation)),
        demand: show::demand(fleet, &demand),
    })
}
