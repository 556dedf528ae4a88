//! The services of an apply. They are created and updated after all other objects, by the operations
//! that pull their images.

use super::apply::owner;
use super::bodies::Owned;
use super::export::{self, Key, Kind, Objects};
use super::plan::within;
use crate::api::newest;
use crate::call::Call;
use crate::errors::Problem;
use crate::request::WriteRequest;
use crate::services::settings::document;
use crate::{images, show};
use berth_api_operations::services;
use berth_model::command::CommandBody;
use berth_model::service::ServiceSpec;
use berth_model::view::{ObjectChangeView, ServiceSettings};
use berth_model::{EndpointId, Record, Setting};
use berth_scheduler::Fleet;
use serde_json::Value;
use std::sync::Arc;

/// A listed service that is missing, or has other settings.
pub struct ServiceChange {
    /// The path of the service in the request body.
    at: String,
    owner: EndpointId,
    name: String,
    /// The service's spec in Docker's notation.
    spec: Value,
    pub views: Vec<ObjectChangeView>,
}

/// Checks the services against `fleet`, which has the apply's other changes. Omits unchanged services.
pub async fn plan(
    call: &Call,
    fleet: Arc<Fleet>,
    listed: Vec<Owned<ServiceSettings>>,
) -> Result<Vec<ServiceChange>, Problem> {
    let mut changes = Vec::new();
    for (position, service) in listed.into_iter().enumerate() {
        let at = format!("{}[{position}]", Kind::Service.list());
        let change = plan_one(call, &fleet, &at, service).await;
        changes.extend(change.map_err(|problem| within(&at, problem))?);
    }
    Ok(changes)
}

async fn plan_one(
    call: &Call,
    fleet: &Arc<Fleet>,
    at: &str,
    Owned { name, endpoint, body }: Owned<ServiceSettings>,
) -> Result<Option<ServiceChange>, Problem> {
    let owner = owner(fleet, &endpoint)?;
    let current = fleet.service_named(owner, &name);
    if current.is_some_and(|it| show::service_spec(fleet, owner, &it.spec) == body) {
        return Ok(None);
    }
    let (context, view) = WriteRequest::read(call).scope(call, fleet, owner);
    let spec = document(&view, &name, &body, current)?;
    let planned = services::dry_run(&context, &view, current, spec.clone()).await;
    let planned = planned.map_err(|error| Problem::of(fleet, error))?;
    let key = Key::owned(Kind::Service, &endpoint, &name);
    let object =
        |spec: &ServiceSpec| (key.clone(), export::service(fleet, owner, planned.id, spec));
    let before: Objects = current.map(|it| object(&it.spec)).into_iter().collect();
    let after = Objects::from([object(&planned.spec)]);
    let views: Vec<_> = export::changes(&before, &after).into_values().collect();
    let is_changed = !views.is_empty();
    Ok(is_changed.then(|| ServiceChange { at: at.to_owned(), owner, name, spec, views }))
}

pub async fn submit(call: &Call, changes: Vec<ServiceChange>) -> Result<(), Problem> {
    for change in changes {
        let at = change.at.clone();
        submit_one(call, change).await.map_err(|problem| {
            let detail = format!(
                "{problem}; the objects before this service were applied, and a repeated request \
                 applies the rest"
            );
            within(&at, Problem { detail, ..problem })
        })?;
    }
    Ok(())
}

async fn submit_one(call: &Call, change: ServiceChange) -> Result<(), Problem> {
    let ServiceChange { owner, name, spec, .. } = change;
    let (write, fleet) = (WriteRequest::read(call), newest(&call.api));
    let ((context, view), credentials) =
        (write.scope(call, &fleet, owner), images::credentials(None));
    if let Some(service) = fleet.service_named(owner, &name) {
        let updated = services::update(&context, &view, service, None, spec, credentials).await;
        return updated.map(drop).map_err(|error| call.problem(error));
    }
    let created = services::create(&context, &view, spec, credentials).await;
    let (id, _) = created.map_err(|error| call.problem(error))?;
    let (record, set) = (Record::Service(id), Setting::Applied.into());
    let mark = CommandBody::ChangeSettings { record, set, remove: Vec::new() };
    write.submit(&call.api, EndpointId::SYSTEM, "mark service", mark).await.map(drop)
}
