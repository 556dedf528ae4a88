//! The drain of a whole cluster. The handlers do not wait for it to finish.

use crate::api::{in_background, newest};
use crate::call::Call;
use crate::errors::{Problem, ProblemKind, gone};
use crate::operation::{Body, Content, HttpMethod, Operation, ResponseSpec, handler, schema_of};
use crate::parameter::{Parameter, WRITE};
use crate::request::{WriteRequest, reading};
use crate::{lookup, show};
use actix_web::HttpResponse;
use berth_api_operations::access::RequiredAccess;
use berth_model::view::{
    ClusterDrainRequest, ClusterDrainView, LeavingState, LeavingStorageView, bounds,
};
use berth_model::{Access, ClusterId, CommandBody, ContainerVm, EndpointId, VmState};
use berth_scheduler_core::fleet::Fleet;
use berth_scheduler_core::mobility::{EvacuationStep, StoredObject, plan_evacuation};
use std::sync::Arc;

/// The cluster path parameter. The cluster in its OpenAPI example is safe to drain, because no
/// other example uses that cluster.
const NAME: Parameter =
    Parameter::path("cluster", bounds::NAME, "Name or id of a cluster.", "spare");

const GET: Operation = Operation {
    verb: HttpMethod::Get,
    path: "/v1/clusters/{cluster}/drain",
    id: "getClusterDrain",
    needs: RequiredAccess::Cell(Access::Viewer),
    tag: "clusters",
    summary: "List the container VMs left in a cluster, and why they remain.",
    parameters: &[&[NAME]],
    body: None,
    answers: &[ResponseSpec {
        status: 200,
        summary: "The remaining container VMs, each with its destination or the reason it stays.",
        content: &[Content::Json(schema_of::<ClusterDrainView>)],
        etag: false,
    }],
    problems: &[ProblemKind::Conflict],
    links: &[],
    handler: handler!(get),
};

pub const OPERATIONS: &[Operation] = &[
    GET,
    Operation {
        verb: HttpMethod::Post,
        id: "drainCluster",
        needs: RequiredAccess::Cell(Access::Operator),
        summary: "Put all hosts of a cluster into maintenance, and move its container VMs, volumes and \
                  images to other clusters.",
        parameters: &[&[NAME], WRITE],
        body: Some(Body {
            schema: schema_of::<ClusterDrainRequest>,
            required: false,
            example: "{}",
        }),
        problems: &[ProblemKind::Conflict, ProblemKind::Contradiction, ProblemKind::LowSpace],
        handler: handler!(drain),
        ..GET
    },
    Operation {
        verb: HttpMethod::Post,
        path: "/v1/clusters/{cluster}/undrain",
        id: "undrainCluster",
        needs: RequiredAccess::Cell(Access::Operator),
        summary: "End the drain of a cluster, and return its hosts to service.",
        parameters: &[&[NAME], WRITE],
        handler: handler!(undrain),
        ..GET
    },
];

async fn get(call: Call) -> Result<HttpResponse, Problem> {
    let fleet = reading(&call).await?.fleet;
    let cluster = lookup::cluster(&fleet, call.path("cluster"))?.id;
    call.unless_client_leaves(async {
        let _permit = call.api.query_permit().await?;
        left(&call, fleet, cluster).await
    })
    .await
}

async fn drain(call: Call) -> Result<HttpResponse, Problem> {
    let body: ClusterDrainRequest = call.body_or_default()?;
    change(&call, |fleet, cluster| {
        let to = body.to_cluster.map(|name| lookup::cluster(fleet, &name)).transpose()?;
        Ok(CommandBody::DrainCluster {
            cluster,
            to: to.map(|to| to.id),
            move_pinned: body.move_pinned,
        })
    })
    .await
}

async fn undrain(call: Call) -> Result<HttpResponse, Problem> {
    change(&call, |_, cluster| Ok(CommandBody::UndrainCluster { cluster })).await
}

async fn change(
    call: &Call,
    command: impl FnOnce(&Fleet, ClusterId) -> Result<CommandBody, Problem>,
) -> Result<HttpResponse, Problem> {
    let (write, fleet) = (WriteRequest::read(call), reading(call).await?.fleet);
    let cluster = lookup::cluster(&fleet, call.path("cluster"))?.id;
    let command = command(&fleet, cluster)?;
    // Acquire the permit for computing the drain's status before submitting the drain command,
    // because a client that is refused a permit assumes that its request changed nothing.
    let _permit = call.api.query_permit().await?;
    write.submit(&call.api, EndpointId::SYSTEM, "drain cluster", command).await?;
    left(call, newest(&call.api), cluster).await
}

async fn left(call: &Call, fleet: Arc<Fleet>, id: ClusterId) -> Result<HttpResponse, Problem> {
    let cluster = fleet.cluster(id).ok_or_else(|| gone("cluster"))?;
    let mut left = Vec::new();
    for host in fleet.hosts_of(id).filter(|host| fleet.load_of_host(host).placed > 0) {
        let status = call.api.scheduler.drain_status(fleet.clone(), host.id).await?;
        left.extend(status.into_iter().flat_map(|it| show::host_drain(&fleet, host.id, &it).left));
    }
    let snapshot = Arc::clone(&fleet);
    let (stopped, stored) = in_background(move || {
        let is_bound = |vm: &&ContainerVm| {
            matches!(vm.state, VmState::Created | VmState::Exited { .. } | VmState::Waiting { .. })
                && !snapshot.is_relocatable(vm)
                && vm.datastore.is_some_and(|delta| snapshot.clusters_at(delta).eq([id]))
        };
        (snapshot.containers().filter(is_bound).count(), stored_objects(&snapshot, id))
    })
    .await?;
    Ok(HttpResponse::Ok().json(ClusterDrainView {
        cell: show::cell_name(&fleet),
        cluster: cluster.name.clone(),
        draining: cluster.drain.is_some(),
        left,
        stopped: u32::try_from(stopped).unwrap_or(u32::MAX),
        stored,
    }))
}

fn stored_objects(fleet: &Fleet, cluster: ClusterId) -> Vec<LeavingStorageView> {
    let view = |(object, step)| {
        let (kind, owner, name) = match object {
            StoredObject::ContainerVm(id) => {
                fleet.container(id).map(|vm| ("container-vm", vm.endpoint(), vm.name.clone()))
            }
            StoredObject::Volume(id) => {
                fleet.volume(id).map(|it| ("volume", it.endpoint(), it.name.clone()))
            }
            StoredObject::Image(owner, id) => fleet.image(owner, id).map(|image| {
                (
                    "image",
                    owner,
                    image.references.first().cloned().unwrap_or_else(|| id.to_string()),
                )
            }),
        }?;
        let (state, why) = match step {
            EvacuationStep::UnderWay | EvacuationStep::CopyImage(_) => (LeavingState::Moving, None),
            EvacuationStep::Start(_) | EvacuationStep::Later => (LeavingState::Waiting, None),
            EvacuationStep::Failed(why) => (LeavingState::Failed, Some(why)),
            EvacuationStep::Held(why) => (LeavingState::Held, Some(why)),
        };
        let name = format!("{}/{name}", show::endpoint_name(fleet, owner));
        Some(LeavingStorageView { kind: kind.to_owned(), name, state, why })
    };
    plan_evacuation(fleet, cluster, berth_api_operations::clock::now())
        .into_iter()
        .filter_map(view)
        .collect()
}
