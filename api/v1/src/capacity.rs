//! Counts how many more identical placement requests would fit, both now and after any one host
//! fails.

use super::call::Call;
use super::errors::{Problem, ProblemKind};
use super::operation::{Body, Content, HttpMethod, Operation, ResponseSpec, handler, schema_of};
use super::parameter::{Parameter, ParameterType};
use super::request::reading;
use super::revision::revision;
use super::what_if::run_query;
use super::{host_selector, lookup, resolve, show};
use actix_web::HttpResponse;
use berth_api_operations::access::RequiredAccess;
use berth_model::Access;
use berth_model::view::{AfterLossView, CapacityRequest, CapacityView, ClusterCapacityView};
use berth_scheduler::WhatIfQuery;
use berth_scheduler_core::whatif::{CapacityScope, WhatIfResult as Found};
use std::sync::Arc;

const COUNT_MAX_DEFAULT: u64 = 100_000;

pub const OPERATIONS: &[Operation] = &[Operation {
    verb: HttpMethod::Post,
    path: "/v1/capacity",
    id: "askCapacity",
    needs: RequiredAccess::Cell(Access::Viewer),
    tag: "capacity",
    summary: "Count how many more identical requests fit, now and after any one host fails.",
    parameters: &[&[
        Parameter::query(
            "exact",
            ParameterType::Truth,
            "Simulate the loss of every host. In a large cell, this can take minutes.",
        ),
        host_selector::several(
            "host",
            "Count placements on the hosts of these selectors, one host after another.",
        ),
        host_selector::several(
            "lose",
            "Simulate the loss of all hosts of these selectors, instead of the worst single host.",
        ),
    ]],
    body: Some(Body {
        schema: schema_of::<CapacityRequest>,
        required: true,
        example: r#"{"request": {"demand": {"cpu_millis": 500, "memory_bytes": 268435456}},
                     "most": 1000}"#,
    }),
    answers: &[ResponseSpec {
        status: 200,
        summary: "The counts.",
        content: &[Content::Json(schema_of::<CapacityView>)],
        etag: false,
    }],
    problems: &[ProblemKind::NotFound, ProblemKind::Contradiction],
    links: &[],
    handler: handler!(ask),
}];

async fn ask(call: Call) -> Result<HttpResponse, Problem> {
    let body: CapacityRequest = call.body()?;
    let reading = reading(&call).await?;
    let fleet = &reading.fleet;
    let endpoint = lookup::owner(fleet, body.endpoint.as_deref())?;
    let placement = Arc::new(resolve::placement(fleet, endpoint, body.request)?);
    let most = body.most.unwrap_or(COUNT_MAX_DEFAULT);
    let hosts = |name| host_selector::in_query(&call, fleet, name).map(Option::unwrap_or_default);
    let scope = CapacityScope { on: hosts("host")?, lose: hosts("lose")? };
    if placement.demand.host.is_some() && !scope.on.is_empty() {
        return Err(Problem::contradiction(
            "request.demand.host",
            "cannot be combined with the parameter `host`; omit one",
        ));
    }
    let lost = call.text("lose").map(|_| Vec::from_iter(call.all("lose")).join(" "));
    let query = WhatIfQuery::CapacityOf { endpoint, spec: placement, max: most, scope };
    let Found::Capacity(found) = run_query(&call, query).await? else {
        return Err(Problem::new(
            ProblemKind::Internal,
            "the scheduler returned the wrong kind of result",
        ));
    };
    let clusters = found.clusters.iter().map(|(cluster, now)| ClusterCapacityView {
        cluster: show::cluster_name(fleet, *cluster),
        now: *now,
    });
    let after_loss = found.after_loss.map(|loss| AfterLossView {
        host: lost.unwrap_or_else(|| show::host_name(fleet, loss.host)),
        fit: loss.fit,
        homeless: loss.homeless,
        tried: loss.tried,
        exact: loss.exact,
    });
    let view = CapacityView {
        cell: show::cell_name(fleet),
        revision: revision(fleet, found.revision_index),
        most,
        now: found.now,
        clusters: clusters.collect(),
        after_loss,
    };
    Ok(HttpResponse::Ok().json(view))
}
