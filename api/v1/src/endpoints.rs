//! Endpoints: tenants' Docker APIs, their defaults, quotas and usage.

use super::api::newest;
use super::call::Call;
use super::endpoint_commands::{
    Settings, check_name, defaults, disk_limits_command, docker_command, quota, settings_command,
};
use super::errors::{Problem, ProblemKind, gone};
use super::operation::{
    Body, Content, HttpMethod, Link, Operation, ResponseSpec, handler, schema_of,
};
use super::page::Page;
use super::parameter::{BY_NAME, CHANGE, LIST, Parameter, ParameterType, READ, WRITE, fields};
use super::request::{
    WriteRequest, condition, read_response, reading, with_location, write_response,
};
use super::revision::revision;
use super::settings::bodies::{EndpointBody, Put};
use super::settings::objects;
use super::settings::plan::{Plan, check_unconditional};
use super::{lookup, show};
use actix_web::HttpResponse;
use actix_web::http::StatusCode;
use berth_api_operations::access::RequiredAccess;
use berth_model::command::{CommandBody, Condition};
use berth_model::endpoint::EndpointDefaults;
use berth_model::event::Subject;
use berth_model::view::{
    DiskLimitsView, DockerSettings, EndpointDeletionView, EndpointPatch, EndpointRequest,
    EndpointSettings, EndpointView, ListView, QuotaPatch, bounds,
};
use berth_model::{Access, Bytes, Endpoint, EndpointId, MilliCpus, Quota};
use berth_scheduler_core::fleet::Fleet;

pub const NAME: Parameter =
    Parameter::path("endpoint", bounds::NAME, "Name or id of an endpoint.", "default");
/// The endpoint path parameter, with an empty endpoint as its OpenAPI example so that the example
/// `DELETE` succeeds.
const EMPTY: Parameter =
    Parameter::path("endpoint", bounds::NAME, "Name or id of an endpoint.", "spare");

pub type PutBody = Put<EndpointBody, EndpointView>;

pub const ONE: ResponseSpec = ResponseSpec {
    status: 200,
    summary: "The endpoint.",
    content: &[Content::Json(schema_of::<EndpointView>)],
    etag: true,
};

pub const OPERATIONS: &[Operation] = &[
    Operation {
        verb: HttpMethod::Get,
        path: "/v1/endpoints",
        id: "listEndpoints",
        needs: RequiredAccess::Endpoint(Access::Viewer),
        tag: "endpoints",
        summary: "List endpoints. A tenant sees only its own.",
        parameters: &[LIST, BY_NAME, &[fields(schema_of::<EndpointView>)]],
        body: None,
        answers: &[ResponseSpec {
            status: 200,
            summary: "A page of endpoints.",
            content: &[Content::Json(schema_of::<ListView<EndpointView>>)],
            etag: true,
        }],
        problems: &[],
        links: &[],
        handler: handler!(list),
    },
    Operation {
        verb: HttpMethod::Post,
        path: "/v1/endpoints",
        id: "createEndpoint",
        needs: RequiredAccess::Cell(Access::Admin),
        tag: "endpoints",
        summary: "Create an endpoint.",
        parameters: &[WRITE],
        body: Some(Body {
            schema: schema_of::<EndpointRequest>,
            required: true,
            example: r#"{"name": "team", "quota": {"container_vms": 100}}"#,
        }),
        answers: &[ResponseSpec { status: 201, summary: "The new endpoint.", ..ONE }],
        problems: &[
            ProblemKind::NameTaken,
            ProblemKind::Conflict,
            ProblemKind::Contradiction,
            ProblemKind::LowSpace,
        ],
        links: &[
            Link {
                status: 201,
                to: "getEndpoint",
                parameter: "endpoint",
                from: "$response.body#/id",
            },
            Link {
                status: 201,
                to: "deleteEndpoint",
                parameter: "endpoint",
                from: "$response.body#/id",
            },
        ],
        handler: handler!(create),
    },
    Operation {
        verb: HttpMethod::Get,
        path: "/v1/endpoints/{endpoint}",
        id: "getEndpoint",
        needs: RequiredAccess::Endpoint(Access::Viewer),
        tag: "endpoints",
        summary: "Get an endpoint with its usage.",
        parameters: &[&[NAME, fields(schema_of::<EndpointView>)], READ],
        body: None,
        answers: &[ONE],
        problems: &[],
        links: &[],
        handler: handler!(get),
    },
    Operation {
        verb: HttpMethod::Put,
        path: "/v1/endpoints/{endpoint}",
        id: "putEndpoint",
        needs: RequiredAccess::Cell(Access::Admin),
        tag: "endpoints",
        summary: "Create an endpoint, or replace its defaults, quota and other given settings.",
        parameters: &[&[NAME], CHANGE],
        body: Some(Body {
            schema: schema_of::<PutBody>,
            required: true,
            example: r#"{"default_memory_bytes": 536870912}"#,
        }),
        answers: &[ONE, ResponseSpec { status: 201, summary: "The new endpoint.", ..ONE }],
        problems: &[
            ProblemKind::NameTaken,
            ProblemKind::Conflict,
            ProblemKind::Contradiction,
            ProblemKind::LowSpace,
        ],
        links: &[],
        handler: handler!(put),
    },
    Operation {
        verb: HttpMethod::Patch,
        path: "/v1/endpoints/{endpoint}",
        id: "patchEndpoint",
        needs: RequiredAccess::Cell(Access::Admin),
        tag: "endpoints",
        summary: "Update defaults and quota. Omitted fields are unchanged, and null removes a \
                  limit.",
        parameters: &[&[NAME], CHANGE],
        body: Some(Body {
            schema: schema_of::<EndpointPatch>,
            required: true,
            example: r#"{"quota": {"memory_bytes": null}}"#,
        }),
        answers: &[ONE],
        problems: &[ProblemKind::Conflict, ProblemKind::Contradiction, ProblemKind::LowSpace],
        links: &[],
        handler: handler!(patch),
    },
    Operation {
        verb: HttpMethod::Patch,
        path: "/v1/endpoints/{endpoint}/docker",
        id: "patchDockerSettings",
        needs: RequiredAccess::Cell(Access::Admin),
        tag: "endpoints",
        summary: "Update the endpoint's Docker API settings.",
        parameters: &[&[NAME], CHANGE],
        body: Some(Body {
            schema: schema_of::<DockerSettings>,
            required: true,
            example: r#"{"placement_labels": true}"#,
        }),
        answers: &[ONE],
        problems: &[ProblemKind::Conflict, ProblemKind::LowSpace],
        links: &[],
        handler: handler!(patch_docker),
    },
    Operation {
        verb: HttpMethod::Get,
        path: "/v1/endpoints/{endpoint}/disk-limits",
        id: "getDiskLimits",
        needs: RequiredAccess::Endpoint(Access::Viewer),
        tag: "endpoints",
        summary: "Get the disk limits of the endpoint's new container VMs.",
        parameters: &[&[NAME], READ],
        body: None,
        answers: &[ResponseSpec {
            status: 200,
            summary: "The settings, as a body for `PUT`.",
            content: &[Content::Json(schema_of::<DiskLimitsView>)],
            etag: true,
        }],
        problems: &[],
        links: &[],
        handler: handler!(get_disk_limits),
    },
    Operation {
        verb: HttpMethod::Put,
        path: "/v1/endpoints/{endpoint}/disk-limits",
        id: "putDiskLimits",
        needs: RequiredAccess::Cell(Access::Admin),
        tag: "endpoints",
        summary: "Replace the disk limits of the endpoint's new container VMs.",
        parameters: &[&[NAME], CHANGE],
        body: Some(Body {
            schema: schema_of::<DiskLimitsView>,
            required: true,
            example: r#"{"write_bytes_per_second": 104857600}"#,
        }),
        answers: &[ONE],
        problems: &[ProblemKind::Conflict, ProblemKind::LowSpace],
        links: &[],
        handler: handler!(put_disk_limits),
    },
    Operation {
        verb: HttpMethod::Delete,
        path: "/v1/endpoints/{endpoint}",
        id: "deleteEndpoint",
        needs: RequiredAccess::Cell(Access::Admin),
        tag: "endpoints",
        summary: "Remove an endpoint that owns no objects, or with `force` any endpoint.",
        parameters: &[
            &[
                EMPTY,
                Parameter::query(
                    "force",
                    ParameterType::Truth,
                    "Revoke its credentials and remove its objects. The disks of its volumes are kept.",
                ),
                Parameter::query(
                    "remove_volumes",
                    ParameterType::Truth,
                    "With `force`, delete the disks of its volumes too.",
                ),
            ],
            CHANGE,
        ],
        body: None,
        answers: &[
            ResponseSpec {
                status: 204,
                summary: "The object was \
            removed.",
                content: &[],
                etag: false,
            },
            ResponseSpec {
                status: 202,
                summary: "The forced deletion has not finished. Repeat the request.",
                content: &[Content::Json(schema_of::<EndpointDeletionView>)],
                etag: false,
            },
        ],
        problems: &[ProblemKind::InUse, ProblemKind::Conflict, ProblemKind::Contradiction],
        links: &[],
        handler: handler!(delete),
    },
];

async fn list(call: Call) -> Result<HttpResponse, Problem> {
    let reading = reading(&call).await?;
    let fleet = &reading.fleet;
    let visible = fleet.endpoints().filter(|endpoint| call.caller.reaches(endpoint.id));
    let list = Page::read(&call, fleet)?.of_named(
        fleet,
        visible.map(|endpoint| (endpoint, endpoint.labels())),
        |(endpoint, _)| endpoint.id.to_string(),
        |(endpoint, _)| &endpoint.name,
        |(_, labels)| labels,
        |(endpoint, _)| show::endpoint(fleet, endpoint),
    );
    Ok(read_response(&call, &reading, &list.revision.0, &list))
}

async fn get(call: Call) -> Result<HttpResponse, Problem> {
    let reading = reading(&call).await?;
    let fleet = &reading.fleet;
    let view =
        show::endpoint(fleet, lookup::own_endpoint(&call.caller, fleet, call.path("endpoint"))?);
    Ok(read_response(&call, &reading, &revision(fleet, fleet.index()).0, &view))
}

async fn create(call: Call) -> Result<HttpResponse, Problem> {
    let write = WriteRequest::read(&call);
    let body: EndpointRequest = call.body()?;
    check_name(&body.name)?;
    let settings = EndpointSettings {
        default_cpu_millis: body.default_cpu_millis,
        default_memory_bytes: body.default_memory_bytes,
        default_disk_bytes: body.default_disk_bytes,
        cold_boot: body.cold_boot,
        quota: body.quota,
    };
    let (defaults, quota) = (defaults(&settings), quota(&settings.quota));
    let id = EndpointId::from_bytes(write.derive_short("endpoint id"));
    let api = &call.api;
    let create = CommandBody::CreateEndpoint { id, name: body.name, defaults: defaults.clone() };
    write.submit(api, EndpointId::SYSTEM, "create endpoint", create).await?;
    write.concerns(id);
    if quota != Quota::default() || body.cold_boot.is_some() {
        let configure = settings_command(id, (defaults, quota, body.cold_boot));
        write.submit(api, EndpointId::SYSTEM, "first quota", configure).await?;
    }
    let fleet = newest(api);
    let endpoint = fleet.endpoint(id).ok_or_else(|| gone("endpoint"))?;
    let etag = revision(&fleet, endpoint.meta.modified);
    let response = write_response(StatusCode::CREATED, &etag.0, &show::endpoint(&fleet, endpoint));
    Ok(with_location(response, &format!("/v1/endpoints/{id}")))
}

async fn put(call: Call) -> Result<HttpResponse, Problem> {
    let write = WriteRequest::read(&call);
    let body = call.body::<PutBody>()?.body;
    let (fleet, name) = (reading(&call).await?.fleet, call.path("endpoint"));
    let is_one_command = body.docker == DockerSettings::default()
        && body.policy.is_none()
        && body.disk_limits.is_none()
        && body.image_store.is_none();
    let mut plan = Plan::new(&fleet, &write, format!("endpoint {name}"));
    let (id, condition) = match lookup::endpoint(&fleet, name) {
        Ok(_) if is_one_command => {
            let body = body.settings;
            let settings = (defaults(&body), quota(&body.quota), body.cold_boot);
            return configure(&call, false, |_, it| Ok(settings_command(it.id, settings))).await;
        }
        Ok(endpoint) => {
            let (id, modified) = (endpoint.id, endpoint.meta.modified);
            let condition = condition(&call, &fleet, Subject::Endpoint(id), modified)?;
            (id, condition.map(|condition| (condition, modified)))
        }
        Err(problem) if name.parse::<EndpointId>().is_ok() => return Err(problem),
        Err(_) => {
            check_unconditional(&call)?;
            (objects::create_endpoint(&mut plan, name, &body)?, None)
        }
    };
    objects::configure_endpoint(&mut plan, id, &body)?;
    plan.submit(&call.api, condition).await?;
    write.concerns(id);
    let after = newest(&call.api);
    let endpoint = after.endpoint(id).ok_or_else(|| gone("endpoint"))?;
    let (etag, view) = (revision(&after, endpoint.meta.modified), show::endpoint(&after, endpoint));
    if fleet.endpoint(id).is_some() {
        return Ok(write_response(StatusCode::OK, &etag.0, &view));
    }
    let response = write_response(StatusCode::CREATED, &etag.0, &view);
    Ok(with_location(response, &format!("/v1/endpoints/{id}")))
}

async fn patch_docker(call: Call) -> Result<HttpResponse, Problem> {
    let body: DockerSettings = call.body()?;
    configure(&call, false, |_, endpoint| Ok(docker_command(endpoint, body))).await
}

async fn put_disk_limits(call: Call) -> Result<HttpResponse, Problem> {
    let body: DiskLimitsView = call.body()?;
    configure(&call, false, |_, endpoint| Ok(disk_limits_command(endpoint.id, body))).await
}

/// The maximum number of attempts to patch an endpoint when other clients change it concurrently.
const PATCH_ATTEMPTS_MAX: u32 = 5;

async fn patch(call: Call) -> Result<HttpResponse, Problem> {
    let patch: EndpointPatch = call.body()?;
    configure_with_retries(&call, |_, it| Ok(settings_command(it.id, patched(it, &patch)))).await
}

/// Applies a change that depends on the endpoint's current settings, and retries after a conflict.
pub async fn configure_with_retries(
    call: &Call,
    command: impl Fn(&Fleet, &Endpoint) -> Result<CommandBody, Problem>,
) -> Result<HttpResponse, Problem> {
    let mut attempts = 0;
    loop {
        let result = configure(call, true, &command).await;
        attempts += 1;
        match result {
            Err(problem)
                if problem.kind == ProblemKind::ConditionFailed
                    && call.text("If-Match").is_none() =>
            {
                if attempts == PATCH_ATTEMPTS_MAX {
                    let detail = "the endpoint is being changed concurrently; try again";
                    return Err(Problem::new(ProblemKind::Conflict, detail));
                }
            }
            result => return result,
        }
    }
}

/// Submits the command for the endpoint in the path. With `require_unchanged`, the command fails if
/// the endpoint has changed since the command was computed.
async fn configure(
    call: &Call,
    require_unchanged: bool,
    command: impl FnOnce(&Fleet, &Endpoint) -> Result<CommandBody, Problem>,
) -> Result<HttpResponse, Problem> {
    let write = WriteRequest::read(call);
    let reading = reading(call).await?;
    let endpoint = lookup::endpoint(&reading.fleet, call.path("endpoint"))?;
    let id = endpoint.id;
    let (subject, modified) = (Subject::Endpoint(id), endpoint.meta.modified);
    let mut condition = condition(call, &reading.fleet, subject, modified)?;
    if require_unchanged {
        condition = condition.or(Some(Condition { subject, modified }));
    }
    let configure = command(&reading.fleet, endpoint)?;
    let api = &call.api;
    write.submit_if(api, EndpointId::SYSTEM, "configure endpoint", condition, configure).await?;
    let fleet = newest(api);
    let endpoint = fleet.endpoint(id).ok_or_else(|| gone("endpoint"))?;
    let etag = revision(&fleet, endpoint.meta.modified);
    Ok(write_response(StatusCode::OK, &etag.0, &show::endpoint(&fleet, endpoint)))
}

fn patched(endpoint: &Endpoint, patch: &EndpointPatch) -> Settings {
    let (current, limits) = (&endpoint.defaults, &endpoint.quota);
    let QuotaPatch { cpu_millis, memory_bytes, disk_bytes, container_vms } = patch.quota;
    let defaults = EndpointDefaults {
        cpu: patch.default_cpu_millis.map_or(current.cpu, MilliCpus),
        memory: patch.default_memory_bytes.map_or(current.memory, Bytes),
        disk: patch.default_disk_bytes.map_or(current.disk, Bytes),
    };
    let quota = Quota {
        cpu: cpu_millis.map_or(limits.cpu, |limit| limit.map(MilliCpus)),
        memory: memory_bytes.map_or(limits.memory, |limit| limit.map(Bytes)),
        disk: disk_bytes.map_or(limits.disk, |limit| limit.map(Bytes)),
        containers: container_vms.unwrap_or(limits.containers),
    };
    (defaults, quota, patch.cold_boot)
}

async fn delete(call: Call) -> Result<HttpResponse, Problem> {
    let write = WriteRequest::read(&call);
    let reading = reading(&call).await?;
    let found = lookup::endpoint(&reading.fleet, call.path("endpoint"));
    let Some(endpoint) = write.unless_already_removed(&reading.fleet, "remove endpoint", found)?
    else {
        return Ok(HttpResponse::NoContent().finish());
    };
    let id = endpoint.id;
    let subject = Subject::Endpoint(id);
    let condition = condition(&call, &reading.fleet, subject, endpoint.meta.modified)?;
    if call.flag("force") {
        return super::endpoint_purge::purge(&call, id, condition).await;
    }
    if call.flag("remove_volumes") {
        return Err(Problem::new(ProblemKind::Contradiction, "remove_volumes: requires `force`"));
    }
    let remove = CommandBody::RemoveEndpoint { id };
    let api = &call.api;
    write.submit_if(api, EndpointId::SYSTEM, "remove endpoint", condition, remove).await?;
    Ok(HttpResponse::NoContent().finish())
}

async fn get_disk_limits(call: Call) -> Result<HttpResponse, Problem> {
    let reading = reading(&call).await?;
    let fleet = &reading.fleet;
    let endpoint = lookup::own_endpoint(&call.caller, fleet, call.path("endpoint"))?;
    let view = DiskLimitsView::from(endpoint.extension.disk_limits());
    Ok(read_response(&call, &reading, &revision(fleet, fleet.index()).0, &view))
}
