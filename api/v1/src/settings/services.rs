//! The services of an apply. They are created and updated after all other objects, by the operations
//! that pull their images.

use super::apply::Report;
use super::bodies::Owned;
use super::export::{self, Key, Kind, Objects};
use super::plan::{Plan, owner, within};
use super::sets::Scope;
use crate::api::newest;
use crate::call::Call;
use crate::errors::{Problem, ProblemKind};
use crate::request::WriteRequest;
use crate::services::settings;
use crate::show;
use berth_api_operations::services::{self, ResolvedService};
use berth_model::service::{ServiceCommand, ServiceDefinition, ServiceSpec};
use berth_model::view::ServiceSettings;
use berth_model::{CommandBody, EndpointId, Record};
use berth_scheduler::Fleet;
use std::sync::Arc;

/// A listed service that is missing, or has other settings.
pub struct ServiceChange {
    /// The path of the service in the request body.
    at: String,
    key: Key,
    owner: EndpointId,
    name: String,
    spec: ServiceDefinition,
    /// The version into which the settings were merged.
    version: Option<u64>,
}

/// Checks the services against `fleet`, which has the apply's other changes. Omits unchanged services.
pub async fn plan(
    call: &Call,
    mut fleet: Arc<Fleet>,
    listed: Vec<Owned<ServiceSettings>>,
    scope: &Scope,
    report: &mut Report,
) -> Result<Vec<ServiceChange>, Problem> {
    let mut changes = Vec::new();
    for (position, service) in listed.into_iter().enumerate() {
        let at = format!("{}[{position}]", Kind::Service.list());
        let change = plan_one(call, &mut fleet, &at, service, scope, report).await;
        changes.extend(change.map_err(|problem| within(&at, problem))?);
    }
    Ok(changes)
}

async fn plan_one(
    call: &Call,
    fleet: &mut Arc<Fleet>,
    at: &str,
    Owned { name, endpoint, body }: Owned<ServiceSettings>,
    scope: &Scope,
    report: &mut Report,
) -> Result<Option<ServiceChange>, Problem> {
    let owner = owner(fleet, &endpoint)?;
    let current = fleet.service_named(owner, &name);
    let key = Key::owned(Kind::Service, &endpoint, &name);
    if report.waiting.0.contains_key(&key)
        || current
            .is_some_and(|it| show::service_spec(fleet, owner, &it.spec).is_ok_and(|it| it == body))
    {
        return Ok(None);
    }
    let (context, view) = WriteRequest::read(call).scope(call, fleet, owner);
    let spec = settings::define(&view, &name, &body, current)?;
    let definition = ResolvedService::new(&context, &view, current, spec.clone())
        .map_err(|error| Problem::of(fleet, error))?;
    let planned = services::preview(&context, &view, definition).await;
    let planned = planned.map_err(|error| Problem::of(fleet, error))?;
    let object = |spec: &ServiceSpec| {
        export::service(fleet, owner, planned.id, spec).map(|it| (key.clone(), it))
    };
    let before: Objects = current.map(|it| object(&it.spec)).transpose()?.into_iter().collect();
    let (_, mut wanted) = object(&planned.spec)?;
    wanted.show_sets(scope.set.iter().filter(|_| current.is_none()).cloned().collect());
    let after = Objects::from([(key.clone(), wanted)]);
    let Some(mut change) = export::changes(&before, &after).remove(&key) else { return Ok(None) };
    let new = &planned.spec.template;
    if let Some(old) = current.map(|it| &it.spec.template).filter(|old| old.id != new.id) {
        change.fields.push(export::effect("tasks", "replaced by a rollout"));
        if old.image != new.image && old.image_reference == new.image_reference {
            change.fields.push(export::effect("image_id", &format!("sha256:{}", new.image)));
        }
    }
    change.fields.extend(planned.warnings.iter().map(|it| export::effect("warning", it)));
    change.fields.extend(report.changes.remove(&key).into_iter().flat_map(|it| it.fields));
    report.changes.insert(key.clone(), change);
    let (id, version) = (planned.id, current.map(|it| it.version()));
    if planned.is_image_missing {
        check_no_removal(report)?;
    } else {
        // The next services must not conflict with this one.
        let command = match version {
            Some(_) => ServiceCommand::Update { id, version, spec: planned.spec },
            None => ServiceCommand::Create { id, spec: planned.spec },
        };
        let mut after = Plan::new(fleet, &WriteRequest::read(call), String::new());
        after.push_as(owner, CommandBody::Service(Box::new(command)))?;
        *fleet = Arc::new(after.fleet);
    }
    Ok(Some(ServiceChange { at: at.to_owned(), key, owner, name, spec, version }))
}

/// Pruned services go first, to free their ports. A pull that failed afterwards would leave no replacement.
fn check_no_removal(report: &Report) -> Result<(), Problem> {
    let removed =
        report.changes.iter().find(|(key, it)| key.kind == Kind::Service && it.action == "remove");
    let Some((key, _)) = removed else { return Ok(()) };
    let detail = format!(
        "{key} would be pruned before this image is pulled; pull the image first, or apply once \
         without pruning"
    );
    Err(Problem::new(ProblemKind::Conflict, detail).at("image"))
}

pub async fn submit(
    call: &Call,
    changes: Vec<ServiceChange>,
    scope: &Scope,
    report: &mut Report,
) -> Result<(), Problem> {
    for change in changes {
        let (at, reported) = (change.at.clone(), report.changes.get_mut(&change.key));
        let warnings = submit_one(call, change, scope).await.map_err(|problem| {
            let detail = format!(
                "{problem}; the earlier services, all other objects and all removals were applied, \
                 and a repeated request applies the rest"
            );
            within(&at, Problem { detail, ..problem })
        })?;
        // Only now is the result of the pull known.
        if let Some(it) = reported {
            it.fields.retain(|it| it.field != "warning");
            it.fields.extend(warnings.iter().map(|it| export::effect("warning", it)));
        }
    }
    Ok(())
}

async fn submit_one(
    call: &Call,
    change: ServiceChange,
    scope: &Scope,
) -> Result<Vec<String>, Problem> {
    let ServiceChange { owner, name, spec, version, .. } = change;
    let (write, fleet) = (WriteRequest::read(call), newest(&call.api));
    let ((context, view), current) =
        (write.scope(call, &fleet, owner), fleet.service_named(owner, &name));
    let stored = settings::store((&context, &view), current, version, spec).await;
    let (id, warnings) = stored.map_err(|error| call.problem(error))?;
    if current.is_some() {
        return Ok(warnings);
    }
    let mark = scope.mark(Record::Service(id), Default::default(), true);
    write.submit(&call.api, EndpointId::SYSTEM, "mark service", mark).await.map(|_| warnings)
}
