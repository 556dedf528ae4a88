//! Resolves a service's definition against the endpoint: its image and its volumes.
//!
//! Guarantees: while the task template is unchanged, a service keeps its image. A new template follows
//! a tag that has moved, and has passed the checks of a container create.

use super::{ResolvedService, tasks, volumes};
use crate::images::pull::{self, PullEvent};
use crate::task_template::sample_task;
use crate::{Context, ErrorKind, OperationError, View};
use berth_docker_notation::container::removal::name_of;
use berth_docker_notation::container::spec;
use berth_docker_notation::image::reference::{self, Reference};
use berth_docker_notation::service::Draft;
use berth_model::image::registry::Credentials;
use berth_model::service::{Service, ServiceSpec, Template};
use berth_model::{ContainerSpec, ImageId, ServiceId};
use berth_scheduler_core::whatif::check_growth;
use std::sync::Arc;

const PRIVATE_IMAGE_ADVICE: &str =
    "; pull a private image first, or use the Docker CLI's --with-registry-auth";

/// A spec that is resolved, but has not been committed.
#[derive(Debug)]
pub struct PlannedService {
    pub id: ServiceId,
    pub spec: ServiceSpec,
    pub warnings: Vec<String>,
    /// Whether a dry run found that the image must be pulled. The template is then incomplete.
    pub is_image_missing: bool,
}

/// Plans a new service, or an update of `current`. Without `credentials`, nothing is pulled.
pub(super) async fn plan(
    context: &Context,
    view: &View,
    ResolvedService { id, current, mut draft, template }: ResolvedService<'_>,
    credentials: Option<Credentials>,
) -> Result<PlannedService, OperationError> {
    volumes::limit_writers(view, id, &template, &mut draft)?;
    volumes::check_other_services(view, id, &mut draft)?;
    volumes::check_containers(view, id, &mut draft)?;
    let old = current.map(|service| &service.spec.template);
    let reference = draft.spec.template.image_reference.clone();
    let follows_tag = current.is_some() && may_have_moved(view, &reference);
    let tagged = view.image(&reference).ok().map(|it| it.id);
    if let Some(old) = old.filter(|old| draft.template_id(old.image) == old.id) {
        draft.spec.template = Arc::clone(old);
        // `--image` with the service's own tag sends the same spec as a client that writes it back.
        let is_resent = |it: &Service| {
            *it.spec == ServiceSpec { document: it.spec.document.clone(), ..draft.spec.clone() }
        };
        if follows_tag && current.is_some_and(is_resent) {
            draft.warnings.push(format!(
                "the service keeps its image; to pull {reference} again, use --force or `berth service restart`"
            ));
        } else if tagged.is_some_and(|it| it != old.image) {
            draft.warnings.push(format!(
                "the service keeps its image, although {reference} now names another; to use that, add --force or run `berth service restart`"
            ));
        }
        return Ok(planned(id, draft, false));
    }
    let is_tag = matches!(reference::parse(&reference), Ok(Reference::Tag(_)));
    if is_tag && tagged.is_none() && old.is_some_and(|it| it.image_reference == reference) {
        draft.warnings.push(format!(
            "the service keeps its image, because the endpoint no longer has {reference}; pull, build or load it first"
        ));
    }
    // Find the errors that need no image before a pull, which may take long.
    spec::check(&template.task(sample_task(id, &draft.spec.name, 1, 0))?.0)?;
    let newest = match credentials.clone() {
        _ if !follows_tag => Ok(None),
        Some(it) => pull_image(context, &reference, it).await.map(Some).map_err(|error| {
            format!("the update uses the stored image, which may be outdated: {error}")
        }),
        None => Err(format!("image {reference} will be pulled if its tag has moved")),
    };
    let newest = newest.map_err(|warning| draft.warnings.push(warning)).unwrap_or(None);
    let image = match (newest.or(find_image(view, &reference, old)?), credentials) {
        (Some(image), _) => image,
        (None, Some(credentials)) => pull_image(context, &reference, credentials).await?,
        (None, None) => {
            draft.warnings.push(format!("image {reference} will be pulled"));
            return Ok(planned(id, draft, true));
        }
    };
    // The view may be the planned state of a dry run, so replace it only to see a pulled image.
    let is_known = view.fleet.image(view.endpoint, image).is_some_and(|it| !it.removed);
    let view = if is_known { view.clone() } else { View { fleet: context.newest(), ..*view } };
    let endpoint = view.fleet.endpoint(view.endpoint);
    let template = draft.template(image, endpoint.map(|it| it.defaults.memory).unwrap_or_default());
    let names = sample_task(id, &draft.spec.name, 1, 0);
    let (task, _) = tasks::plan(context, &view, &template, names).await?;
    draft.warnings.extend(task.warnings);
    draft.spec.template = Arc::new(template);
    if let Some(service) = current {
        admit(&view, service, draft.spec.clone(), task.new.spec, "update").await?;
    }
    Ok(planned(id, draft, false))
}

/// Checks a rollback like an update to the previous spec.
pub(super) async fn check_rollback(
    context: &Context,
    view: &View,
    service: &Service,
) -> Result<(), OperationError> {
    let previous =
        service.previous.as_ref().filter(|it| it.template.id != service.spec.template.id);
    let Some(previous) = previous else { return Ok(()) };
    let names = sample_task(service.id, &previous.name, 1, 0);
    let (task, _) = tasks::plan(context, view, &previous.template, names).await?;
    let spec = ServiceSpec { update: previous.rollback, ..ServiceSpec::clone(previous) };
    admit(view, service, spec, task.new.spec, "rollback").await
}

async fn admit(
    view: &View,
    service: &Service,
    spec: ServiceSpec,
    task: ContainerSpec,
    rollout: &str,
) -> Result<(), OperationError> {
    let (fleet, service) = (Arc::clone(&view.fleet), service.clone());
    let refused = move || Some(check_growth(&fleet, &service, &spec, &task).err()?.name.clone());
    let failed =
        |_| OperationError::internal(format!("the admission check of the {rollout} has failed"));
    let Some(name) = tokio::task::spawn_blocking(refused).await.map_err(failed)? else {
        return Ok(());
    };
    Err(OperationError::conflict(format!(
        "the {rollout} would stop task {name}, and admission control would refuse its larger \
         replacement; add capacity, or update with the order start-first, which waits for it"
    )))
}

fn planned(id: ServiceId, draft: Draft, is_image_missing: bool) -> PlannedService {
    PlannedService { id, spec: draft.spec, warnings: draft.warnings, is_image_missing }
}

/// Returns `None` if the image must be pulled. A reference that the endpoint no longer has still
/// means the image of the `old` template.
fn find_image(
    view: &View,
    reference: &str,
    old: Option<&Arc<Template>>,
) -> Result<Option<ImageId>, OperationError> {
    let error = match view.image(reference) {
        Ok(image) => return Ok(Some(image.id)),
        Err(error) => error,
    };
    if error.kind != ErrorKind::NotFound || matches!(reference::parse(reference)?, Reference::Id(_))
    {
        return Err(error.into_dependency());
    }
    Ok(old.filter(|old| old.image_reference == reference).map(|old| old.image))
}

/// Whether `reference` is a tag, and the image is known to be in that tag's repository. An image that
/// was only built or loaded is not.
fn may_have_moved(view: &View, reference: &str) -> bool {
    let Ok(Reference::Tag(tag)) = reference::parse(reference) else { return false };
    view.image(reference)
        .is_ok_and(|it| it.digests().any(|digest| name_of(digest) == name_of(&tag)))
}

async fn pull_image(
    context: &Context,
    reference: &str,
    credentials: Credentials,
) -> Result<ImageId, OperationError> {
    let (mut pull, mut pulled) = (pull::open_one(context, reference, credentials).await?, None);
    let error = loop {
        match pull.next().await {
            Ok(Some(PullEvent::Image { id, .. })) => pulled = Some(id),
            Ok(Some(PullEvent::Tag(_) | PullEvent::Layer { .. })) => {}
            Ok(None) => match pulled {
                Some(id) => return Ok(id),
                None => break OperationError::not_found("the registry returned no image"),
            },
            Err(error) => break error,
        }
    };
    let advice = if pull.is_denied { PRIVATE_IMAGE_ADVICE } else { "" };
    let is_of_registry = matches!(error.kind, ErrorKind::NotFound | ErrorKind::Internal);
    Err(OperationError {
        kind: if is_of_registry { ErrorKind::MissingDependency } else { error.kind },
        message: format!("cannot pull image {reference}: {}{advice}", error.message),
        cause: error.cause,
    })
}
