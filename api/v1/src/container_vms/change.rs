//! Changes to an existing container VM: limits, name, networks, pause and signals.

use super::selected::{Selected, respond};
use super::{ONE, container};
use crate::api::newest;
use crate::call::Call;
use crate::errors::{OPERATION_PROBLEMS, Problem, ProblemKind};
use crate::operation::{Body, Content, HttpMethod, Operation, ResponseSpec, handler, schema_of};
use crate::parameter::{CHANGE, Parameter, READ};
use crate::request::{WriteRequest, read_response, reading};
use crate::revision::revision;
use crate::{lookup, show};
use actix_web::HttpResponse;
use actix_web::http::StatusCode;
use berth_api_operations::access::RequiredAccess;
use berth_api_operations::containers::change;
use berth_api_operations::networks::connect;
use berth_docker_notation::container::{confinement, read_request, signal, update};
use berth_model::Access;
use berth_model::command::{CommandBody, ContainerUpdate};
use berth_model::view::{
    ContainerVmPatch, NicRequest, RenameRequest, RestartKind, SignalRequest, bounds,
};
use berth_model::{Bytes, MilliCpus, RestartPolicy};

const fn network(example: &'static str) -> Parameter {
    Parameter::path("network", bounds::NAME, "Name or id of a network of the endpoint.", example)
}

pub const OPERATIONS: &[Operation] = &[
    Operation {
        verb: HttpMethod::Patch,
        path: "/v1/container-vms/{container}",
        id: "patchContainerVm",
        needs: RequiredAccess::Endpoint(Access::Operator),
        tag: "container-vms",
        summary: "Change a container VM's limits, restart policy or labels. A running one keeps the size of its VM.",
        parameters: &[&[container("worker")], CHANGE],
        body: Some(Body {
            schema: schema_of::<ContainerVmPatch>,
            required: true,
            example: r#"{"memory_bytes": 33554432, "restart": {"policy": "always"}}"#,
        }),
        answers: &[ONE],
        problems: OPERATION_PROBLEMS,
        links: &[],
        handler: handler!(patch),
    },
    Operation {
        verb: HttpMethod::Post,
        path: "/v1/container-vms/{container}/rename",
        id: "renameContainerVm",
        needs: RequiredAccess::Endpoint(Access::Operator),
        tag: "container-vms",
        summary: "Rename a container VM.",
        parameters: &[&[container("old-name")], CHANGE],
        body: Some(Body {
            schema: schema_of::<RenameRequest>,
            required: true,
            example: r#"{"name": "new-name"}"#,
        }),
        answers: &[ONE],
        problems: OPERATION_PROBLEMS,
        links: &[],
        handler: handler!(rename),
    },
    Operation {
        verb: HttpMethod::Post,
        path: "/v1/container-vms/{container}/pause",
        id: "pauseContainerVm",
        needs: RequiredAccess::Endpoint(Access::Operator),
        tag: "container-vms",
        summary: "Suspend the processes of a running container VM.",
        parameters: &[&[container("paused")], CHANGE],
        body: None,
        answers: &[ONE],
        problems: OPERATION_PROBLEMS,
        links: &[],
        handler: handler!(pause),
    },
    Operation {
        verb: HttpMethod::Post,
        path: "/v1/container-vms/{container}/unpause",
        id: "unpauseContainerVm",
        needs: RequiredAccess::Endpoint(Access::Operator),
        tag: "container-vms",
        summary: "Resume the processes of a paused container VM.",
        parameters: &[&[container("paused")], CHANGE],
        body: None,
        answers: &[ONE],
        problems: OPERATION_PROBLEMS,
        links: &[],
        handler: handler!(unpause),
    },
    Operation {
        verb: HttpMethod::Post,
        path: "/v1/container-vms/{container}/signal",
        id: "signalContainerVm",
        needs: RequiredAccess::Endpoint(Access::Operator),
        tag: "container-vms",
        summary: "Send a signal to a container VM's main process.",
        parameters: &[&[container("worker")]],
        body: Some(Body {
            schema: schema_of::<SignalRequest>,
            required: true,
            example: r#"{"signal": "HUP"}"#,
        }),
        answers: &[ONE],
        problems: OPERATION_PROBLEMS,
        links: &[],
        handler: handler!(send_signal),
    },
    Operation {
        verb: HttpMethod::Get,
        path: "/v1/container-vms/{container}/networks/{network}",
        id: "getContainerVmNic",
        needs: RequiredAccess::Endpoint(Access::Viewer),
        tag: "container-vms",
        summary: "Get the settings of a container VM's NIC on a network.",
        parameters: &[&[container("paused"), network("back")], READ],
        body: None,
        answers: &[ResponseSpec {
            status: 200,
            summary: "The settings, as a body for `PUT`.",
            content: &[Content::Json(schema_of::<NicRequest>)],
            etag: true,
        }],
        problems: &[ProblemKind::Ambiguous],
        links: &[],
        handler: handler!(get_nic),
    },
    Operation {
        verb: HttpMethod::Put,
        path: "/v1/container-vms/{container}/networks/{network}",
        id: "connectContainerVm",
        needs: RequiredAccess::Endpoint(Access::Operator),
        tag: "container-vms",
        summary: "Attach a container VM to a network. A running one gets the NIC at once.",
        parameters: &[&[container("worker"), network("front")]],
        body: Some(Body {
            schema: schema_of::<NicRequest>,
            required: false,
            example: r#"{"aliases": ["jobs"]}"#,
        }),
        answers: &[ONE],
        problems: OPERATION_PROBLEMS,
        links: &[],
        handler: handler!(attach),
    },
    Operation {
        verb: HttpMethod::Delete,
        path: "/v1/container-vms/{container}/networks/{network}",
        id: "disconnectContainerVm",
        needs: RequiredAccess::Endpoint(Access::Operator),
        tag: "container-vms",
        summary: "Detach a container VM from a network.",
        parameters: &[&[container("worker"), network("back")]],
        body: None,
        answers: &[ONE],
        problems: OPERATION_PROBLEMS,
        links: &[],
        handler: handler!(detach),
    },
];

async fn patch(call: Call) -> Result<HttpResponse, Problem> {
    let mut body: ContainerVmPatch = call.body()?;
    let selected = Selected::own(&call).await?;
    let vm = selected.vm();
    let labels = std::mem::take(&mut body.labels);
    if !labels.is_empty() {
        if body != ContainerVmPatch::default() {
            return Err(Problem::contradiction("labels", "change them in a request of their own"));
        }
        // Docker clients replace a container whose labels differ from their request.
        let (id, in_spec) = (vm.id, read_request(vm).image.is_none());
        selected
            .submit(&call.api, "label", CommandBody::LabelContainer { id, labels, in_spec })
            .await?;
        return respond(&call.api, id, StatusCode::OK);
    }
    let restart = body.restart.map(|restart| match (restart.policy, restart.max_retries) {
        (RestartKind::OnFailure, most) => Ok(RestartPolicy::OnFailure { most }),
        (_, Some(_)) => {
            Err(Problem::contradiction("restart.max_retries", "requires the policy on-failure"))
        }
        (RestartKind::No, None) => Ok(RestartPolicy::No),
        (RestartKind::Always, None) => Ok(RestartPolicy::Always),
        (RestartKind::UnlessStopped, None) => Ok(RestartPolicy::UnlessStopped),
    });
    let update = ContainerUpdate {
        cpu: body.cpu_millis.map(MilliCpus),
        memory: body.memory_bytes.map(Bytes),
        memory_reservation: body.memory_reservation_bytes.map(Bytes),
        cpu_shares: body.cpu_shares,
        pids_limit: body.pids_limit.map(u64::from),
        cpus: body.cpuset.as_deref().map(confinement::cpus).transpose()?,
        restart: restart.transpose()?,
    };
    if vm.spec.auto_remove && update.restart.is_some_and(|policy| policy != RestartPolicy::No) {
        return Err(Problem::contradiction("restart", "the container VM has auto_remove"));
    }
    update::check(&update, vm)?;
    let stored = update::request_after(&update, vm);
    let updated =
        change::update(&selected.context, selected.target(), (update, stored), selected.condition);
    updated.await.map_err(|error| call.problem(error))?;
    respond(&call.api, selected.id, StatusCode::OK)
}

async fn rename(call: Call) -> Result<HttpResponse, Problem> {
    let body: RenameRequest = call.body()?;
    let selected = match Selected::own(&call).await {
        Err(problem) if problem.kind == ProblemKind::NotFound => {
            // An earlier attempt of this request may have taken the name in the path away.
            let fleet = newest(&call.api);
            if !WriteRequest::read(&call).has_done(&fleet, "rename") {
                return Err(problem);
            }
            let name = match call.path("container").split_once('/') {
                Some((owner, _)) => format!("{owner}/{}", body.name),
                None => body.name,
            };
            let renamed = lookup::container_vm(&call.caller, &fleet, &name)?;
            return respond(&call.api, renamed.id, StatusCode::OK);
        }
        selected => selected?,
    };
    let renamed =
        change::rename(&selected.context, selected.target(), body.name, selected.condition);
    renamed.await.map_err(|error| call.problem(error))?;
    respond(&call.api, selected.id, StatusCode::OK)
}

async fn pause(call: Call) -> Result<HttpResponse, Problem> {
    set_paused(call, true).await
}

async fn unpause(call: Call) -> Result<HttpResponse, Problem> {
    set_paused(call, false).await
}

async fn set_paused(call: Call, paused: bool) -> Result<HttpResponse, Problem> {
    let selected = Selected::own(&call).await?;
    let changed = change::pause(&selected.context, selected.target(), paused, selected.condition);
    changed.await.map_err(|error| call.problem(error))?;
    respond(&call.api, selected.id, StatusCode::OK)
}

async fn send_signal(call: Call) -> Result<HttpResponse, Problem> {
    let body: SignalRequest = call.body()?;
    let selected = Selected::own(&call).await?;
    let sent = change::signal(&selected.context, selected.target(), signal::parse(&body.signal)?);
    sent.await.map_err(|error| call.problem(error))?;
    // A container VM with `auto_remove` can be gone already.
    respond(&call.api, selected.id, StatusCode::OK).or_else(|_| {
        Ok(HttpResponse::Ok().json(show::container_vm(&selected.view.fleet, selected.vm())))
    })
}

async fn attach(call: Call) -> Result<HttpResponse, Problem> {
    let request: NicRequest = call.body_or_default()?;
    let options = super::definition::nic(&request)?;
    let Selected { context, view, id, .. } = Selected::own(&call).await?;
    lookup::require_endpoint(view.endpoint, "network")?;
    let network = view.network(call.path("network")).map_err(|error| call.problem(error))?;
    if let Some(vm) = view.fleet.container(id).filter(|vm| network.has(vm)) {
        if show::nic(&view.fleet, vm, network.name) == Some(request) {
            return respond(&call.api, id, StatusCode::OK);
        }
        let detail =
            format!("the container VM is already attached to {}; detach it first", network.name);
        return Err(Problem::new(ProblemKind::Conflict, detail));
    }
    let connected =
        connect::connect(&context, &view, call.path("network"), &id.to_string(), options).await;
    connected.map_err(|error| call.problem(error.forbidden_as_conflict()))?;
    respond(&call.api, id, StatusCode::OK)
}

async fn detach(call: Call) -> Result<HttpResponse, Problem> {
    let Selected { context, view, id, .. } = Selected::own(&call).await?;
    lookup::require_endpoint(view.endpoint, "network")?;
    let disconnected =
        connect::disconnect(&context, &view, call.path("network"), &id.to_string()).await;
    disconnected.map_err(|error| call.problem(error.forbidden_as_conflict()))?;
    respond(&call.api, id, StatusCode::OK)
}

async fn get_nic(call: Call) -> Result<HttpResponse, Problem> {
    let reading = reading(&call).await?;
    let fleet = &reading.fleet;
    let vm = lookup::container_vm(&call.caller, fleet, call.path("container"))?;
    let view = show::nic(fleet, vm, call.path("network"))
        .ok_or_else(|| Problem::not_found("the container VM is not attached to this network"))?;
    Ok(read_response(&call, &reading, &revision(fleet, fleet.index()).0, &view))
}
