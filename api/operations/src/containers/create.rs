//! Creates a container: resolves its settings, creates missing volumes, commits the container, and
//! waits until a datastore is chosen or the placement is refused.

use super::reservation;
use crate::containers::mounting::{ImageVolumes, MountPlan};
use crate::networks::attaching;
use crate::outcome::{self, CreateOutcome};
use crate::volumes::{place, sharing};
use crate::{Context, OperationError, View};
use berth_docker_notation::container::spec::{self, PlacementScope, Resolved};
use berth_docker_notation::image::platform;
use berth_docker_notation::name;
use berth_model::command::{CommandBody, NewContainer};
use berth_model::container::definition::ContainerDefinition;
use berth_model::view::bounds::ARGUMENT_MAX;
use berth_model::{ContainerId, Demand, Image, Rejection, ReservationId};
use berth_model::{Extension, Setting};
use berth_scheduler::SubmitError;
use berth_scheduler_core::placement::PlacementQuery;
use rand::Rng;
use std::collections::BTreeMap;
use std::time::Duration;

/// How long `docker create` waits for the placement planner to choose the container's datastore.
const PLACE_DEADLINE: Duration = Duration::from_secs(30);

/// Maximum number of retries when a generated container name is already taken.
const NAMES_MAX: u32 = 5;

/// A request for a new container.
#[derive(Default)]
pub struct Creation {
    /// A valid name. Generated if `None`.
    pub name: Option<String>,
    pub definition: ContainerDefinition,
    /// The text that the container stores for `docker inspect`.
    pub document: String,
    /// Warnings from the conversion to the definition.
    pub warnings: Vec<String>,
    /// The platforms that the image must match.
    pub platforms: Vec<String>,
    /// Refuse more than one network, as Docker Engine does before API 1.44.
    pub is_limited_to_one_network: bool,
    pub image_volumes: ImageVolumes,
    /// Replaces the demand that follows from the definition and its label `berth.reservation`.
    pub placement: Option<ExplicitPlacement>,
}

/// A demand whose hosts, clusters and datastores are resolved.
pub struct ExplicitPlacement {
    pub demand: Demand,
    /// Whether the demand's cluster is only the endpoint's default, which volumes can override.
    pub has_default_cluster: bool,
    pub reservation: Option<ReservationId>,
}

/// A container whose settings are resolved, but that has not been committed.
pub struct PlannedContainer {
    /// The name is empty if it is still to be generated.
    pub new: NewContainer,
    pub warnings: Vec<String>,
    image: Image,
    mounts: MountPlan,
    pub(crate) extension: Extension,
}

/// Creates a container, and returns its id with warnings for the client.
pub async fn submit(
    context: &Context,
    view: &View,
    request: Creation,
) -> Result<(ContainerId, Vec<String>), OperationError> {
    let mut planned = resolve(context, view, request).await?;
    let (id, index) = (planned.new.id, planned.commit(context, view).await?);
    if let Err(error) = await_placement(context, view, id, index).await {
        planned.mounts.roll_back(context, view).await;
        return Err(error);
    }
    // Warn about other containers that write to this container's volumes. The check follows the
    // commit, so that the later of two concurrent creates sees the earlier container.
    let (fleet, mut warnings) = (context.newest(), planned.warnings);
    let others = fleet.container(id).map(|vm| sharing::second_writer_warnings(&fleet, vm));
    warnings.extend(others.into_iter().flatten());
    Ok((id, warnings))
}

/// Checks a request and resolves the names in it.
pub async fn resolve(
    context: &Context,
    view: &View,
    request: Creation,
) -> Result<PlannedContainer, OperationError> {
    let definition = request.definition;
    let confinement = spec::check(&definition)?;
    let (reference, is_privileged) = (&definition.image, definition.confinement.privileged);
    if reference.is_empty() {
        return Err(OperationError::bad("no image specified"));
    }
    if is_privileged && !context.is_internal {
        check_privileged(view)?;
    }
    let image = view.image(reference)?;
    platform::check_stored(&request.platforms, reference)?;
    let network =
        attaching::resolve(view, &definition.network, image, request.is_limited_to_one_network);
    let network = network.map_err(OperationError::into_dependency)?;
    let mounts = MountPlan::resolve(context, view, &definition, image, request.image_volumes).await;
    let mut mounts = mounts.map_err(OperationError::into_dependency)?;
    let labelled = mounts.mount_labelled_secrets(view, &definition.labels);
    labelled.map_err(OperationError::into_dependency)?;

    let id = ContainerId::from_bytes(context.new_id("container id"));
    let endpoint = view.fleet.endpoint(view.endpoint);
    let mut defaults = endpoint.map(|endpoint| endpoint.defaults.clone()).unwrap_or_default();
    let (mut labels, mut reserved) = (BTreeMap::new(), None);
    if request.placement.is_some() {
        labels = definition.labels.clone();
    } else {
        reserved = reservation::of_labels(view, &definition.labels)?;
        reserved.inspect(|reserved| reservation::set_defaults(reserved, &mut defaults));
    }
    let has_memory = definition.resources.memory.is_some();
    let cluster = mounts.cluster(view, &definition.labels, reserved.is_none())?;
    let within = PlacementScope { cluster, ..PlacementScope::default() };
    let resolved = Resolved {
        id,
        confinement,
        network,
        mounts: mounts.all().cloned().collect(),
        within,
        document: request.document,
    };
    let merged = spec::build(definition, resolved, image, &defaults)?;
    let (mut spec, mut warnings) = (merged.spec, [request.warnings, merged.warnings].concat());
    let mut words = spec.environment.iter().chain(&spec.entrypoint).chain(&spec.command);
    if words.any(|word| word.len() > ARGUMENT_MAX as usize) {
        return Err(OperationError::bad(
            "an environment variable or argument exceeds 128 KiB, a limit of Linux; pass large \
             values in a file or a volume",
        ));
    }
    if !context.is_internal {
        spec::check_not_builder(&spec)?;
    }
    warnings.extend(attaching::warning(view, &spec.network));
    warnings.extend(attaching::host_gateway_warning(view, &spec));
    reserved.inspect(|reserved| reservation::inherit(reserved, has_memory, &mut spec));
    let mut reservation = reserved.map(|reserved| reserved.id);
    if let Some(placement) = request.placement {
        let cluster =
            if placement.has_default_cluster { cluster } else { placement.demand.cluster };
        (spec.demand, reservation) =
            (Demand { cluster, ..placement.demand }, placement.reservation);
    }
    spec.limit_disks(Default::default());
    let new =
        NewContainer { id, name: request.name.unwrap_or_default(), spec, labels, reservation };
    let extension = is_privileged.then_some(Setting::Privileged).into_iter().collect();
    warnings.extend(mounts.restore_warning(view));
    warnings.extend(crate::docker_socket::check_mounts(view, &mounts.texts())?);
    Ok(PlannedContainer { new, warnings, image: image.clone(), mounts, extension })
}

impl PlannedContainer {
    /// Returns the spec, if the container's volumes exist or could be created.
    pub(crate) fn into_sample(
        mut self,
        context: &Context,
        view: &View,
        predecessor: Option<&berth_model::ContainerVm>,
    ) -> Result<berth_model::ContainerSpec, OperationError> {
        let old = predecessor.into_iter().flat_map(|vm| vm.spec.mounted().into_keys());
        let freed = old.filter(|id| view.fleet.volume(*id).is_some_and(|it| it.anonymous)).count();
        self.mounts.try_volumes(context, view, &self.new.spec, freed).map(|()| self.new.spec)
    }

    /// Creates the container's volumes and network, then the container itself. Returns the Raft log
    /// index of its creation. A failure removes the anonymous volumes again.
    pub async fn commit(&mut self, context: &Context, view: &View) -> Result<u64, OperationError> {
        let committed = async {
            self.create_dependencies(context, view).await?;
            self.submit(context, view).await
        };
        let committed = committed.await;
        if committed.is_err() {
            self.mounts.roll_back(context, view).await;
        }
        committed
    }

    /// Whether [`Self::create_dependencies`] creates volumes that only this container may mount.
    pub(crate) fn has_anonymous_volumes(&self) -> bool {
        self.mounts.has_anonymous_volumes()
    }

    /// Removes the anonymous volumes of a container that was not committed.
    pub(crate) async fn roll_back(&self, context: &Context, view: &View) {
        self.mounts.roll_back(context, view).await;
    }

    /// Adds the files of secrets and configs to the container's mounts.
    pub(crate) fn mount_secrets(
        &mut self,
        view: &View,
        secrets: &[berth_model::secret::SecretMount],
    ) -> Result<(), OperationError> {
        self.mounts.mount_secrets(view, secrets)?;
        self.new.spec.volumes = self.mounts.texts();
        Ok(())
    }

    /// Creates the container's volumes and network, and copies its image where necessary.
    pub(crate) async fn create_dependencies(
        &mut self,
        context: &Context,
        view: &View,
    ) -> Result<(), OperationError> {
        let new = &mut self.new;
        if !new.spec.volumes.is_empty() {
            // New volumes must be within reach of the reserved host.
            let mut spec = new.spec.clone();
            let reserved = new.reservation.and_then(|id| view.fleet.reservation(id));
            spec.demand.host = reserved.map(|reserved| reserved.place.host).or(spec.demand.host);
            let created = self.mounts.create_volumes(context, view, &spec).await;
            created.map_err(OperationError::into_dependency)?;
        }
        new.spec.volumes = self.mounts.texts();
        super::files::provide_disks(context, view, &new.spec)
            .await
            .map_err(OperationError::into_dependency)?;
        attaching::ensure_default(context, view, &new.spec.network).await?;
        let fleet = context.newest();
        let demand = place::demand(&fleet, &new.spec);
        let labels = if new.labels.is_empty() { &new.spec.labels } else { &new.labels };
        let query = PlacementQuery::create(view.endpoint, &demand, labels, None);
        let query = PlacementQuery { instead_of: new.reservation, ..query };
        context.image_prefetcher().before_create(&fleet, &self.image, &query).await;
        Ok(())
    }

    /// Commits the container under the requested name, or under the first generated name that is
    /// free.
    async fn submit(&self, context: &Context, view: &View) -> Result<u64, OperationError> {
        let is_named = !self.new.name.is_empty();
        let mut attempt = 0;
        loop {
            let mut new = self.new.clone();
            if !is_named {
                new.name = name::generate(rand::rng().random(), attempt);
            }
            let create = CommandBody::create_container(
                new,
                self.extension.clone(),
                view.fleet.feature_level(),
            );
            match context.submit_step(view.endpoint, "create", None, create).await {
                Ok(accepted) => return Ok(accepted.revision.index),
                Err(SubmitError::Rejected(Rejection::NameTaken { .. }))
                    if !is_named && attempt < NAMES_MAX =>
                {
                    attempt += 1;
                }
                Err(error) => return Err(error.into()),
            }
        }
    }
}

fn check_privileged(view: &View) -> Result<(), OperationError> {
    match view.fleet.endpoint(view.endpoint) {
        Some(endpoint) if !endpoint.allows_privileged() => Err(OperationError::bad(format!(
            "HostConfig.Privileged is refused: endpoint {0} does not allow --privileged; add the \
             capabilities that you need with --cap-add, or ask an admin to run `berth endpoint set \
             {0} --privileged true`",
            endpoint.name
        ))),
        Some(_) | None => Ok(()),
    }
}

/// Waits until a datastore is chosen for the container. Removes the container if placement fails.
async fn await_placement(
    context: &Context,
    view: &View,
    id: ContainerId,
    index: u64,
) -> Result<(), OperationError> {
    let mut fleets = context.operations.scheduler.watch();
    let placed = outcome::settled(&mut fleets, index, |fleet| outcome::created(fleet, id));
    let error = match tokio::time::timeout(PLACE_DEADLINE, placed).await {
        Ok(Ok(CreateOutcome::Placed)) => return Ok(()),
        Ok(Ok(CreateOutcome::Removed)) => {
            return Err(OperationError::conflict(
                "the container was removed while it was being \
                 created",
            ));
        }
        Ok(Ok(CreateOutcome::Refused(explanation))) => {
            let fleet = context.newest();
            let location_hint =
                fleet.container(id).map(|vm| place::location_hint(&fleet, &vm.spec));
            OperationError::no_room(
                "take the container",
                &explanation,
                &location_hint.unwrap_or_default(),
            )
        }
        Ok(Err(stopping)) => stopping.into(),
        Err(_) => OperationError::unavailable(
            "timed out waiting for the container to be placed; try \
             again",
        ),
    };
    let remove = CommandBody::RemoveContainer { id, force: true };
    match context.submit(view.endpoint, remove).await {
        Ok(_) | Err(SubmitError::Rejected(_)) => {}
        Err(failed) => {
            tracing::warn!(%failed, container = %id.short(), "cannot remove a container VM whose \
                 placement failed");
        }
    }
    Err(error)
}

#[doc(hidden)]
pub use crate::compat::definition::in_create::*;
