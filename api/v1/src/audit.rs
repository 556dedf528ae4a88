//! The audit log in `/v1`: which requests are recorded, and the operation that reads the log.

use super::api::{Api, acquire_permit, newest};
use super::call::Call;
use super::errors::{Problem, ProblemKind};
use super::operation::{Content, HttpMethod, Operation, ResponseSpec, handler, schema_of};
use super::parameter::{Parameter, ParameterType, named};
use super::request::ConcernedEndpoint;
use super::{lookup, show};
use actix_web::HttpResponse;
use actix_web::http::StatusCode;
use actix_web::{HttpMessage, HttpRequest, ResponseError, web};
use berth_api_operations::access::RequiredAccess;
use berth_api_operations::audit::{AuditRecord, LateOutcome};
use berth_model::view::{NamedAuditEntry, NamedAuditView};
use berth_model::{Access, RequestId};
use percent_encoding::percent_decode_str;

const LIMIT_DEFAULT: u64 = 100;
const TEXT: ParameterType = ParameterType::Text { least: 1, most: 255, pattern: "^[!-~]+$" };
const RESULTS: &[&str] = &["ok", "denied", "throttled", "failed", "interrupted"];
/// Operations that use POST and change nothing. [`finish`] records a sign-in once its user is known.
const QUERIES: [&str; 6] = [
    "/v1/join/check",
    "/v1/what-if",
    "/v1/previews",
    "/v1/capacity",
    "/v1/sign-in/start",
    "/v1/sign-in",
];

pub const OPERATIONS: &[Operation] = &[Operation {
    verb: HttpMethod::Get,
    path: "/v1/audit",
    id: "listAuditEntries",
    needs: RequiredAccess::Endpoint(Access::Admin),
    tag: "tokens",
    summary: "List the newest entries of this replica's audit log.",
    parameters: &[&[
        named(
            "endpoint",
            "Filter by endpoint. A deleted endpoint is found by its name.",
            "default",
        ),
        Parameter::query(
            "principal",
            TEXT,
            "Filter by principal, by user, or by the name of a token.",
        ),
        Parameter::query("request_id", TEXT, "Filter by request id."),
        Parameter::query("result", ParameterType::Word(RESULTS), "Filter by result."),
        Parameter::query(
            "since_ms",
            ParameterType::Number { least: 0, most: 1 << 52 },
            "Return only entries from this time on.",
        ),
        Parameter::query(
            "until_ms",
            ParameterType::Number { least: 0, most: 1 << 52 },
            "Return only entries before this time.",
        ),
        Parameter::query(
            "limit",
            ParameterType::Number { least: 1, most: 10_000 },
            "The number of entries. Defaults to 100.",
        ),
    ]],
    body: None,
    answers: &[ResponseSpec {
        status: 200,
        summary: "The entries, oldest first.",
        content: &[Content::Json(schema_of::<NamedAuditView>)],
        etag: false,
    }],
    problems: &[ProblemKind::NotFound],
    links: &[],
    handler: handler!(list),
}];

async fn list(call: Call) -> Result<HttpResponse, Problem> {
    // Use this replica's local fleet state instead of a linearizable read, because the audit log
    // must be readable while the cell has no leader.
    let fleet = newest(&call.api);
    let log = call.api.shared.audit.clone();
    let log = log.ok_or_else(|| Problem::not_found("this replica keeps no audit log"))?;
    // Match a tenant's entries by endpoint id, so that the tenant cannot see the entries of an
    // earlier endpoint with the same name.
    let tenant_id = call.caller.endpoint.map(|_| lookup::asked_owner(&call, &fleet)).transpose()?;
    let tenant_id = tenant_id.map(|id| id.to_string());
    let [endpoint, principal, request, result] = ["endpoint", "principal", "request_id", "result"]
        .map(|name| call.text(name).map(str::to_owned));
    let times = call.number("since_ms").unwrap_or(0)..call.number("until_ms").unwrap_or(u64::MAX);
    let matches = move |NamedAuditEntry { entry, user }: &NamedAuditEntry| {
        times.contains(&entry.at_ms)
            && tenant_id.as_ref().is_none_or(|id| *id == entry.endpoint_id)
            && endpoint.as_ref().is_none_or(|it| *it == entry.endpoint || *it == entry.endpoint_id)
            && principal.as_ref().is_none_or(|it| {
                *it == entry.principal || [entry.token.as_ref(), user.as_ref()].contains(&Some(it))
            })
            && request.as_ref().is_none_or(|id| *id == entry.request_id)
            && result.as_ref().is_none_or(|result| *result == entry.result)
    };
    let limit = usize::try_from(call.number("limit").unwrap_or(LIMIT_DEFAULT)).unwrap_or(1);
    let permit = acquire_permit(
        &call.api.audit_reads[usize::from(call.caller.endpoint.is_some())],
        "the audit log is busy; try again later",
    )
    .await?;
    let replica = log.replica();
    let read = web::block(move || {
        let _permit = permit;
        log.newest_named(limit, matches)
    });
    let (items, more) = read.await.map_err(std::io::Error::other).flatten().map_err(|error| {
        tracing::error!(%error, "cannot read the audit log");
        Problem::new(ProblemKind::Internal, "this scheduler cannot read its audit log; see its log")
    })?;
    let members = call.api.scheduler.group().await.members.addresses.len();
    let replicas = u32::try_from(members).unwrap_or(u32::MAX);
    Ok(HttpResponse::Ok().json(NamedAuditView {
        cell: show::cell_name(&fleet),
        replica,
        replicas,
        items,
        more,
    }))
}

pub fn begin(api: &Api, operation: &Operation, request: &HttpRequest) -> AuditRecord {
    let id = request.extensions().get::<RequestId>().copied();
    let id = id.unwrap_or_else(|| RequestId::random(&mut rand::rng()));
    let (action, address) = ((operation.verb.name(), operation.path), request.peer_addr());
    let mut record = AuditRecord::begin(&api.shared, "v1", action, id, address.map(|it| it.ip()));
    request
        .match_info()
        .iter()
        .for_each(|(_, name)| record.add_object(&percent_decode_str(name).decode_utf8_lossy()));
    record
}

/// Returns true if an authorized request for `operation` is recorded in the audit log. Changes are
/// recorded. So are a backup, which copies the whole cell's state, an export, a terminal and a copy of files.
pub fn is_audited(operation: &Operation, request: &HttpRequest) -> bool {
    match operation.verb {
        HttpMethod::Get => {
            ["/v1/backup", "/v1/settings"].contains(&operation.path)
                || operation.needs == RequiredAccess::Endpoint(Access::Operator)
        }
        HttpMethod::Post | HttpMethod::Put | HttpMethod::Patch | HttpMethod::Delete => {
            !is_dry_run(request) && !QUERIES.contains(&operation.path)
        }
    }
}

pub fn is_dry_run(request: &HttpRequest) -> bool {
    let mut query = form_urlencoded::parse(request.query_string().as_bytes());
    query.any(|(name, value)| name == "dry_run" && value != "false")
}

/// Adds the endpoint named in an authorized request's path to the audit record. Called before the
/// handler runs, because the request may delete that endpoint.
pub fn note_endpoint(api: &Api, record: &mut AuditRecord, request: &HttpRequest) {
    let Some(name) = request.match_info().get("endpoint") else { return };
    let fleet = newest(api);
    if let Ok(endpoint) = lookup::endpoint(&fleet, name) {
        record.set_endpoint(&fleet, endpoint.id);
    }
}

/// The token in a request's body, and the state from before the request used it up.
pub(crate) struct BodyToken(
    pub berth_model::command::Principal,
    pub std::sync::Arc<berth_scheduler::Fleet>,
);

pub fn finish(
    api: &Api,
    mut record: AuditRecord,
    operation: &Operation,
    concerned: &ConcernedEndpoint,
    result: &Result<HttpResponse, Problem>,
) {
    if ["getSigning", "finishSignIn"].contains(&operation.id) && concerned.object.get().is_some() {
        record.audit(true);
    }
    record.add_object(concerned.object.get().map_or("", String::as_str));
    if let Some(endpoint) = concerned.endpoint.get() {
        record.set_endpoint(&newest(api), *endpoint);
    }
    let status = result.as_ref().map_or_else(ResponseError::status_code, HttpResponse::status);
    let location = result.as_ref().ok().and_then(|result| result.headers().get("location"));
    if let Some(created) = location.and_then(|path| path.to_str().ok()?.rsplit('/').next()) {
        record.add_object(created);
    }
    // Do not audit a placement request that reserved no capacity (status 200), because it changed
    // nothing.
    if operation.id == "createPlacements" && status == StatusCode::OK {
        record.audit(false);
    }
    let extensions = result.as_ref().ok().map(HttpResponse::extensions);
    match extensions.and_then(|it| it.get::<LateOutcome>().cloned()) {
        Some(outcome) => record.finish_later(status.as_u16(), outcome),
        None => record.finish(status.as_u16()),
    }
}
