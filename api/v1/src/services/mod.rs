//! Services and their tasks. A write returns once the settings are committed, and never waits for
//! tasks.

pub mod settings;

use super::api::newest;
use super::call::Call;
use super::container_vms::PATTERN;
use super::errors::{OPERATION_PROBLEMS, Problem, ProblemKind, gone};
use super::operation::{
    Body, Content, HttpMethod, Operation, REMOVED, ResponseSpec, handler, schema_of,
};
use super::page::Page;
use super::parameter::{BY_NAME, CHANGE, LIST, Parameter, READ, WRITE, fields, named};
use super::request::{
    WriteRequest, newest_tagged_revision, read_response, reading, with_location, write_response,
};
use super::revision::revision;
use super::{lookup, show};
use actix_web::HttpResponse;
use actix_web::http::StatusCode;
use berth_api_operations::access::RequiredAccess;
use berth_api_operations::services;
use berth_docker_notation::service::stored;
use berth_model::service::{Service, ServiceDefinition};
use berth_model::view::{
    ListView, ScaleRequest, ServiceRequest, ServiceSettings, ServiceView, TaskView,
};
use berth_model::{Access, CommandBody, Extension, Record, ServiceId};
use berth_scheduler::Fleet;
use serde_json::Value;

const SUMMARY: &str = "Id, name, or `endpoint/name` where the name is not unique.";
pub const SERVICE: Parameter = Parameter::path("service", PATTERN, SUMMARY, "web");
const FIELDS: Parameter = fields(schema_of::<ServiceView>);
const ONE: ResponseSpec = ResponseSpec {
    status: 200,
    summary: "The service.",
    content: &[Content::Json(schema_of::<ServiceView>)],
    etag: true,
};

pub const OPERATIONS: &[Operation] = &[
    Operation {
        verb: HttpMethod::Get,
        path: "/v1/services",
        id: "listServices",
        needs: RequiredAccess::Endpoint(Access::Viewer),
        tag: "services",
        summary: "List services.",
        parameters: &[
            LIST,
            BY_NAME,
            &[named("endpoint", "Filter by owning endpoint.", "shop"), FIELDS],
        ],
        body: None,
        answers: &[ResponseSpec {
            status: 200,
            summary: "A page of services.",
            content: &[Content::Json(schema_of::<ListView<ServiceView>>)],
            etag: true,
        }],
        problems: &[ProblemKind::NotFound],
        links: &[],
        handler: handler!(list),
    },
    Operation {
        verb: HttpMethod::Post,
        path: "/v1/services",
        id: "createService",
        needs: RequiredAccess::Endpoint(Access::Operator),
        tag: "services",
        summary: "Create a service. Its tasks start after the response.",
        parameters: &[WRITE],
        body: Some(Body {
            schema: schema_of::<ServiceRequest>,
            required: true,
            example: r#"{"name": "api", "endpoint": "shop", "image": "busybox", "replicas": 2,
                         "command": ["sleep", "600"], "cpu_millis": 100, "memory_bytes": 67108864}"#,
        }),
        answers: &[ResponseSpec { status: 201, ..ONE }],
        problems: OPERATION_PROBLEMS,
        links: &[],
        handler: handler!(create),
    },
    Operation {
        verb: HttpMethod::Get,
        path: "/v1/services/{service}",
        id: "getService",
        needs: RequiredAccess::Endpoint(Access::Viewer),
        tag: "services",
        summary: "Get a service with its settings.",
        parameters: &[&[SERVICE, FIELDS], READ],
        body: None,
        answers: &[ONE],
        problems: &[ProblemKind::Ambiguous],
        links: &[],
        handler: handler!(get),
    },
    Operation {
        verb: HttpMethod::Put,
        path: "/v1/services/{service}",
        id: "putService",
        needs: RequiredAccess::Endpoint(Access::Operator),
        tag: "services",
        summary: "Replace all settings of a service, and resume a paused rollout. Tasks are \
                  replaced only if their own settings change.",
        parameters: &[&[SERVICE], CHANGE],
        body: Some(Body {
            schema: schema_of::<ServiceSettings>,
            required: true,
            example: r#"{"image": "busybox", "replicas": 2, "command": ["sleep", "600"],
                         "cpu_millis": 100, "memory_bytes": 67108864,
                         "update": {"order": "start-first", "on_failure": "rollback"}}"#,
        }),
        answers: &[ONE],
        problems: OPERATION_PROBLEMS,
        links: &[],
        handler: handler!(put),
    },
    Operation {
        verb: HttpMethod::Delete,
        path: "/v1/services/{service}",
        id: "deleteService",
        needs: RequiredAccess::Endpoint(Access::Operator),
        tag: "services",
        summary: "Remove a service. Its tasks then stop, and are removed.",
        parameters: &[&[Parameter::path("service", PATTERN, SUMMARY, "spare")], WRITE],
        body: None,
        answers: &[REMOVED],
        problems: OPERATION_PROBLEMS,
        links: &[],
        handler: handler!(delete),
    },
    Operation {
        verb: HttpMethod::Post,
        path: "/v1/services/{service}/scale",
        id: "scaleService",
        needs: RequiredAccess::Endpoint(Access::Operator),
        tag: "services",
        summary: "Set the number of replicas.",
        parameters: &[&[SERVICE], CHANGE],
        body: Some(Body {
            schema: schema_of::<ScaleRequest>,
            required: true,
            example: r#"{"replicas": 3}"#,
        }),
        answers: &[ONE],
        problems: OPERATION_PROBLEMS,
        links: &[],
        handler: handler!(scale),
    },
    Operation {
        verb: HttpMethod::Post,
        path: "/v1/services/{service}/restart",
        id: "restartService",
        needs: RequiredAccess::Endpoint(Access::Operator),
        tag: "services",
        summary: "Replace all tasks in a rolling update. Pulls the image if its tag has moved.",
        parameters: &[&[SERVICE], CHANGE],
        body: None,
        answers: &[ONE],
        problems: OPERATION_PROBLEMS,
        links: &[],
        handler: handler!(restart),
    },
    Operation {
        verb: HttpMethod::Post,
        path: "/v1/services/{service}/rollback",
        id: "rollBackService",
        needs: RequiredAccess::Endpoint(Access::Operator),
        tag: "services",
        summary: "Return a service to its previous settings.",
        parameters: &[&[SERVICE], CHANGE],
        body: None,
        answers: &[ONE],
        problems: OPERATION_PROBLEMS,
        links: &[],
        handler: handler!(roll_back),
    },
    Operation {
        verb: HttpMethod::Get,
        path: "/v1/services/{service}/tasks",
        id: "listTasks",
        needs: RequiredAccess::Endpoint(Access::Viewer),
        tag: "services",
        summary: "List a service's tasks, ordered by slot.",
        parameters: &[&[SERVICE, fields(schema_of::<TaskView>)], LIST],
        body: None,
        answers: &[ResponseSpec {
            status: 200,
            summary: "A page of tasks.",
            content: &[Content::Json(schema_of::<ListView<TaskView>>)],
            etag: true,
        }],
        problems: &[ProblemKind::Ambiguous],
        links: &[],
        handler: handler!(list_tasks),
    },
];

async fn list(call: Call) -> Result<HttpResponse, Problem> {
    let reading = reading(&call).await?;
    let owner = lookup::owner_filter(&call, &reading.fleet)?;
    let list = Page::in_background(&call, &reading.fleet, move |page, fleet| {
        page.of_named(
            fleet,
            fleet.services().filter(|it| owner.is_none_or(|owner| owner == it.meta.endpoint)),
            |service| service.id.to_string(),
            |service| service.name(),
            |service| &service.spec.labels,
            |service| show::service(fleet, service),
        )
    })
    .await?;
    Ok(read_response(&call, &reading, &list.revision.0, &list))
}

async fn get(call: Call) -> Result<HttpResponse, Problem> {
    let reading = reading(&call).await?;
    let fleet = &reading.fleet;
    let view = show::service_in_full(fleet, find(&call, fleet)?);
    // The status changes with the tasks, so the ETag is the revision of the whole fleet.
    Ok(read_response(&call, &reading, &revision(fleet, fleet.index()).0, &view))
}

async fn list_tasks(call: Call) -> Result<HttpResponse, Problem> {
    let reading = reading(&call).await?;
    let service = find(&call, &reading.fleet)?.clone();
    let list = Page::in_background(&call, &reading.fleet, move |page, fleet| {
        page.of(
            fleet,
            fleet.tasks_of(service.id).filter_map(|vm| Some((vm, vm.task()?))),
            |(vm, task)| format!("{:010} {}", task.slot, vm.id),
            |(vm, _)| &vm.spec.labels,
            |(vm, task)| show::task(fleet, &service, vm, task),
        )
    })
    .await?;
    Ok(read_response(&call, &reading, &list.revision.0, &list))
}

async fn create(call: Call) -> Result<HttpResponse, Problem> {
    let (request, fleet) = (call.body::<ServiceRequest>()?, reading(&call).await?.fleet);
    let owner = lookup::required_owner(&call.caller, &fleet, request.endpoint.as_deref())?;
    let (context, view) = WriteRequest::read(&call).scope(&call, &fleet, owner);
    let spec = settings::define(&view, &request.name, &request.settings, None)?;
    let created = settings::store((&context, &view), None, None, spec).await;
    let (id, warnings) = created.map_err(|error| call.problem(error))?;
    let response = respond(&call, id, StatusCode::CREATED, warnings)?;
    Ok(with_location(response, &format!("/v1/services/{id}")))
}

async fn put(call: Call) -> Result<HttpResponse, Problem> {
    let (request, fleet) = (call.body::<ServiceSettings>()?, reading(&call).await?.fleet);
    let service = find(&call, &fleet)?;
    let (context, view) = WriteRequest::read(&call).scope(&call, &fleet, service.meta.endpoint);
    let version = expected_version(&call, &fleet, service)?.or(Some(service.version()));
    if is_repeated(&call, &fleet, service, call.body()?).await? {
        return respond(&call, service.id, StatusCode::OK, Vec::new());
    }
    let spec = settings::define(&view, service.name(), &request, Some(service))?;
    let updated = settings::store((&context, &view), Some(service), version, spec).await;
    respond(&call, service.id, StatusCode::OK, updated.map_err(|error| call.problem(error))?.1)
}

async fn scale(call: Call) -> Result<HttpResponse, Problem> {
    let replicas = call.body::<ScaleRequest>()?.replicas;
    change(&call, call.body()?, |it| it.replicas = replicas).await
}

async fn restart(call: Call) -> Result<HttpResponse, Problem> {
    change(&call, Value::Null, |it| it.forced_updates = it.forced_updates.wrapping_add(1)).await
}

async fn change(
    call: &Call,
    body: Value,
    edit: impl FnOnce(&mut ServiceDefinition),
) -> Result<HttpResponse, Problem> {
    let fleet = reading(call).await?.fleet;
    let service = find(call, &fleet)?;
    let (context, view) = WriteRequest::read(call).scope(call, &fleet, service.meta.endpoint);
    // The other settings are sent again, and must not overwrite a concurrent update.
    let version = expected_version(call, &fleet, service)?.or(Some(service.version()));
    let before = stored::decode(&service.spec)?;
    let mut wanted = before.clone();
    edit(&mut wanted);
    if wanted == before || is_repeated(call, &fleet, service, body).await? {
        return respond(call, service.id, StatusCode::OK, Vec::new());
    }
    let updated = settings::store((&context, &view), Some(service), version, wanted).await;
    respond(call, service.id, StatusCode::OK, updated.map_err(|error| call.problem(error))?.1)
}

/// Whether an earlier attempt of this request has updated the service. The update's command depends on
/// the current spec, so a retry may build another. An empty command therefore records the request itself.
async fn is_repeated(
    call: &Call,
    fleet: &Fleet,
    service: &Service,
    body: Value,
) -> Result<bool, Problem> {
    let write = WriteRequest::read(call);
    let step = format!("update {} with {body}", service.id);
    if write.has_done(fleet, services::UPDATE_STEP) {
        return Ok(write.has_done(fleet, &step));
    }
    if call.text("Idempotency-Key").is_some() {
        let (record, set) = (Record::Service(service.id), Extension::EMPTY);
        let empty = CommandBody::ChangeSettings { record, set, remove: Vec::new() };
        write.submit(&call.api, service.meta.endpoint, &step, empty).await?;
    }
    Ok(false)
}

async fn roll_back(call: Call) -> Result<HttpResponse, Problem> {
    let fleet = reading(&call).await?.fleet;
    let service = find(&call, &fleet)?;
    let (context, view) = WriteRequest::read(&call).scope(&call, &fleet, service.meta.endpoint);
    let version = expected_version(&call, &fleet, service)?;
    let rolled_back = services::roll_back(&context, &view, service.id, version).await;
    rolled_back.map_err(|error| call.problem(error))?;
    respond(&call, service.id, StatusCode::OK, Vec::new())
}

async fn delete(call: Call) -> Result<HttpResponse, Problem> {
    let (write, fleet) = (WriteRequest::read(&call), reading(&call).await?.fleet);
    let found = find(&call, &fleet);
    if let Some(service) = write.unless_already_removed(&fleet, services::REMOVE_STEP, found)? {
        let (context, view) = write.scope(&call, &fleet, service.meta.endpoint);
        services::remove(&context, &view, service.id).await.map_err(|error| call.problem(error))?;
    }
    Ok(HttpResponse::NoContent().finish())
}

pub fn find<'a>(call: &Call, fleet: &'a Fleet) -> Result<&'a Service, Problem> {
    let text = call.path("service");
    let by_id = text.parse().ok().and_then(|id| fleet.service(id));
    let by_id = by_id.filter(|service| call.caller.reaches(service.meta.endpoint));
    let named = |owner, name: &str| fleet.service_named(owner, name);
    by_id.map_or_else(|| lookup::by_name(&call.caller, fleet, "service", text, named), Ok)
}

/// Converts `If-Match` to the version that the service must have; see [`super::request::condition`].
fn expected_version(call: &Call, fleet: &Fleet, service: &Service) -> Result<Option<u64>, Problem> {
    let Some(tags) = call.text("If-Match").filter(|tag| *tag != "*") else { return Ok(None) };
    Ok(Some(newest_tagged_revision(fleet, tags)?.index.min(service.version())))
}

fn respond(
    call: &Call,
    id: ServiceId,
    status: StatusCode,
    warnings: Vec<String>,
) -> Result<HttpResponse, Problem> {
    let fleet = newest(&call.api);
    let service = fleet.service(id).ok_or_else(|| gone("service"))?;
    let view = ServiceView { warnings, ..show::service_in_full(&fleet, service) };
    Ok(write_response(status, &revision(&fleet, fleet.index()).0, &view))
}
