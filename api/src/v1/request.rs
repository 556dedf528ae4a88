//! Request handling that all operations share: the caller, idempotency keys, command submission,
//! conditions and response headers.

use super::call::Call;
use super::errors::{Problem, ProblemKind};
use super::{Api, fields};
use crate::outcome::rejection_message;
use actix_web::http::header::{HeaderMap, HeaderName, HeaderValue};
use actix_web::{HttpMessage as _, HttpResponse};
use berth_model::command::{CommandBody, Condition, Principal};
use berth_model::event::Subject;
use berth_model::{EndpointId, IdempotencyKey, RequestId, Revision};
use berth_scheduler::{Accepted, Consistency, Fleet, Reading, Request, SubmitError};
use serde::Serialize;
use sha2::Digest as _;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// How long a command may take to be committed.
const SUBMIT_DEADLINE: Duration = Duration::from_secs(20);

/// The context of a write request: its caller, request id and idempotency key.
#[derive(Clone, Debug)]
pub struct WriteRequest {
    pub principal: Principal,
    pub request_id: RequestId,
    pub traceparent: Option<String>,
    /// What the client's idempotency key comes to, or a fresh draw.
    seed: [u8; 32],
    /// Whether the client sent a key.
    keyed: bool,
    concerned: ConcernedEndpoint,
}

/// In the extensions of a request: the first endpoint whose objects it changes, for the audit log.
#[derive(Clone, Debug, Default)]
pub struct ConcernedEndpoint(pub Arc<OnceLock<EndpointId>>);

impl WriteRequest {
    pub fn read(call: &Call) -> Self {
        let id = call.request.extensions().get::<RequestId>().copied();
        let request_id = id.unwrap_or_else(|| RequestId::random(&mut rand::rng()));
        let principal = call.caller.principal.clone();
        let traceparent = text(call.request.headers(), "traceparent")
            .filter(|text| text.len() <= 128)
            .map(str::to_owned);
        // Each tenant has its own keys. A header cannot contain the separator.
        let key = call.text("Idempotency-Key").map(|key| match call.caller.endpoint {
            Some(own) => format!("{own}\n{key}"),
            None => key.to_owned(),
        });
        let concerned = call.request.extensions().get().cloned().unwrap_or_default();
        Self { concerned, ..Self::with(principal, request_id, traceparent, key.as_deref()) }
    }

    /// Names the endpoint in the audit log. Submitting a command for an endpoint does that too.
    pub fn concerns(&self, endpoint: EndpointId) {
        if endpoint != EndpointId::SYSTEM {
            self.concerned.0.get_or_init(|| endpoint);
        }
    }

    fn with(
        principal: Principal,
        request_id: RequestId,
        traceparent: Option<String>,
        key: Option<&str>,
    ) -> Self {
        let seed = match key {
            None => sha2::Sha256::digest(request_id.as_bytes()).into(),
            Some(key) => sha2::Sha256::digest(key).into(),
        };
        Self {
            principal,
            request_id,
            traceparent,
            seed,
            keyed: key.is_some(),
            concerned: ConcernedEndpoint::default(),
        }
    }

    /// The same request, whose commands are applied every time they are sent.
    pub fn without_key(self) -> Self {
        Self { keyed: false, ..self }
    }

    /// Whether the client can ask again and mean the same.
    pub fn may_be_repeated(&self) -> bool {
        self.keyed
    }

    /// Whether `fleet` remembers that a step of this very request was done before.
    pub fn has_done(&self, fleet: &Fleet, step: &str) -> bool {
        self.keyed && fleet.has_done(&self.key(step))
    }

    /// What is to be removed; nothing if this very request has removed it before.
    pub fn left<T>(
        &self,
        fleet: &Fleet,
        step: &str,
        found: Result<T, Problem>,
    ) -> Result<Option<T>, Problem> {
        match found {
            Err(problem) if problem.kind == ProblemKind::NotFound && self.has_done(fleet, step) => {
                Ok(None)
            }
            found => found.map(Some),
        }
    }

    fn key(&self, step: &str) -> IdempotencyKey {
        IdempotencyKey::from_bytes(self.derive_short(step))
    }

    /// 32 bytes for `purpose`, the same for every request with this idempotency key: a repeated
    /// request asks for the very same object, so its second command is seen to be the first.
    pub fn derive(&self, purpose: &str) -> [u8; 32] {
        sha2::Sha256::new().chain_update(self.seed).chain_update(purpose).finalize().into()
    }

    /// Sixteen of them, for ids that are so long.
    pub fn derive_short(&self, purpose: &str) -> [u8; 16] {
        let mut bytes = [0; 16];
        bytes.copy_from_slice(&self.derive(purpose)[..16]);
        bytes
    }

    /// Commits one command of the request; `step` tells its commands apart.
    pub async fn submit(
        &self,
        api: &Api,
        endpoint: EndpointId,
        step: &str,
        body: CommandBody,
    ) -> Result<Accepted, Problem> {
        self.submit_if(api, endpoint, step, None, body).await
    }

    /// The same, if the object is still what the client saw.
    pub async fn submit_if(
        &self,
        api: &Api,
        endpoint: EndpointId,
        step: &str,
        condition: Option<Condition>,
        body: CommandBody,
    ) -> Result<Accepted, Problem> {
        tracing::debug!(request = %self.request_id, command = body.name(),
            "submitting an API command");
        self.concerns(endpoint);
        let request = Request {
            principal: self.principal.clone(),
            endpoint,
            key: self.keyed.then(|| self.key(step)),
            request_id: self.request_id,
            traceparent: self.traceparent.clone(),
            deadline: SUBMIT_DEADLINE,
            condition,
            body,
        };
        match api.scheduler.submit(request).await {
            Ok(accepted) => Ok(accepted),
            Err(SubmitError::Rejected(rejection)) => {
                let detail = rejection_message(&newest(api), &rejection);
                Err(Problem { detail, ..Problem::from(rejection) })
            }
            Err(error) => Err(error.into()),
        }
    }
}

fn text<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name).and_then(|value| value.to_str().ok())
}

/// A fleet as new as the request demands.
pub async fn reading(call: &Call) -> Result<Reading, Problem> {
    let consistency = if call.is_stale() { Consistency::Stale } else { Consistency::Linearizable };
    Ok(call.api.scheduler.read(consistency).await?)
}

/// What this replica has applied: after a command it holds what the command did.
pub fn newest(api: &Api) -> Arc<Fleet> {
    api.scheduler.watch().borrow().clone()
}

/// What `If-Match` comes to for an object that was last changed at `modified`.
///
/// A tag names a state of the fleet: the object is what the client saw if it was not changed
/// since. Apply holds the condition again, so nothing slips in between.
pub fn condition(
    call: &Call,
    fleet: &Fleet,
    subject: Subject,
    modified: u64,
) -> Result<Option<Condition>, Problem> {
    let Some(tags) = call.text("If-Match").filter(|tag| *tag != "*") else { return Ok(None) };
    let seen = newest_tagged_revision(fleet, tags)?;
    // Where it was changed since, apply says so: it knows a request that it has done already.
    let modified = if seen.index >= modified { modified } else { seen.index };
    Ok(Some(Condition { subject, modified }))
}

/// The newest state of the fleet that a client's tags name.
pub fn newest_tagged_revision(fleet: &Fleet, tags: &str) -> Result<Revision, Problem> {
    // Of several the newest says the most; of tags that are not ours, none is the object's.
    let seen =
        tags.split(',').map(|tag| parse_revision(fleet, tag.trim().trim_matches('"'), "If-Match"));
    let seen =
        seen.max_by_key(|seen| seen.as_ref().map(|seen| (seen.incarnation, seen.index)).ok());
    let Some(Ok(seen)) = seen else {
        let detail = "If-Match: this cell did not issue that ETag; read the object again";
        return Err(Problem::new(ProblemKind::ConditionFailed, detail));
    };
    if seen.incarnation != fleet.incarnation() {
        return Err(Problem::new(
            ProblemKind::ConditionFailed,
            "If-Match: the cell was restored after that ETag was issued; read the object again",
        ));
    }
    Ok(seen)
}

/// A revision that a client gave back.
pub fn parse_revision(fleet: &Fleet, text: &str, what: &str) -> Result<Revision, Problem> {
    let unknown = || {
        Problem::new(
            ProblemKind::UnknownToken,
            format!("{what}: this cell did not issue that revision"),
        )
    };
    let cell = fleet.cell().ok_or_else(unknown)?;
    Revision::parse(text, cell).map_err(|_| unknown())
}

/// A resource with its ETag, or 304 if the client has it already; cut down to the `fields` that
/// were asked for.
pub fn read_response<T: Serialize>(
    call: &Call,
    reading: &Reading,
    etag: &str,
    resource: &T,
) -> HttpResponse {
    let tag = format!("\"{etag}\"");
    let known = call.text("If-None-Match").is_some_and(|tags| {
        tags.split(',')
            .map(str::trim)
            .any(|held| held == "*" || held.strip_prefix("W/").unwrap_or(held) == tag)
    });
    let mut response = match (known, call.text("fields")) {
        (true, _) => HttpResponse::NotModified().finish(),
        (false, None) => HttpResponse::Ok().json(resource),
        (false, Some(names)) => HttpResponse::Ok().json(cut(resource, names)),
    };
    if let Ok(value) = HeaderValue::from_str(&tag) {
        response.headers_mut().insert(HeaderName::from_static("etag"), value);
    }
    with_freshness(response, reading)
}

/// The answer with what this replica knew, and how old that may be.
pub fn with_freshness(mut response: HttpResponse, reading: &Reading) -> HttpResponse {
    let age = u64::try_from(reading.age.as_millis()).unwrap_or(u64::MAX);
    for (name, value) in [("berth-applied-index", reading.index), ("berth-age-ms", age)] {
        response.headers_mut().insert(HeaderName::from_static(name), value.into());
    }
    response
}

/// The members that were named; of a list, of each item.
fn cut<T: Serialize>(resource: &T, names: &str) -> serde_json::Value {
    let names: Vec<&str> = names.split(',').collect();
    let mut value = serde_json::to_value(resource).unwrap_or_default();
    match value.get_mut("items") {
        Some(items) => {
            *items = fields::cut(items.take(), &names);
            value
        }
        None => fields::cut(value, &names),
    }
}

/// The answer to a write that made or changed an object.
pub fn write_response<T: Serialize>(
    status: actix_web::http::StatusCode,
    etag: &str,
    view: &T,
) -> HttpResponse {
    let mut response = HttpResponse::build(status).json(view);
    if let Ok(value) = HeaderValue::from_str(&format!("\"{etag}\"")) {
        response.headers_mut().insert(HeaderName::from_static("etag"), value);
    }
    response
}

/// Adds where the new object is found.
pub fn with_location(mut response: HttpResponse, path: &str) -> HttpResponse {
    if let Ok(value) = HeaderValue::from_str(path) {
        response.headers_mut().insert(HeaderName::from_static("location"), value);
    }
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wish(key: Option<&str>) -> WriteRequest {
        WriteRequest::with(Principal::Local, RequestId::random(&mut rand::rng()), None, key)
    }

    #[test]
    fn one_key_asks_for_one_object() {
        let with = |key| wish(Some(key));
        assert_eq!(with("a").derive("id"), with("a").derive("id"));
        assert_ne!(with("a").derive("id"), with("b").derive("id"));
        assert_ne!(with("a").derive("id"), with("a").derive("other"));
        assert_ne!(wish(None).derive("id"), wish(None).derive("id"));
    }
}
