//! The operations on services. They take a [`ResolvedService`].
//!
//! ```text
//!  store ─► plan: pull the image, try one task ─► ServiceCommand
//!  controller, on the leader ─► tasks ─► the operations on containers
//! ```
//!
//! Guarantees: an operation returns once the spec is committed, and never waits for tasks. Registry
//! credentials are used for the pull only, and are never stored.

mod controller;
mod definition;
mod liveness;
pub mod logs;
pub mod lookup;
mod plan;
pub mod swarm;
pub mod tasks;
mod volumes;

pub use definition::ResolvedService;
pub use plan::PlannedService;

use crate::{Context, ErrorKind, OperationError, View};
use berth_model::command::{CommandBody, Principal};
use berth_model::image::registry::Credentials;
use berth_model::service::ServiceCommand;
use berth_model::{Command, FeatureLevel, Rejection, RequestId, ServiceId};
use berth_scheduler::{Fleet, SubmitError};

/// The step of a request that removes a service; see [`Context::submit_step`].
pub const REMOVE_STEP: &str = "remove service";
const CREATE_STEP: &str = "create service";
pub const UPDATE_STEP: &str = "update service";
const ROLL_BACK_STEP: &str = "roll back service";

/// Fails if the cell does not support services yet.
pub fn check_supported(view: &View) -> Result<(), OperationError> {
    let (needed, level) = (FeatureLevel::SERVICES, view.fleet.feature_level());
    if level >= needed {
        return Ok(());
    }
    Err(OperationError {
        kind: ErrorKind::NotSupported,
        message: "swarm mode and services need all schedulers to run this release; finish the \
                  upgrade"
            .to_owned(),
        ..Rejection::LevelTooLow { needed, level }.into()
    })
}

/// Creates a service, which turns on the endpoint's swarm mode, or replaces its spec unless
/// `version` is set and stale. Returns the service's ID, with warnings for the client.
pub async fn store(
    context: &Context,
    view: &View,
    definition: ResolvedService<'_>,
    version: Option<u64>,
    credentials: Credentials,
) -> Result<(ServiceId, Vec<String>), OperationError> {
    let current = definition.current;
    // Apply checks the version too, but only after the pull.
    if let Some(service) = current
        && version.is_some_and(|version| version != service.version())
        && !context.has_done(&view.fleet, UPDATE_STEP)
    {
        return Err(refusal(Rejection::ConditionFailed { modified: service.version() }.into()));
    }
    let PlannedService { id, spec, mut warnings, .. } =
        plan::plan(context, view, definition, Some(credentials)).await?;
    if spec.has_virtual_ip_on_bridge() {
        crate::networks::attaching::create_default(context, view).await?;
    }
    if current.is_none() {
        submit(context, view, CREATE_STEP, ServiceCommand::Create { id, spec }).await?;
        return Ok((id, warnings));
    }
    if current.is_some_and(|it| {
        spec.replicas < it.spec.replicas || spec.template.id != it.spec.template.id
    }) {
        liveness::await_dead_hosts(context, id).await;
    }
    submit(context, view, UPDATE_STEP, ServiceCommand::Update { id, version, spec }).await?;
    if context.newest().hold_on(&berth_model::Record::Service(id)).is_some() {
        warnings.push(
            "the spec is stored, but not rolled out: the service is held after a restore of the \
             cell; see `berth status`"
                .to_owned(),
        );
    }
    Ok((id, warnings))
}

/// Returns a service to its previous spec, unless `version` is set and stale.
pub async fn roll_back(
    context: &Context,
    view: &View,
    id: ServiceId,
    version: Option<u64>,
) -> Result<(), OperationError> {
    if let Some(service) =
        view.fleet.service(id).filter(|_| !context.has_done(&view.fleet, ROLL_BACK_STEP))
    {
        plan::check_rollback(context, view, service).await?;
        liveness::await_dead_hosts(context, id).await;
    }
    submit(context, view, ROLL_BACK_STEP, ServiceCommand::RollBack { id, version }).await
}

/// Removes a service, whose tasks then stop.
pub async fn remove(context: &Context, view: &View, id: ServiceId) -> Result<(), OperationError> {
    submit(context, view, REMOVE_STEP, ServiceCommand::Remove { id }).await
}

/// Checks a definition as [`store`] does, and changes nothing. If the image would have to be pulled,
/// the checks that need the image are left out.
pub async fn preview(
    context: &Context,
    view: &View,
    definition: ResolvedService<'_>,
) -> Result<PlannedService, OperationError> {
    let current = definition.current;
    let planned = plan::plan(context, view, definition, None).await?;
    if !planned.is_image_missing {
        let (id, spec) = (planned.id, planned.spec.clone());
        let command = match current {
            Some(_) => ServiceCommand::Update { id, version: None, spec },
            None => ServiceCommand::Create { id, spec },
        };
        let (request, body) =
            (RequestId::from_bytes([0; 16]), CommandBody::Service(Box::new(command)));
        let command = Command::new(Principal::Local, view.endpoint, request, body);
        let (index, time) = (view.fleet.index() + 1, view.fleet.time());
        let applied = Fleet::clone(&view.fleet).apply(index, time, command);
        applied.map_err(|rejection| refusal(rejection.into()))?;
    }
    Ok(planned)
}

async fn submit(
    context: &Context,
    view: &View,
    step: &str,
    command: ServiceCommand,
) -> Result<(), OperationError> {
    let body = CommandBody::Service(Box::new(command));
    context.submit_step(view.endpoint, step, None, body).await.map(drop).map_err(refusal)
}

fn refusal(error: SubmitError) -> OperationError {
    if matches!(error, SubmitError::Rejected(Rejection::ConditionFailed { .. })) {
        // Docker clients match on this text, and then repeat their update.
        OperationError { message: "update out of sequence".to_owned(), ..error.into() }
    } else if matches!(error, SubmitError::Rejected(Rejection::PortTaken { .. })) {
        OperationError { kind: ErrorKind::Conflict, ..error.into() }
    } else {
        error.into()
    }
}

#[doc(hidden)]
pub use crate::compat::definition::in_services::*;
