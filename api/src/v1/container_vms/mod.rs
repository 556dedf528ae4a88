//! Container VM operations: create, get, list, start, stop, unpin, delete, and dry runs of placement.

pub mod clusters;
mod lifecycle;
pub mod observation;
pub mod reasons;

use super::call::Call;
use super::container_networks::ensure_default_network;
use super::errors::{Problem, ProblemKind};
use super::operation::{
    Body, Content, HttpMethod, Link, Operation, ResponseSpec, handler, schema_of,
};
use super::page::{Page, revision};
use super::parameter::{
    BY_NAME, CHANGE, DRY_RUN, FORCE, LIST, Parameter, ParameterType, READ, WAIT, WRITE, fields,
    named,
};
use super::request::{
    WriteRequest, condition, newest, read_response, reading, with_location, write_response,
};
use super::resolve::{self, Resolved};
use super::{Api, in_background, lookup, show};
use crate::access::RequiredAccess;
use crate::image_prefetch::ImagePrefetcher;
use crate::translate::container::signal;
use actix_web::HttpResponse;
use actix_web::http::StatusCode;
use berth_model::command::{CommandBody, Condition};
use berth_model::container::{NetworkMode, StopOrder};
use berth_model::event::Subject;
use berth_model::view::{ContainerVmRequest, ContainerVmView, ListView, StopRequest, TrialView};
use berth_model::{Access, ContainerId, ContainerVm, EndpointId};
use berth_scheduler::Fleet;
use berth_scheduler_core::placement::PlacementQuery;
use berth_scheduler_core::whatif::{self, Trial};
pub use lifecycle::refused;
use lifecycle::{WaitOutcome, await_placement, await_removal, await_stop, run, run_new};
use std::sync::Arc;

const GRACE_SECONDS: u32 = 10;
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

pub const OPERATIONS: &[Operation] = &[
    Operation {
        verb: HttpMethod::Get,
        path: "/v1/container-vms",
        id: "listContainerVms",
        needs: RequiredAccess::Endpoint(Access::Viewer),
        tag: "container-vms",
        summary: "List container VMs.",
        parameters: &[
            LIST,
            BY_NAME,
            &[
                named("endpoint", "Filter by endpoint.", "default"),
                named("host", "Filter by current or last host.", "host-1"),
                named("cluster", "Filter by current or last cluster.", "main"),
                named("datastore", "Filter by the datastore of its disk.", "shared"),
                Parameter::query(
                    "state",
                    ParameterType::Word(&[
                        "pending", "created", "waiting", "starting", "running", "exited",
                    ]),
                    "Filter by phase.",
                ),
                fields(schema_of::<ContainerVmView>),
            ],
        ],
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
            schema: schema_of::<ContainerVmRequest>,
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
        problems: &[
            ProblemKind::NotFound,
            ProblemKind::NameTaken,
            ProblemKind::Conflict,
            ProblemKind::Contradiction,
            ProblemKind::Ambiguous,
            ProblemKind::NoRoom,
            ProblemKind::QuotaExceeded,
            ProblemKind::StartFailed,
            ProblemKind::NotSupported,
            ProblemKind::LowSpace,
        ],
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
        handler: handler!(create),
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
        parameters: &[&[container("web-3"), FORCE, WAIT], CHANGE],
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
        problems: &[
            ProblemKind::Ambiguous,
            ProblemKind::Conflict,
            ProblemKind::NoRoom,
            ProblemKind::QuotaExceeded,
            ProblemKind::InUse,
            ProblemKind::StartFailed,
            ProblemKind::LowSpace,
        ],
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
    let reading = reading(&call).await?;
    let fleet = &reading.fleet;
    let owner = lookup::asked_owner(&call, fleet)?;
    let host = call.text("host").map(|name| lookup::host(fleet, name)).transpose()?;
    let cluster = call.text("cluster").map(|name| lookup::cluster(fleet, name)).transpose()?;
    let (host, cluster) = (host.map(|host| host.id), cluster.map(|cluster| cluster.id));
    let datastore = call
        .text("datastore")
        .map(|name| {
            lookup::own_datastore(fleet, call.caller.endpoint.unwrap_or(EndpointId::SYSTEM), name)
        })
        .transpose()?;
    let datastore = datastore.map(|datastore| datastore.id);
    let state = call.text("state");
    let system_only = call.text("endpoint").is_some() && owner == EndpointId::SYSTEM;
    let matches = |vm: &&ContainerVm| {
        let vm_host = vm.state.charged().map(|(host, _)| host).or(vm.last_host);
        let in_cluster = || fleet.cluster_of(vm).map(|cluster| cluster.id);
        (!system_only || vm.endpoint() == EndpointId::SYSTEM)
            && host.is_none_or(|host| vm_host == Some(host))
            && datastore.is_none_or(|id| vm.datastore == Some(id))
            && cluster.is_none_or(|cluster| in_cluster() == Some(cluster))
            && state.is_none_or(|state| vm.state.name() == state)
    };
    let list = Page::read(&call, fleet)?.of_named(
        fleet,
        fleet.containers_of(owner).filter(matches),
        |vm| vm.id.to_string(),
        |vm| &vm.name,
        |vm| vm.labels(),
        |vm| show::container_vm(fleet, vm),
    );
    Ok(read_response(&call, &reading, &list.revision.0, &list))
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
    Ok(read_response(&call, &reading, &etag.0, &show::container_vm(fleet, vm)))
}

async fn create(call: Call) -> Result<HttpResponse, Problem> {
    let write = WriteRequest::read(&call);
    let wait = call.wait();
    let body: ContainerVmRequest = call.body()?;
    let should_start = body.start;
    let reading = reading(&call).await?;
    let resolved = resolve::container_vm(&call.caller, &reading.fleet, &write, body)?;
    let api = &call.api;
    if call.flag("dry_run") {
        let mut trial = trial(api, &reading.fleet, resolved).await?;
        if call.caller.endpoint.is_some() {
            // Hide from a tenant the VMs that the placement would preempt, because they may belong
            // to other tenants.
            trial.victims.clear();
        }
        return Ok(HttpResponse::Ok().json(trial));
    }
    let Resolved { owner, new, image } = resolved;
    let labels = if new.labels.is_empty() { &new.spec.labels } else { &new.labels };
    let query = PlacementQuery {
        instead_of: new.reservation,
        ..PlacementQuery::create(owner, &new.spec.demand, labels, None)
    };
    let streams = api.nodes();
    let prefetcher = ImagePrefetcher {
        scheduler: &api.scheduler,
        streams: &streams,
        principal: &write.principal,
    };
    prefetcher.before_create(&reading.fleet, &image, &query).await;
    if new.spec.network.attachments().is_some() {
        ensure_default_network(api, &write, owner).await?;
    }
    let id = new.id;
    let create = CommandBody::CreateContainer(Box::new(new));
    let index = write.submit(api, owner, "create", create).await?.revision.index;
    let mut wait_outcome = WaitOutcome::Yes;
    // A container VM needs a datastore before it can start, so wait for the datastore to be chosen
    // even without `?wait`.
    if wait.is_some() || should_start {
        await_placement(api, &write, owner, id, index).await?;
    }
    if should_start {
        wait_outcome = run_new(api, &write, owner, id, wait).await?;
    }
    let status = match (wait_outcome, wait) {
        (WaitOutcome::Yes, _) | (WaitOutcome::NotYet, None) => StatusCode::CREATED,
        (WaitOutcome::NotYet, Some(_)) => StatusCode::ACCEPTED,
    };
    Ok(with_location(respond(api, id, status)?, &format!("/v1/container-vms/{id}")))
}

fn respond(api: &Api, id: ContainerId, status: StatusCode) -> Result<HttpResponse, Problem> {
    let fleet = newest(api);
    let vm = fleet.container(id).ok_or_else(|| super::clusters::gone("container VM"))?;
    let etag = revision(&fleet, vm.meta.modified);
    Ok(write_response(status, &etag.0, &show::container_vm(&fleet, vm)))
}

/// Runs a dry run: computes where the container VM would be placed if it were created and started.
async fn trial(api: &Api, fleet: &Arc<Fleet>, resolved: Resolved) -> Result<TrialView, Problem> {
    let Resolved { owner, mut new, .. } = resolved;
    // Run the trial without a network. The default network may not exist yet, because it is created
    // on first use, and it does not affect placement.
    new.spec.network = NetworkMode::None;
    let (demand, fleet_snapshot) = (new.spec.demand.clone(), Arc::clone(fleet));
    let _permit = api.query_permit().await?;
    let Trial { place, victims } =
        in_background(move || whatif::trial(&fleet_snapshot, owner, new)).await??;
    Ok(TrialView {
        cell: api.scheduler.cell().to_string(),
        revision: revision(fleet, fleet.index()),
        place: place.as_ref().ok().map(|place| show::place(fleet, &demand, place)),
        victims: victims.iter().map(show::victim).collect(),
        explanation: place.err().map(|explanation| show::explanation(fleet, &explanation)),
        demand: show::demand(fleet, &demand),
    })
}

/// Looks up the container VM in the path. Returns its id and owner, the request's precondition and
/// the default stop order.
async fn target(
    call: &Call,
) -> Result<(ContainerId, EndpointId, Option<Condition>, StopOrder), Problem> {
    let reading = reading(call).await?;
    let vm = lookup::container_vm(&call.caller, &reading.fleet, call.path("container"))?;
    let subject = Subject::ContainerVm(vm.id);
    let condition = condition(call, &reading.fleet, subject, vm.meta.modified)?;
    let grace = vm.spec.stop_timeout_seconds.unwrap_or(GRACE_SECONDS);
    let order = StopOrder { signal: vm.spec.stop_signal, grace_seconds: Some(grace) };
    Ok((vm.id, vm.endpoint(), condition, order))
}

async fn start(call: Call) -> Result<HttpResponse, Problem> {
    let write = WriteRequest::read(&call);
    let (id, owner, condition, _) = target(&call).await?;
    let wait_outcome = run(&call.api, &write, owner, id, condition, call.wait()).await?;
    respond(&call.api, id, wait_outcome.status())
}

async fn stop(call: Call) -> Result<HttpResponse, Problem> {
    let write = WriteRequest::read(&call);
    let body: StopRequest = call.body_or_default()?;
    let (id, owner, condition, default_order) = target(&call).await?;
    let signal = body.signal.as_deref().map(signal::parse).transpose()?;
    let order = StopOrder {
        signal: signal.unwrap_or(default_order.signal),
        grace_seconds: body.grace_seconds.or(default_order.grace_seconds),
    };
    let api = &call.api;
    let stop = CommandBody::StopContainer { id, order: Some(order) };
    let accepted = write.submit_if(api, owner, "stop", condition, stop).await?;
    let wait_outcome = await_stop(api, id, accepted.revision.index, call.wait()).await?;
    respond(api, id, wait_outcome.status())
}

async fn unpin(call: Call) -> Result<HttpResponse, Problem> {
    let request = WriteRequest::read(&call);
    let (id, owner, condition, _) = target(&call).await?;
    request
        .submit_if(&call.api, owner, "unpin", condition, CommandBody::UnpinContainer { id })
        .await?;
    respond(&call.api, id, StatusCode::OK)
}

async fn delete(call: Call) -> Result<HttpResponse, Problem> {
    let write = WriteRequest::read(&call);
    let force = call.flag("force");
    let (api, found) = (&call.api, target(&call).await);
    let Some((id, owner, condition, _)) =
        write.unless_already_removed(&newest(api), "remove", found)?
    else {
        return Ok(HttpResponse::NoContent().finish());
    };
    let remove = CommandBody::RemoveContainer { id, force };
    let accepted = write.submit_if(api, owner, "remove", condition, remove).await?;
    let Some(wait) = call.wait() else { return Ok(HttpResponse::NoContent().finish()) };
    Ok(match await_removal(api, id, accepted.revision.index, wait).await? {
        WaitOutcome::Yes => HttpResponse::NoContent().finish(),
        WaitOutcome::NotYet => HttpResponse::Accepted().finish(),
    })
}
