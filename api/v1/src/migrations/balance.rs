//! Computes balancing proposals for a cluster, and starts them at an operator's request.
//!
//! Proposals start in order, up to the first proposal that cannot start yet. The handler neither
//! waits for them nor stores the rest. A further request computes new proposals.

use super::started_numbers;
use crate::api::newest;
use crate::call::Call;
use crate::errors::{Problem, ProblemKind, gone};
use crate::operation::{Content, HttpMethod, Operation, ResponseSpec, handler, schema_of};
use crate::parameter::{Parameter, WRITE};
use crate::request::{WriteRequest, reading};
use crate::{lookup, show};
use actix_web::HttpResponse;
use berth_api_operations::access::RequiredAccess;
use berth_model::view::{AdviceView, bounds};
use berth_model::{Access, ClusterId, EndpointId};
use berth_scheduler_core::mobility::Advice;

const NAME: Parameter =
    Parameter::path("cluster", bounds::NAME, "Name or id of a cluster.", "main");

const ADVICE: ResponseSpec = ResponseSpec {
    status: 200,
    summary: "The proposed migrations with their reasons, and the resulting imbalance.",
    content: &[Content::Json(schema_of::<AdviceView>)],
    etag: false,
};

pub const OPERATIONS: &[Operation] = &[
    Operation {
        verb: HttpMethod::Get,
        path: "/v1/clusters/{cluster}/balance",
        id: "getAdvice",
        needs: RequiredAccess::Cell(Access::Viewer),
        tag: "migrations",
        summary: "Get balancing proposals, and the hosts that could be powered off.",
        parameters: &[&[NAME]],
        body: None,
        answers: &[ADVICE],
        problems: &[ProblemKind::Conflict],
        links: &[],
        handler: handler!(get),
    },
    Operation {
        verb: HttpMethod::Post,
        path: "/v1/clusters/{cluster}/balance",
        id: "balanceCluster",
        needs: RequiredAccess::Cell(Access::Operator),
        tag: "migrations",
        summary: "Start as many proposed migrations as the cluster's limits allow.",
        parameters: &[&[NAME], WRITE],
        body: None,
        answers: &[ADVICE],
        problems: &[ProblemKind::Conflict, ProblemKind::LowSpace],
        links: &[],
        handler: handler!(apply),
    },
];

async fn get(call: Call) -> Result<HttpResponse, Problem> {
    let (cluster, advice) = call.unless_client_leaves(advise(&call)).await?;
    Ok(HttpResponse::Ok().json(show::advice(&newest(&call.api), cluster, &advice)))
}

async fn apply(call: Call) -> Result<HttpResponse, Problem> {
    let write = WriteRequest::read(&call);
    let (cluster, advice) = advise(&call).await?;
    let fleet = newest(&call.api);
    if advice.goal != fleet.availability_policy(cluster).balancing.goal {
        let detail = "the cluster is balanced by use, and this scheduler has no measurements; send \
                      the request to the leader once it has collected some";
        return Err(Problem::new(ProblemKind::Conflict, detail));
    }
    let mut view = show::advice(&fleet, cluster, &advice);
    let step = |position: usize| format!("proposal {position}");
    if write.has_done(&fleet, &step(0)) {
        return Ok(HttpResponse::Ok().json(view));
    }
    for (position, (one, proposal_view)) in
        advice.proposals.iter().zip(&mut view.proposals).enumerate()
    {
        match write.submit(&call.api, EndpointId::SYSTEM, &step(position), one.command()).await {
            Ok(accepted) => proposal_view.begun = started_numbers(&accepted),
            // A status of 429 or above reports a problem of the whole cell, not of this proposed
            // migration, so fail the request.
            Err(problem) if problem.kind.status() >= ProblemKind::TooMany.status() => {
                return Err(problem);
            }
            Err(problem) => {
                proposal_view.refused = Some(problem.detail);
                break;
            }
        }
    }
    Ok(HttpResponse::Ok().json(view))
}

async fn advise(call: &Call) -> Result<(ClusterId, Advice), Problem> {
    let cluster = lookup::cluster(&reading(call).await?.fleet, call.path("cluster"))?.id;
    let _permit = call.api.query_permit().await?;
    Ok((cluster, call.api.scheduler.advice(cluster).await?.ok_or_else(|| gone("cluster"))?))
}
