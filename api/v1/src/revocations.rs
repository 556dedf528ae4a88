//! Certificate revocation. Every process of the cell rejects a revoked certificate.

use super::api::newest;
use super::call::Call;
use super::errors::{Problem, ProblemKind};
use super::operation::{Body, Content, HttpMethod, Operation, ResponseSpec, handler, schema_of};
use super::parameter::WRITE;
use super::request::{WriteRequest, reading};
use super::users::SHARED_ADVICE;
use actix_web::HttpResponse;
use berth_api_operations::access::RequiredAccess;
use berth_model::auth::certificate::{CertificateSubject, Revocation};
use berth_model::command::CommandBody;
use berth_model::view::{
    CertifiedRole, MonitorRevocationView, RevocationRequest, RevocationView, RevocationsView,
    WithWarning,
};
use berth_model::{Access, EndpointId, HostId, Timestamp};
use berth_scheduler::Fleet;
use berth_scheduler_core::fleet::ENDPOINT_CERTIFIED_MS;
use berth_wire::pki::ISSUED_DAYS;
use berth_wire::tls::Role;

/// Maximum lifetime of a certificate, plus one day because a new certificate is backdated by a day.
const LONGEST_MS: u64 = (ISSUED_DAYS as u64 + 1) * 24 * 60 * 60 * 1000;
// The revocation of a removed endpoint or user must outlast every certificate.
const _: () = assert!(ENDPOINT_CERTIFIED_MS >= LONGEST_MS);

pub const OPERATIONS: &[Operation] = &[
    Operation {
        verb: HttpMethod::Get,
        path: "/v1/revocations",
        id: "listRevocations",
        needs: RequiredAccess::Cell(Access::Admin),
        tag: "revocations",
        summary: "List certificate revocations.",
        parameters: &[],
        body: None,
        answers: &[ResponseSpec {
            status: 200,
            summary: "The revocations, by certificate subject.",
            content: &[Content::Json(schema_of::<RevocationsView>)],
            etag: false,
        }],
        problems: &[],
        links: &[],
        handler: handler!(list),
    },
    Operation {
        verb: HttpMethod::Post,
        path: "/v1/revocations",
        id: "revokeCertificates",
        needs: RequiredAccess::Cell(Access::Admin),
        tag: "revocations",
        summary: "Revoke a subject's certificates issued up to a given time, by default now.",
        parameters: &[WRITE],
        body: Some(Body {
            schema: schema_of::<RevocationRequest>,
            required: true,
            example: r#"{"role": "client", "id": "mallory"}"#,
        }),
        answers: &[ResponseSpec {
            status: 200,
            summary: "The certificates are revoked. Certificates issued later are valid.",
            content: &[Content::Json(schema_of::<WithWarning<RevocationView>>)],
            etag: false,
        }],
        problems: &[
            ProblemKind::NotFound,
            ProblemKind::Contradiction,
            ProblemKind::InUse,
            ProblemKind::Unconfirmed,
        ],
        links: &[],
        handler: handler!(revoke),
    },
];

async fn list(call: Call) -> Result<HttpResponse, Problem> {
    let reading = reading(&call).await?;
    let fleet = &reading.fleet;
    let cell = fleet.cell().map(|cell| cell.to_string()).unwrap_or_default();
    let active = fleet.revocations().iter().filter(|(_, it)| it.ends > fleet.time());
    let items =
        active.clone().filter_map(|(holder, revocation)| show(holder, revocation)).collect();
    let monitors = active.filter_map(|(holder, one)| revocation(holder, one)).collect();
    Ok(HttpResponse::Ok().json(RevocationsView { cell, items, monitors }))
}

async fn revoke(call: Call) -> Result<HttpResponse, Problem> {
    let RevocationRequest { role, id, issued_until_ms } = call.body()?;
    check(role, &id, &reading(&call).await?.fleet)?;
    let holder = CertificateSubject::new(tls_role(role).as_str(), id);
    let revocation = submit(&call, &holder, issued_until_ms).await?;
    Ok(HttpResponse::Ok().json(with_warning(&call, &holder, show(&holder, &revocation))))
}

/// Adds a warning if the revocation of `subject` matches nothing known.
pub(super) fn with_warning<T>(
    call: &Call,
    subject: &CertificateSubject,
    result: T,
) -> WithWarning<T> {
    let (fleet, members) = (newest(&call.api), call.api.scheduler.members().borrow().clone());
    let is_known = match subject.role.as_str() {
        "scheduler" => subject
            .id
            .parse()
            .is_ok_and(|id| members.contains(id) || members.removed.contains_key(&id)),
        "node" | "keeper" | "switch" => subject.id.parse().is_ok_and(|id| fleet.host(id).is_some()),
        "endpoint" => true,

        _ => fleet.certificates_of(subject).next().is_some(),
    };
    let advice =
        if subject.user().is_some() { format!(". {SHARED_ADVICE}") } else { String::new() };
    let warning = (!is_known).then(|| format!(
        "no known certificate matches {subject}; check the name. The revocation is stored, and covers a certificate \
         that the cell has not seen{advice}"
    ));
    WithWarning { result, warning }
}

pub(super) fn command(holder: CertificateSubject, until_ms: Option<u64>) -> CommandBody {
    CommandBody::RevokeCertificates {
        holder,
        until: until_ms.map(Timestamp),
        longest_ms: LONGEST_MS,
    }
}

pub(super) async fn submit(
    call: &Call,
    holder: &CertificateSubject,
    issued_until_ms: Option<u64>,
) -> Result<Revocation, Problem> {
    let write = WriteRequest::read(call);
    write.names(&holder.to_string());
    let body = command(holder.clone(), issued_until_ms);
    write.submit(&call.api, EndpointId::SYSTEM, "revoke certificates", body).await?;
    tracing::info!(%holder, by = %write.principal, "certificates were revoked");
    let fleet = newest(&call.api);
    let stored = fleet.revocations().get(holder).copied();
    stored.ok_or_else(|| Problem::not_found("the revocation has already expired"))
}

/// Rejects an `id` that no certificate of `role` could have. In a revocation, such an id is a typo,
/// and accepting it would leave the intended certificate valid.
pub(super) fn check(role: CertifiedRole, id: &str, fleet: &Fleet) -> Result<(), Problem> {
    let invalid = |detail: &str| Err(Problem::new(ProblemKind::Contradiction, detail).at("id"));
    match role {
        CertifiedRole::Endpoint if fleet.endpoint_named(id).is_none() => {
            Err(Problem::not_found(format!("no endpoint named `{id}`")))
        }
        CertifiedRole::Scheduler if id.parse::<u64>().is_err() => {
            invalid("id: a scheduler's id is its replica number")
        }
        CertifiedRole::Node | CertifiedRole::Keeper | CertifiedRole::Switch
            if id.parse::<HostId>().is_err() =>
        {
            invalid("id: a node, keeper or switch has the id of its host, host-…")
        }
        CertifiedRole::Scheduler
        | CertifiedRole::Node
        | CertifiedRole::Keeper
        | CertifiedRole::Switch
        | CertifiedRole::Client
        | CertifiedRole::Endpoint => Ok(()),
    }
}

pub(super) const fn tls_role(role: CertifiedRole) -> Role {
    match role {
        CertifiedRole::Scheduler => Role::Scheduler,
        CertifiedRole::Node => Role::Node,
        CertifiedRole::Keeper => Role::Keeper,
        CertifiedRole::Switch => Role::Switch,
        CertifiedRole::Client => Role::Client,
        CertifiedRole::Endpoint => Role::Endpoint,
    }
}

/// Returns `None` for monitors, which are listed separately, and for a role that this build does
/// not know.
fn show(holder: &CertificateSubject, revocation: &Revocation) -> Option<RevocationView> {
    let roles = [
        CertifiedRole::Scheduler,
        CertifiedRole::Node,
        CertifiedRole::Keeper,
        CertifiedRole::Switch,
        CertifiedRole::Client,
        CertifiedRole::Endpoint,
    ];
    let role = roles.into_iter().find(|role| tls_role(*role).as_str() == holder.role)?;
    Some(RevocationView {
        role,
        id: holder.id.clone(),
        issued_until_ms: revocation.at.0,
        ends_at_ms: revocation.ends.0,
    })
}

/// Returns the view of a monitor's revocation, or `None` if `holder` is not a monitor.
pub fn revocation(holder: &CertificateSubject, one: &Revocation) -> Option<MonitorRevocationView> {
    (holder.role == Role::Monitor.as_str()).then(|| MonitorRevocationView {
        id: holder.id.clone(),
        issued_until_ms: one.at.0,
        ends_at_ms: one.ends.0,
    })
}
