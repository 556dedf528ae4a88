//! The balancing plan for the whole cell, and a cluster's settings for it.
//!
//! A request starts the moves that the limits allow now. It neither waits for them nor stores the rest.

use super::started_numbers;
use crate::api::newest;
use crate::call::Call;
use crate::clusters::ONE;
use crate::errors::{Problem, ProblemKind, gone};
use crate::operation::{Body, Content, HttpMethod, Operation, ResponseSpec, handler, schema_of};
use crate::parameter::{Parameter, READ, WRITE};
use crate::policies::set_cell_balancing;
use crate::request::{WriteRequest, read_response, reading, write_response};
use crate::revision::revision;
use crate::{lookup, show};
use actix_web::HttpResponse;
use actix_web::http::StatusCode;
use berth_api_operations::access::RequiredAccess;
use berth_model::view::{
    CellBalancingView, CellPlanView, PlannedMoveKind, PlannedMoveView, bounds,
};
use berth_model::{Access, CommandBody, EndpointId};
use berth_scheduler::Fleet;
use berth_scheduler_core::mobility::{PlannedMove, Route};

/// Number of refused moves after which a request tries no further one.
const REFUSALS_MAX: usize = 16;

const PLAN: ResponseSpec = ResponseSpec {
    status: 200,
    summary: "The moves, each with its reason, cost and gain.",
    content: &[Content::Json(schema_of::<CellPlanView>)],
    etag: false,
};

const CLUSTER: Parameter =
    Parameter::path("cluster", bounds::NAME, "Name or id of a cluster.", "main");

pub const OPERATIONS: &[Operation] = &[
    Operation {
        verb: HttpMethod::Get,
        path: "/v1/balance",
        id: "getCellPlan",
        needs: RequiredAccess::Cell(Access::Viewer),
        tag: "migrations",
        summary: "Get the moves that would balance the cell's clusters, datastores and hosts.",
        parameters: &[],
        body: None,
        answers: &[PLAN],
        problems: &[],
        links: &[],
        handler: handler!(get),
    },
    Operation {
        verb: HttpMethod::Post,
        path: "/v1/balance",
        id: "balanceCell",
        needs: RequiredAccess::Cell(Access::Operator),
        tag: "migrations",
        summary: "Start as many moves of the cell's plan as the limits allow.",
        parameters: &[WRITE],
        body: None,
        answers: &[PLAN],
        problems: &[ProblemKind::Conflict, ProblemKind::LowSpace],
        links: &[],
        handler: handler!(apply),
    },
    Operation {
        verb: HttpMethod::Get,
        path: "/v1/clusters/{cluster}/cell-balancing",
        id: "getCellBalancing",
        needs: RequiredAccess::Cell(Access::Viewer),
        tag: "clusters",
        summary: "Get the cluster's settings for balancing between clusters and datastores.",
        parameters: &[&[CLUSTER], READ],
        body: None,
        answers: &[ResponseSpec {
            status: 200,
            summary: "The settings, as a body for `PUT`.",
            content: &[Content::Json(schema_of::<CellBalancingView>)],
            etag: true,
        }],
        problems: &[],
        links: &[],
        handler: handler!(get_settings),
    },
    Operation {
        verb: HttpMethod::Put,
        path: "/v1/clusters/{cluster}/cell-balancing",
        id: "putCellBalancing",
        needs: RequiredAccess::Cell(Access::Admin),
        tag: "clusters",
        summary: "Replace the cluster's settings for balancing between clusters and between datastores.",
        parameters: &[&[CLUSTER], WRITE],
        body: Some(Body { schema: schema_of::<CellBalancingView>, required: true, example: "{}" }),
        answers: &[ONE],
        problems: &[ProblemKind::Conflict, ProblemKind::LowSpace],
        links: &[],
        handler: handler!(put_settings),
    },
];

async fn get(call: Call) -> Result<HttpResponse, Problem> {
    Ok(HttpResponse::Ok().json(call.unless_client_leaves(plan(&call)).await?.0))
}

async fn apply(call: Call) -> Result<HttpResponse, Problem> {
    let write = WriteRequest::read(&call);
    let (mut view, commands) = plan(&call).await?;
    let (mut started, mut refused) = (0, 0);
    if write.has_done(&newest(&call.api), "move 0") {
        return Ok(HttpResponse::Ok().json(view));
    }
    for (command, one) in commands.into_iter().zip(&mut view.moves) {
        match write.submit(&call.api, EndpointId::SYSTEM, &format!("move {started}"), command).await
        {
            Ok(accepted) => {
                (one.started, one.migrations) = (true, started_numbers(&accepted));
                started += 1;
            }
            // A status of 429 or above reports a problem of the whole cell.
            Err(problem) if problem.kind.status() >= ProblemKind::TooMany.status() => {
                return Err(problem);
            }
            Err(problem) => {
                (one.refused, refused) = (Some(problem.detail), refused + 1);
                if refused == REFUSALS_MAX {
                    break;
                }
            }
        }
    }
    Ok(HttpResponse::Ok().json(view))
}

async fn plan(call: &Call) -> Result<(CellPlanView, Vec<CommandBody>), Problem> {
    let fleet = reading(call).await?.fleet;
    let _permit = call.api.query_permit().await?;
    let plan = call.api.scheduler.cell_plan(fleet.clone()).await?;
    let moves = plan.iter().map(|one| planned_move(&fleet, one)).collect();
    let view = CellPlanView {
        cell: show::cell_name(&fleet),
        revision: revision(&fleet, fleet.index()),
        moves,
    };
    Ok((view, plan.into_iter().map(|one| one.command).collect()))
}

fn planned_move(fleet: &Fleet, one: &PlannedMove) -> PlannedMoveView {
    let qualified = |owner, name: &str| format!("{}/{name}", show::endpoint_name(fleet, owner));
    let vm = |id| fleet.container(id).map(|vm| qualified(vm.endpoint(), &vm.name));
    let datastores = |ends: [_; 2]| ends.map(|id| show::datastore_name(fleet, id));
    let (kind, name, [from, to]) = match one.route {
        Route::Clusters { container, from, to } => (
            PlannedMoveKind::Cluster,
            vm(container),
            [from, to].map(|id| show::cluster_name(fleet, id)),
        ),
        Route::Hosts { container, from, to } => {
            (PlannedMoveKind::Host, vm(container), [from, to].map(|id| show::host_name(fleet, id)))
        }
        Route::DeltaDisk { container, from, to } => {
            (PlannedMoveKind::DeltaDisk, vm(container), datastores([from, to]))
        }
        Route::Volume { volume, from, to } => {
            let name = fleet.volume(volume).map(|it| qualified(it.endpoint(), &it.name));
            (PlannedMoveKind::Volume, name, datastores([from, to]))
        }
    };
    PlannedMoveView {
        kind,
        name: name.unwrap_or_default(),
        from,
        to,
        reason: one.reason.clone(),
        bytes: one.cost.0,
        load_before_millionths: one.load[0],
        load_after_millionths: one.load[1],
        started: false,
        migrations: Vec::new(),
        refused: None,
    }
}

async fn put_settings(call: Call) -> Result<HttpResponse, Problem> {
    let write = WriteRequest::read(&call);
    let settings: CellBalancingView = call.body()?;
    let cluster = lookup::cluster(&reading(&call).await?.fleet, call.path("cluster"))?.id;
    write
        .submit(
            &call.api,
            EndpointId::SYSTEM,
            "set cell balancing",
            set_cell_balancing(cluster, settings),
        )
        .await?;
    let fleet = newest(&call.api);
    let view = show::cluster(&fleet, fleet.cluster(cluster).ok_or_else(|| gone("cluster"))?);
    Ok(write_response(StatusCode::OK, &revision(&fleet, fleet.index()).0, &view))
}

async fn get_settings(call: Call) -> Result<HttpResponse, Problem> {
    let reading = reading(&call).await?;
    let fleet = &reading.fleet;
    let view = show::cluster(fleet, lookup::cluster(fleet, call.path("cluster"))?).cell_balancing;
    Ok(read_response(&call, &reading, &revision(fleet, fleet.index()).0, &view))
}
