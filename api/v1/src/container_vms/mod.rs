//! Container VM operations: create, get, list, start, stop, restart, unpin and delete.

pub mod archive;
pub mod change;
pub mod clusters;
mod create;
pub mod definition;
pub mod exec;
mod lifecycle;
pub mod logs;
pub mod observation;
pub mod pods;
pub mod reasons;
mod selected;
pub mod terminal;

use super::api::newest;
use super::call::Call;
use super::errors::OPERATION_PROBLEMS;
use super::errors::{Problem, ProblemKind};
use super::operation::{
    Body, Content, HttpMethod, Link, Operation, ResponseSpec, handler, schema_of,
};
use super::page::Page;
use super::parameter::{
    BY_NAME, CHANGE, DRY_RUN, FORCE, LIST, Parameter, ParameterType, READ, WAIT, WRITE, fields,
    named,
};
use super::request::{WriteRequest, read_response, reading};
use super::revision::revision;
use berth_api_operations::containers::run;
use berth_api_operations::volumes;
use berth_model::view::ContainerVmOptions;
use berth_scheduler::Fleet;
use selected::{Selected, respond};

use super::{lookup, show};
use crate::host_selector;
use actix_web::HttpResponse;
use actix_web::http::StatusCode;
use berth_api_operations::access::RequiredAccess;
use berth_docker_notation::container::signal;
use berth_model::command::CommandBody;
use berth_model::container::StopOrder;
use berth_model::view::{ContainerVmView, ListView, StopRequest, TrialView};
use berth_model::{Access, ContainerVm, EndpointId};
use lifecycle::{await_removal, await_stop};

pub const PATTERN: &str = "^([A-Za-z0-9][A-Za-z0-9_.-]*/)?[A-Za-z0-9][A-Za-z0-9_.-]*$";

pub const fn container(example: &'static str) -> Parameter {
    Parameter::path(
        "container",
        PATTERN,
        "Id, id prefix, name, or `endpoint/name` where the name is not unique.",
        example,
    )
}

const ONE: ResponseSpec = ResponseSpec {
    status: 200,
    summary: "The container VM.",
    content: &[Content::Json(schema_of::<ContainerVmView>)],
    etag: true,
};
const IN_PROGRESS: ResponseSpec = ResponseSpec {
    status: 202,
    summary: "The request was accepted and is still in \
    progress.",
    ..ONE
};

/// The filters that [`list_where`] applies.
const LIST_FILTERS: &[Parameter] = &[
    named("endpoint", "Filter by endpoint.", "default"),
    host_selector::filter(
        "Filter by current or last host. Takes a host selector, such as `h1,h2` or `rack=r1`.",
    ),
    named("cluster", "Filter by current or last cluster.", "main"),
    named("datastore", "Filter by the datastore of its disk.", "shared"),
    Parameter::query(
        "state",
        ParameterType::Word(&["pending", "created", "waiting", "starting", "running", "exited"]),
        "Filter by phase.",
    ),
];

pub const OPERATIONS: &[Operation] = &[
    Operation {
        verb: HttpMethod::Get,
        path: "/v1/container-vms",
        id: "listContainerVms",
        needs: RequiredAccess::Endpoint(Access::Viewer),
        tag: "container-vms",
        summary: "List container VMs.",
        parameters: &[LIST, BY_NAME, LIST_FILTERS, &[fields(schema_of::<ContainerVmView>)]],
        body: None,
        answers: &[ResponseSpec {
            status: 200,
            summary: "A page of container VMs.",
            content: &[Content::Json(schema_of::<ListView<ContainerVmView>>)],
            etag: true,
        }],
        problems: &[ProblemKind::NotFound],
        links: &[],
        handler: handler!(list),
    },
    Operation {
        verb: HttpMethod::Post,
        path: "/v1/container-vms",
        id: "createContainerVm",
        needs: RequiredAccess::Endpoint(Access::Operator),
        tag: "container-vms",
        summary: "Create a container VM, choose its datastore, and optionally start it.",
        parameters: &[&[DRY_RUN, WAIT], WRITE],
        body: Some(Body {
            schema: schema_of::<ContainerVmOptions>,
            required: true,
            example: r#"{"image": "busybox", "command": ["sleep"],
                         "demand": {"cpu_millis": 100, "memory_bytes": 67108864},
                         "labels": {"app": "web"}}"#,
        }),
        answers: &[
            ResponseSpec {
                status: 200,
                summary: "With `dry_run`: the placement, or why there is none.",
                content: &[Content::Json(schema_of::<TrialView>)],
                etag: false,
            },
            ResponseSpec { status: 201, summary: "The new container VM.", ..ONE },
            IN_PROGRESS,
        ],
        problems: OPERATION_PROBLEMS,
        links: &[
            Link {
                status: 201,
                to: "getContainerVm",
                parameter: "container",
                from: "$response.body#/id",
            },
            Link {
                status: 201,
                to: "startContainerVm",
                parameter: "container",
                from: "$response.body#/id",
            },
            Link {
                status: 201,
                to: "stopContainerVm",
                parameter: "container",
                from: "$response.body#/id",
            },
            Link {
                status: 201,
                to: "deleteContainerVm",
                parameter: "container",
                from: "$response.body#/id",
            },
        ],
        handler: handler!(create::create),
    },
    Operation {
        verb: HttpMethod::Get,
        path: "/v1/container-vms/{container}",
        id: "getContainerVm",
        needs: RequiredAccess::Endpoint(Access::Viewer),
        tag: "container-vms",
        summary: "Get a container VM.",
        parameters: &[&[container("web-1"), fields(schema_of::<ContainerVmView>)], READ],
        body: None,
        answers: &[ONE],
        problems: &[ProblemKind::Ambiguous],
        links: &[],
        handler: handler!(get),
    },
    Operation {
        verb: HttpMethod::Delete,
        path: "/v1/container-vms/{container}",
        id: "deleteContainerVm",
        needs: RequiredAccess::Endpoint(Access::Operator),
        tag: "container-vms",
        summary: "Remove a container VM and its stored data.",
        parameters: &[
            &[
                container("web-3"),
                FORCE,
                Parameter::query(
                    "volumes",
                    ParameterType::Truth,
                    "Also remove its anonymous volumes.",
                ),
                WAIT,
            ],
            CHANGE,
        ],
        body: None,
        answers: &[
            ResponseSpec {
                status: 204,
                summary: "The object was removed.",
                content: &[],
                etag: false,
            },
            ResponseSpec {
                status: 202,
                summary: "The name is free, but the stored data has not been deleted yet.",
                content: &[],
                etag: false,
            },
        ],
        problems: &[ProblemKind::Ambiguous, ProblemKind::Conflict],
        links: &[],
        handler: handler!(delete),
    },
    Operation {
        verb: HttpMethod::Post,
        path: "/v1/container-vms/{container}/start",
        id: "startContainerVm",
        needs: RequiredAccess::Endpoint(Access::Operator),
        tag: "container-vms",
        summary: "Choose a host for a container VM and start it.",
        parameters: &[&[container("web-2"), WAIT], CHANGE],
        body: None,
        answers: &[ONE, IN_PROGRESS],
        problems: OPERATION_PROBLEMS,
        links: &[],
        handler: handler!(start),
    },
    Operation {
        verb: HttpMethod::Post,
        path: "/v1/container-vms/{container}/stop",
        id: "stopContainerVm",
        needs: RequiredAccess::Endpoint(Access::Operator),
        tag: "container-vms",
        summary: "Stop a container VM: send a signal, then SIGKILL after the grace period.",
        parameters: &[&[container("web-1"), WAIT], CHANGE],
        body: Some(Body {
            schema: schema_of::<StopRequest>,
            required: false,
            example: r#"{"signal": "TERM", "grace_seconds": 5}"#,
        }),
        answers: &[ONE, IN_PROGRESS],
        problems: &[ProblemKind::Ambiguous, ProblemKind::Conflict, ProblemKind::Contradiction],
        links: &[],
        handler: handler!(stop),
    },
    Operation {
        verb: HttpMethod::Post,
        path: "/v1/container-vms/{container}/restart",
        id: "restartContainerVm",
        needs: RequiredAccess::Endpoint(Access::Operator),
        tag: "container-vms",
        summary: "Stop a container VM if it is running, and start it again.",
        parameters: &[&[container("restarted"), WAIT], CHANGE],
        body: Some(Body {
            schema: schema_of::<StopRequest>,
            required: false,
            example: r#"{"grace_seconds": 5}"#,
        }),
        answers: &[ONE, IN_PROGRESS],
        problems: OPERATION_PROBLEMS,
        links: &[],
        handler: handler!(restart),
    },
    Operation {
        verb: HttpMethod::Post,
        path: "/v1/container-vms/{container}/unpin",
        id: "unpinContainerVm",
        needs: RequiredAccess::Endpoint(Access::Operator),
        tag: "container-vms",
        summary: "Remove a container VM's pins to a host and a datastore, so that it can fail over and migrate.",
        parameters: &[&[container("web-1")], CHANGE],
        body: None,
        answers: &[ONE],
        problems: &[ProblemKind::Ambiguous, ProblemKind::Conflict, ProblemKind::Contradiction],
        links: &[],
        handler: handler!(unpin),
    },
];

async fn list(call: Call) -> Result<HttpResponse, Problem> {
    let mut selected = call.text("fields").into_iter().flat_map(|names| names.split([',', '.']));
    let in_full = selected.any(|name| ["spec", "nics"].contains(&name));
    let view = if in_full { show::container_vm_in_full } else { show::container_vm };
    list_where(&call, |_| true, view).await
}

/// Responds with a page of the caller's container VMs that pass `is_listed` and the request's
/// filters.
async fn list_where<V: serde::Serialize + Send + 'static>(
    call: &Call,
    is_listed: fn(&ContainerVm) -> bool,
    view: fn(&Fleet, &ContainerVm) -> V,
) -> Result<HttpResponse, Problem> {
    let reading = reading(call).await?;
    let fleet = &reading.fleet;
    let owner = lookup::asked_owner(call, fleet)?;
    let hosts = host_selector::in_query(call, fleet, "host")?;
    let cluster = call.text("cluster").map(|name| lookup::cluster(fleet, name)).transpose()?;
    let cluster = cluster.map(|cluster| cluster.id);
    let datastore = call
        .text("datastore")
        .map(|name| {
            lookup::own_datastore(fleet, call.caller.endpoint.unwrap_or(EndpointId::SYSTEM), name)
        })
        .transpose()?;
    let datastore = datastore.map(|datastore| datastore.id);
    let state = call.text("state").map(str::to_owned);
    let system_only = call.text("endpoint").is_some() && owner == EndpointId::SYSTEM;
    let matches = move |fleet: &Fleet, vm: &ContainerVm| {
        let vm_host = vm.state.charged().map(|(host, _)| host).or(vm.last_host);
        let in_cluster = || fleet.cluster_of(vm).map(|cluster| cluster.id);
        (!system_only || vm.endpoint() == EndpointId::SYSTEM)
            && hosts.as_ref().is_none_or(|hosts| vm_host.is_some_and(|host| hosts.contains(&host)))
            && datastore.is_none_or(|id| vm.datastore == Some(id))
            && cluster.is_none_or(|cluster| in_cluster() == Some(cluster))
            && state.as_deref().is_none_or(|state| vm.state.name() == state)
    };
    let list = Page::in_background(call, fleet, move |page, fleet| {
        page.of_named(
            fleet,
            fleet.containers_of(owner).filter(|vm| is_listed(vm) && matches(fleet, vm)),
            |vm| vm.id.to_string(),
            |vm| &vm.name,
            |vm| vm.labels(),
            |vm| view(fleet, vm),
        )
    })
    .await?;
    Ok(read_response(call, &reading, &list.revision.0, &list))
}

async fn get(call: Call) -> Result<HttpResponse, Problem> {
    let reading = reading(&call).await?;
    let fleet = &reading.fleet;
    let vm = lookup::container_vm(&call.caller, fleet, call.path("container"))?;
    // During a migration, an HA recovery or host downtime, the response changes although the
    // container VM's record does not, so the ETag must then be the whole fleet's revision.
    let is_in_transition = fleet.migration_of(vm.id).is_some()
        || fleet.is_recovering(vm.id)
        || fleet.downtime_of_host(vm).is_some();
    let etag = revision(fleet, if is_in_transition { fleet.index() } else { vm.meta.modified });
    Ok(read_response(&call, &reading, &etag.0, &show::container_vm_in_full(fleet, vm)))
}

async fn start(call: Call) -> Result<HttpResponse, Problem> {
    let selected = Selected::any(&call).await?;
    let start = CommandBody::StartContainer { id: selected.id };
    let outcome = lifecycle::run(&call.api, &selected, start, call.wait()).await?;
    respond(&call.api, selected.id, outcome.status())
}

async fn stop(call: Call) -> Result<HttpResponse, Problem> {
    let selected = Selected::any(&call).await?;
    let index = submit_stop(&call, &selected).await?;
    let outcome = await_stop(&call.api, selected.id, index, call.wait()).await?;
    respond(&call.api, selected.id, outcome.status())
}

async fn restart(call: Call) -> Result<HttpResponse, Problem> {
    let mut selected = Selected::own(&call).await?;
    let (api, id) = (&call.api, selected.id);
    let mut command =
        CommandBody::RestartContainer { id, order: Some(stop_order(&call, &selected)?) };
    let has_done = |step| selected.write.has_done(&selected.view.fleet, step);
    if has_done("stop")
        || !has_done("start")
            && run::needs_separate_stop(&selected.context, selected.target()).await
    {
        let index = submit_stop(&call, &selected).await?;
        if await_stop(api, id, index, Some(api.limits.wait)).await?
            == lifecycle::WaitOutcome::NotYet
        {
            let detail = "the container VM is still stopping; start it once it has stopped";
            return Err(Problem::new(ProblemKind::Conflict, detail));
        }
        selected = Selected { condition: None, ..Selected::own(&call).await? };
        command = CommandBody::StartContainer { id };
    }
    let outcome = lifecycle::run(api, &selected, command, call.wait()).await?;
    selected.context.publish_event(selected.vm(), berth_model::DockerAction::Restarted).await;
    respond(api, id, outcome.status())
}

/// Returns the stop signal and grace period. The body overrides the container's settings.
fn stop_order(call: &Call, selected: &Selected) -> Result<StopOrder, Problem> {
    let (body, own) = (call.body_or_default::<StopRequest>()?, run::default_stop(selected.vm()));
    let signal = body.signal.as_deref().map(signal::parse).transpose()?;
    Ok(StopOrder {
        signal: signal.unwrap_or(own.signal),
        grace_seconds: body.grace_seconds.or(own.grace_seconds),
    })
}

async fn submit_stop(call: &Call, selected: &Selected) -> Result<u64, Problem> {
    let stop =
        CommandBody::StopContainer { id: selected.id, order: Some(stop_order(call, selected)?) };
    selected.submit(&call.api, "stop", stop).await
}

async fn unpin(call: Call) -> Result<HttpResponse, Problem> {
    let selected = Selected::any(&call).await?;
    selected.submit(&call.api, "unpin", CommandBody::UnpinContainer { id: selected.id }).await?;
    respond(&call.api, selected.id, StatusCode::OK)
}

async fn delete(call: Call) -> Result<HttpResponse, Problem> {
    let (api, found) = (&call.api, Selected::any(&call).await);
    let Some(selected) =
        WriteRequest::read(&call).unless_already_removed(&newest(api), "remove", found)?
    else {
        return Ok(HttpResponse::NoContent().finish());
    };
    let id = selected.id;
    let index = selected
        .submit(api, "remove", CommandBody::RemoveContainer { id, force: call.flag("force") })
        .await?;
    if call.flag("volumes") {
        run::await_release(&selected.context, selected.vm(), index)
            .await
            .map_err(|error| call.problem(error))?;
        volumes::remove_anonymous(&selected.context, &selected.view, &selected.vm().spec).await;
    }
    let Some(wait) = call.wait() else { return Ok(HttpResponse::NoContent().finish()) };
    Ok(match await_removal(api, id, index, wait).await? {
        lifecycle::WaitOutcome::Yes => HttpResponse::NoContent().finish(),
        lifecycle::WaitOutcome::NotYet => HttpResponse::Accepted().finish(),
    })
}
