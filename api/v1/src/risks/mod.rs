//! Risks, the protection of single workloads, and previews of planned operations.

pub mod assessor;
mod grouping;
mod preview;
mod texts;
mod workload;

pub use grouping::Risks;

use super::api::in_background;
use super::call::Call;
use super::container_vms::container;
use super::errors::{Problem, ProblemKind};
use super::machines::Schedulers;
use super::operation::{Body, Content, HttpMethod, Operation, ResponseSpec, handler, schema_of};
use super::parameter::{CONSISTENCY, WRITE};
use super::request::{WriteRequest, reading, with_freshness};
use super::{services, show};
use actix_web::HttpResponse;
use berth_api_operations::access::RequiredAccess;
use berth_model::protection::ProtectionCommand;
use berth_model::view::{PreviewRequest, PreviewView, ProtectionView, RiskAcceptance, RisksView};
use berth_model::{Access, CommandBody, EndpointId};
use berth_scheduler::Fleet;
use preview::preview_operation;
use std::sync::Arc;
use workload::{of_container_vm, of_service};

const PROTECTION: Operation = Operation {
    verb: HttpMethod::Get,
    path: "/v1/container-vms/{container}/protection",
    id: "getContainerVmProtection",
    needs: RequiredAccess::Endpoint(Access::Viewer),
    tag: "container-vms",
    summary: "Get the failures that a container VM would survive.",
    parameters: &[&[container("web-1"), CONSISTENCY]],
    body: None,
    answers: &[ResponseSpec {
        status: 200,
        summary: "The protection.",
        content: &[Content::Json(schema_of::<ProtectionView>)],
        etag: false,
    }],
    problems: &[ProblemKind::NotFound, ProblemKind::Ambiguous, ProblemKind::Conflict],
    links: &[],
    handler: handler!(of_container_vm),
};

pub const OPERATIONS: &[Operation] = &[
    PROTECTION,
    Operation {
        path: "/v1/services/{service}/protection",
        id: "getServiceProtection",
        tag: "services",
        summary: "Get the failures that a service would survive.",
        parameters: &[&[services::SERVICE, CONSISTENCY]],
        handler: handler!(of_service),
        ..PROTECTION
    },
    Operation {
        path: "/v1/risks",
        id: "listRisks",
        tag: "cell",
        summary: "List the risks, by cause. A tenant sees those of its own objects.",
        parameters: &[&[CONSISTENCY]],
        answers: &[ResponseSpec {
            status: 200,
            summary: "The risks.",
            content: &[Content::Json(schema_of::<RisksView>)],
            etag: false,
        }],
        problems: &[ProblemKind::Conflict],
        handler: handler!(list),
        ..PROTECTION
    },
    Operation {
        verb: HttpMethod::Post,
        path: "/v1/risks/acceptance",
        id: "acceptRisk",
        needs: RequiredAccess::Cell(Access::Operator),
        tag: "cell",
        summary: "Accept a risk, so that it raises no alert, or reopen it.",
        parameters: &[WRITE],
        body: Some(Body {
            schema: schema_of::<RiskAcceptance>,
            required: true,
            example: r#"{"id": "no-cell-backups", "accepted": true}"#,
        }),
        answers: &[ResponseSpec {
            status: 200,
            summary: "The stored acceptance.",
            content: &[Content::Json(schema_of::<RiskAcceptance>)],
            etag: false,
        }],
        problems: &[ProblemKind::NotFound, ProblemKind::Conflict, ProblemKind::Contradiction],
        links: &[],
        handler: handler!(accept),
    },
    Operation {
        verb: HttpMethod::Post,
        path: "/v1/previews",
        id: "previewOperation",
        needs: RequiredAccess::Cell(Access::Viewer),
        tag: "capacity",
        summary: "Simulate a drain, shutdown, maintenance, migration or balancing plan, and list the risks that it would add.",
        parameters: &[],
        body: Some(Body {
            schema: schema_of::<PreviewRequest>,
            required: true,
            example: r#"{"kind": "drain", "hosts": ["host-1"]}"#,
        }),
        answers: &[ResponseSpec {
            status: 200,
            summary: "The moves and the new risks.",
            content: &[Content::Json(schema_of::<PreviewView>)],
            etag: false,
        }],
        problems: &[ProblemKind::NotFound, ProblemKind::Conflict, ProblemKind::Contradiction],
        links: &[],
        handler: handler!(preview_operation),
    },
];

async fn list(call: Call) -> Result<HttpResponse, Problem> {
    let reading = reading(&call).await?;
    let view = current(&call, reading.fleet.clone()).await?;
    Ok(with_freshness(HttpResponse::Ok().json(view), &reading))
}

async fn current(call: &Call, fleet: Arc<Fleet>) -> Result<RisksView, Problem> {
    let assessment = call.api.assessor.current(&fleet).await?;
    let (api, tenant) = (call.api.clone(), call.caller.endpoint);
    let group = if tenant.is_none() { crate::replicas::status(&api).await } else { None };
    in_background(move || {
        let mut risks = assessment.risks.clone();
        if tenant.is_none() {
            risks.follow_policies(&assessment.fleet, &fleet);
            risks.add_cell(&fleet, &Schedulers { group, reports: api.scheduler.reports(&fleet) });
        }
        let items = risks.views(&fleet, tenant);
        RisksView { cell: show::cell_name(&fleet), assessed_at_ms: assessment.began_at.0, items }
    })
    .await
}

async fn accept(call: Call) -> Result<HttpResponse, Problem> {
    const STEP: &str = "accept risk";
    let (write, fleet) = (WriteRequest::read(&call), reading(&call).await?.fleet);
    let body: RiskAcceptance = call.body()?;
    let RiskAcceptance { id, accepted } = body.clone();
    write.names(&id);
    if !fleet.is_risk_accepted(&id)
        && !write.has_done(&fleet, STEP)
        && current(&call, fleet).await?.items.iter().all(|it| it.id != id)
    {
        return Err(Problem::not_found(format!("there is no risk `{id}`; see `berth get risks`")));
    }
    let command = CommandBody::Protection(Box::new(ProtectionCommand::AcceptRisk { id, accepted }));
    write.submit(&call.api, EndpointId::SYSTEM, STEP, command).await?;
    Ok(HttpResponse::Ok().json(body))
}
