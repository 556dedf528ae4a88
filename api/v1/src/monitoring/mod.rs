//! Prometheus service discovery, and the certificates with which Prometheus authenticates.
//!
//! A monitor (a metrics collector) has a certificate and not a token, because nodes can verify only
//! certificates. Monitor certificates have their own operations, so that existing clients never see
//! a new `CertifiedRole` value.

pub mod gauges;
mod targets;

use super::api::{Api, in_background, newest};
use super::call::Call;
use super::errors::{Problem, ProblemKind};
use super::operation::{Body, Content, HttpMethod, Operation, ResponseSpec, handler, schema_of};
use super::revocations;
use super::revocations::revocation;
use actix_web::HttpResponse;
use berth_api_operations::access::{self, Caller, Claim, RequiredAccess};
use berth_model::auth::certificate::{Certificate, CertificateSubject};
use berth_model::view::WithWarning;
use berth_model::view::{
    CertificateView, MonitorCertificateRequest, MonitorRevocationRequest, MonitorRevocationView,
    TargetGroupView,
};
use berth_model::{Access, Timestamp};
use berth_scheduler::Consistency;
use berth_wire::tls::{Identity, Peer, Role};

pub const OPERATIONS: &[Operation] = &[
    Operation {
        verb: HttpMethod::Get,
        path: "/v1/prometheus/targets",
        id: "listPrometheusTargets",
        needs: RequiredAccess::Cell(Access::Viewer),
        tag: "monitoring",
        summary: "List the metrics addresses of all schedulers and nodes, for Prometheus's HTTP service \
                  discovery. Works without a leader.",
        parameters: &[],
        body: None,
        answers: &[ResponseSpec {
            status: 200,
            summary: "One group for each process.",
            content: &[Content::Json(schema_of::<Vec<TargetGroupView>>)],
            etag: false,
        }],
        problems: &[ProblemKind::NoLeader],
        links: &[],
        handler: handler!(list_targets),
    },
    Operation {
        verb: HttpMethod::Post,
        path: "/v1/monitors/certificates",
        id: "issueMonitorCertificate",
        needs: RequiredAccess::Cell(Access::Admin),
        tag: "monitoring",
        summary: "Issue a certificate that can read only metrics and service discovery.",
        parameters: &[],
        body: Some(Body {
            schema: schema_of::<MonitorCertificateRequest>,
            required: true,
            example: include_str!("certificate_example.json"),
        }),
        answers: &[ResponseSpec {
            status: 200,
            summary: "The certificate.",
            content: &[Content::Json(schema_of::<CertificateView>)],
            etag: false,
        }],
        problems: &[ProblemKind::Contradiction, ProblemKind::NotSupported],
        links: &[],
        handler: handler!(issue),
    },
    Operation {
        verb: HttpMethod::Post,
        path: "/v1/monitors/revocations",
        id: "revokeMonitorCertificates",
        needs: RequiredAccess::Cell(Access::Admin),
        tag: "monitoring",
        summary: "Revoke the certificates of a monitor.",
        parameters: &[super::parameter::WRITE],
        body: Some(Body {
            schema: schema_of::<MonitorRevocationRequest>,
            required: true,
            example: r#"{"id": "retired"}"#,
        }),
        answers: &[ResponseSpec {
            status: 200,
            summary: "The revocation.",
            content: &[Content::Json(schema_of::<WithWarning<MonitorRevocationView>>)],
            etag: false,
        }],
        problems: &[ProblemKind::NotFound, ProblemKind::Conflict, ProblemKind::InUse],
        links: &[],
        handler: handler!(revoke),
    },
];

/// Checks that a monitor's certificate is not revoked. Uses a stale read, because monitoring must
/// work without a leader.
pub async fn identify(peer: &Peer, api: &Api) -> Result<Caller, Problem> {
    let holder = CertificateSubject::new(Role::Monitor.as_str(), peer.identity.id.as_str());
    let claim = Claim::Admin(Certificate { holder, issued_at: Timestamp(peer.issued_at_ms) });
    let caller = access::identify(&api.scheduler, claim, Consistency::Stale).await?;
    Ok(Caller { access: Access::Viewer, ..caller })
}

pub fn authorize(operation: &str) -> Result<(), Problem> {
    if matches!(operation, "getMetrics" | "listPrometheusTargets") {
        return Ok(());
    }
    let detail = "a monitor may read only /metrics and /v1/prometheus/targets; use a token";
    Err(Problem::new(ProblemKind::Forbidden, detail))
}

async fn list_targets(call: Call) -> Result<HttpResponse, Problem> {
    let fleet = newest(&call.api);
    // Fail if this replica has no state yet, because an empty target list would make Prometheus
    // drop its existing targets.
    if fleet.cell().is_none() {
        return Err(Problem::new(ProblemKind::NoLeader, "this replica has no state yet"));
    }
    Ok(HttpResponse::Ok().json(in_background(move || targets::all(&fleet)).await?))
}

async fn issue(call: Call) -> Result<HttpResponse, Problem> {
    let MonitorCertificateRequest { id, signing_request } = call.body()?;
    let identity = Identity::new(call.api.tls.identity().cell.clone(), Role::Monitor, id);
    if !call.caller.is_still_valid(&super::request::reading(&call).await?.fleet) {
        return Err(access::Denied::Revoked.into());
    }
    crate::signing::sign(&call, identity, None, signing_request).await
}

async fn revoke(call: Call) -> Result<HttpResponse, Problem> {
    let MonitorRevocationRequest { id, issued_until_ms } = call.body()?;
    let holder = CertificateSubject::new(Role::Monitor.as_str(), id);
    let stored = revocations::submit(&call, &holder, issued_until_ms).await?;
    Ok(HttpResponse::Ok().json(revocations::with_warning(
        &call,
        &holder,
        revocation(&holder, &stored),
    )))
}
