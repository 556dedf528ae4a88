//! Probes: liveness, readiness and metrics.

use super::call::Call;
use super::errors::{Problem, ProblemKind};
use super::operation::{Content, HttpMethod, Operation, ResponseSpec, handler, schema_of};
use crate::machines::Schedulers;
use actix_web::HttpResponse;
use berth_api_operations::access::RequiredAccess;
use berth_model::Access;
use berth_model::view::ReadinessView;

/// Maximum number of committed but unapplied commands at which a replica still counts as ready.
const LAG_MAX: u64 = 10_000;

pub const OPERATIONS: &[Operation] = &[
    Operation {
        verb: HttpMethod::Get,
        path: "/healthz",
        id: "getHealth",
        needs: RequiredAccess::Nothing,
        tag: "probes",
        summary: "Check that the process is alive.",
        parameters: &[],
        body: None,
        answers: &[ResponseSpec {
            status: 200,
            summary: "The process is alive.",
            content: &[Content::Text("text/plain")],
            etag: false,
        }],
        problems: &[],
        links: &[],
        handler: handler!(alive),
    },
    Operation {
        verb: HttpMethod::Get,
        path: "/readyz",
        id: "getReadiness",
        needs: RequiredAccess::Nothing,
        tag: "probes",
        summary: "Check that the replica can serve: the cell exists, a leader is known, and the \
                  replica is up to date.",
        parameters: &[],
        body: None,
        answers: &[ResponseSpec {
            status: 200,
            summary: "The replica is ready.",
            content: &[Content::Json(schema_of::<ReadinessView>)],
            etag: false,
        }],
        problems: &[ProblemKind::NoLeader],
        links: &[],
        handler: handler!(ready),
    },
    Operation {
        verb: HttpMethod::Get,
        path: "/metrics",
        id: "getMetrics",
        needs: RequiredAccess::Cell(Access::Viewer),
        tag: "probes",
        summary: "Get the metrics of this process in Prometheus format.",
        parameters: &[],
        body: None,
        answers: &[ResponseSpec {
            status: 200,
            summary: "Metrics.",
            content: &[Content::Text("text/plain")],
            etag: false,
        }],
        problems: &[ProblemKind::Internal],
        links: &[],
        handler: handler!(metrics),
    },
];

async fn alive(_: Call) -> Result<HttpResponse, Problem> {
    Ok(HttpResponse::Ok().content_type("text/plain; charset=utf-8").body("ok\n"))
}

async fn ready(call: Call) -> Result<HttpResponse, Problem> {
    let status = call.api.scheduler.replica();
    let lag = status.commit.saturating_sub(status.applied);
    if !call.api.scheduler.is_ready() {
        let reason = match status.leader {
            None => "no leader is known",
            Some(_) => "the cell has not been created yet",
        };
        return Err(Problem::new(ProblemKind::NoLeader, reason));
    }
    if lag > LAG_MAX {
        let reason = format!("this replica has not applied {lag} committed commands yet");
        return Err(Problem::new(ProblemKind::NoLeader, reason));
    }
    Ok(HttpResponse::Ok().json(ReadinessView { ready: true, leader: status.leader, lag }))
}

/// Limits the delay of a scrape during which this replica loses the leadership.
const GROUP_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(1);

async fn metrics(call: Call) -> Result<HttpResponse, Problem> {
    let fleet = call.api.scheduler.replica().settled.then(|| super::api::newest(&call.api));
    let api = call.api.clone();
    let group = match fleet {
        Some(_) => {
            tokio::time::timeout(GROUP_TIMEOUT, crate::replicas::status(&api)).await.ok().flatten()
        }
        None => None,
    };
    let export = move || {
        let process_metrics = berth_metrics::exposition::text(&api.registry)?;
        let gauges = |fleet| {
            let mut risks =
                api.assessor.previous(&fleet).map(|it| it.risks.clone()).unwrap_or_default();
            risks.add_cell(&fleet, &Schedulers { group, reports: api.scheduler.reports(&fleet) });
            super::monitoring::gauges::text(&fleet, &risks)
        };
        let fleet_metrics = fleet.map(gauges).transpose()?;
        Ok::<_, berth_metrics::Error>(process_metrics + &fleet_metrics.unwrap_or_default())
    };
    let text = super::api::in_background(export)
        .await?
        .map_err(|error| Problem::new(ProblemKind::Internal, error.to_string()))?;
    Ok(HttpResponse::Ok().content_type(berth_metrics::exposition::CONTENT_TYPE).body(text))
}
