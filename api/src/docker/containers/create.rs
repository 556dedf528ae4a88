//! `docker create`: translates the request, creates missing volumes, commits the container, and
//! waits until a datastore is chosen or the placement is refused.

use crate::docker::answer::Answer;
use crate::docker::call::{Call, View, created};
use crate::docker::error::DockerError;
use crate::docker::networks::attaching;
use crate::docker::volumes::mounting::MountPlan;
use crate::docker::volumes::{place, sharing};
use crate::outcome::{self, CreateOutcome};
use crate::translate::container::request::CreateRequest;
use crate::translate::container::spec;
use crate::translate::fields;
use crate::translate::image::platform;
use crate::translate::name;
use berth_model::command::{CommandBody, NewContainer};
use berth_model::container::NetworkMode;
use berth_model::{ContainerId, Image, Rejection};
use berth_scheduler::SubmitError;
use berth_scheduler_core::placement::PlacementQuery;
use hyper::StatusCode;
use rand::Rng as _;
use serde_json::{Value, json};
use std::time::Duration;

/// Maximum request body size. The data parsed from the body must fit in one Raft log command.
const BODY_MAX: usize = 768 << 10;
/// Body size above which the copy of a create request that is kept for `docker inspect` omits the
/// environment and arguments. The container's spec already contains both.
const STORED_BODY_MAX: usize = 384 << 10;
/// How long `docker create` waits for the placement planner to choose the container's datastore.
const PLACE_DEADLINE: Duration = Duration::from_secs(30);
/// Maximum number of retries when a generated container name is already taken.
const NAMES_MAX: u32 = 5;

pub async fn create(mut call: Call) -> Result<Answer, DockerError> {
    let requested_name = match call.query.text("name") {
        "" => None,
        text => Some(name::checked(text)?.to_owned()),
    };
    let body = call.body_with_environment(BODY_MAX).await?;
    let body = std::str::from_utf8(&body)
        .map_err(|_| DockerError::bad("the request body is not UTF-8"))?;
    let document: Value = serde_json::from_str(body)
        .map_err(|error| DockerError::bad(format!("invalid JSON: {error}")))?;
    if !document.is_object() {
        return Err(DockerError::bad("config cannot be empty in order to create a container"));
    }
    let body = body_to_store(body, &document)?;
    let request = CreateRequest::read(fields::check_container_create(document)?)?;
    let mut options = request.options()?;
    let reference = request.image.as_deref().unwrap_or_default();
    if reference.is_empty() {
        return Err(DockerError::bad("no image specified"));
    }
    let view = call.view().await?;
    if request.is_privileged() && !call.is_internal {
        check_privileged(&view)?;
    }
    let image = view.image(reference)?;
    platform::check_stored(call.query.all("platform"), reference)?;
    let defaults = view
        .fleet
        .endpoint(view.endpoint)
        .map(|endpoint| endpoint.defaults.clone())
        .unwrap_or_default();
    if options.network != Some(NetworkMode::None) {
        let network = attaching::plan(&view, &request, image, call.version);
        options.network = Some(network.map_err(not_found_as_bad_request)?);
    }
    let mut mount_plan =
        MountPlan::plan(&call, &view, &request, image).await.map_err(not_found_as_bad_request)?;
    options.volumes = mount_plan.texts();
    let id = ContainerId::random(&mut rand::rng());
    let cluster = mount_plan.cluster(&view, &options.labels)?;
    let within = spec::PlacementScope { cluster, ..spec::PlacementScope::default() };
    let mut merged = spec::merge(id, options, image, reference, &defaults, within, body)?;
    if !call.is_internal {
        spec::check_not_builder(&merged.spec)?;
    }
    merged.warnings.extend(attaching::warning(&view, &merged.spec.network));
    let new = NewContainer {
        id,
        name: String::new(),
        spec: merged.spec,
        labels: std::collections::BTreeMap::new(),
        reservation: None,
    };
    if let Err(error) =
        create_with_dependencies(&call, &view, image, new, requested_name, &mut mount_plan).await
    {
        mount_plan.roll_back(&call, &view).await;
        return Err(error);
    }
    // Warn about other containers that write to this container's volumes. The check follows the
    // commit, so that the later of two concurrent creates sees the earlier container.
    let fleet = call.newest();
    let warnings = fleet.container(id).map(|vm| sharing::second_writer_warnings(&fleet, vm));
    merged.warnings.extend(warnings.into_iter().flatten());
    Ok(created(id.to_string(), &json!({"Id": id.to_string(), "Warnings": merged.warnings})))
}

fn check_privileged(view: &View) -> Result<(), DockerError> {
    match view.fleet.endpoint(view.endpoint) {
        Some(endpoint) if !endpoint.allows_privileged() => Err(DockerError::bad(format!(
            "HostConfig.Privileged is refused: endpoint {0} does not allow --privileged; add the \
             capabilities that you need with --cap-add, or ask an admin to run `berth endpoint set \
             {0} --privileged true`",
            endpoint.name
        ))),
        Some(_) | None => Ok(()),
    }
}

/// Returns the request body to store in the spec for `docker inspect`.
fn body_to_store(body: &str, document: &Value) -> Result<String, DockerError> {
    if body.len() <= STORED_BODY_MAX {
        return Ok(body.to_owned());
    }
    let mut members = document.as_object().cloned().unwrap_or_default();
    members.retain(|name, _| !["env", "cmd", "entrypoint"].contains(&&*name.to_ascii_lowercase()));
    let rest = Value::Object(members).to_string();
    // All fields except the environment and arguments count twice against the size limit: they are
    // stored as JSON text and in parsed form.
    if body.len() + rest.len() > BODY_MAX {
        let limit = BODY_MAX >> 10;
        let text = format!(
            "the container's configuration exceeds the limit of {limit} KiB; everything except \
             environment and arguments counts twice"
        );
        return Err(DockerError::new(StatusCode::PAYLOAD_TOO_LARGE, text));
    }
    Ok(rest)
}

/// Creates the container's volumes and network first, then the container itself.
async fn create_with_dependencies(
    call: &Call,
    view: &View,
    image: &Image,
    mut new: NewContainer,
    requested_name: Option<String>,
    mount_plan: &mut MountPlan,
) -> Result<(), DockerError> {
    mount_plan.create_volumes(call, view, &new.spec).await.map_err(not_found_as_bad_request)?;
    new.spec.volumes = mount_plan.texts();
    attaching::ensure_default(call, view, &new.spec.network).await?;
    let (id, fleet) = (new.id, call.newest());
    let demand = place::demand(&fleet, &new.spec);
    let query = PlacementQuery::create(view.endpoint, &demand, &new.spec.labels, None);
    call.image_prefetcher().before_create(&fleet, image, &query).await;
    let index = commit(call, view, new, requested_name).await?;
    await_placement(call, view, id, index).await
}

/// Converts a 404 into a 400. Clients interpret a 404 from create as a missing image, and would
/// pull the image and retry.
fn not_found_as_bad_request(error: DockerError) -> DockerError {
    match error.status {
        StatusCode::NOT_FOUND => DockerError::bad(error.message),
        _ => error,
    }
}

/// Commits the creation of the container under the requested name, or under the first generated
/// name that is free. Returns the command's Raft log index.
async fn commit(
    call: &Call,
    view: &View,
    new: NewContainer,
    requested_name: Option<String>,
) -> Result<u64, DockerError> {
    let create = |name: String| {
        let new = NewContainer { name, ..new.clone() };
        call.submit(view.endpoint, CommandBody::CreateContainer(Box::new(new)))
    };
    if let Some(name) = requested_name {
        return Ok(create(name).await?.revision.index);
    }
    let mut attempt = 0;
    loop {
        let seed = rand::rng().random();
        match create(name::generate(seed, attempt)).await {
            Ok(accepted) => return Ok(accepted.revision.index),
            Err(SubmitError::Rejected(Rejection::NameTaken { .. })) if attempt < NAMES_MAX => {
                attempt += 1;
            }
            Err(error) => return Err(error.into()),
        }
    }
}

/// Waits until a datastore is chosen for the container. Removes the container if placement fails.
async fn await_placement(
    call: &Call,
    view: &View,
    id: ContainerId,
    index: u64,
) -> Result<(), DockerError> {
    let mut fleets = call.docker.scheduler.watch();
    let placed = outcome::settled(&mut fleets, index, |fleet| outcome::created(fleet, id));
    let error = match tokio::time::timeout(PLACE_DEADLINE, placed).await {
        Ok(Ok(CreateOutcome::Placed)) => return Ok(()),
        Ok(Ok(CreateOutcome::Removed)) => {
            return Err(DockerError::conflict(
                "the container was removed while it was being \
                 created",
            ));
        }
        Ok(Ok(CreateOutcome::Refused(explanation))) => {
            let fleet = call.newest();
            let location_hint =
                fleet.container(id).map(|vm| place::location_hint(&fleet, &vm.spec));
            DockerError::no_room(
                "take the container",
                &explanation,
                &location_hint.unwrap_or_default(),
            )
        }
        Ok(Err(stopping)) => stopping.into(),
        Err(_) => DockerError::unavailable(
            "timed out waiting for the container to be placed; try \
             again",
        ),
    };
    let remove = CommandBody::RemoveContainer { id, force: true };
    match call.submit(view.endpoint, remove).await {
        Ok(_) | Err(SubmitError::Rejected(_)) => {}
        Err(failed) => {
            tracing::warn!(%failed, container = %id.short(), "cannot remove a container VM whose \
                 placement failed");
        }
    }
    Err(error)
}
