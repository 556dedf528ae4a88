//! Request handling that all operations share: the caller, idempotency keys, command submission,
//! conditions and response headers.

use super::api::{Api, newest};
use super::call::Call;
use super::errors::{Problem, ProblemKind};
use super::fields;
use actix_web::http::header::{HeaderMap, HeaderName, HeaderValue};
use actix_web::{HttpMessage as _, HttpResponse};
use berth_api_operations::outcome::rejection_message;
use berth_api_operations::{Context, RetryKey, View};
use berth_model::command::{CommandBody, Condition, Principal};
use berth_model::event::Subject;
use berth_model::{EndpointId, IdempotencyKey, RequestId, Revision};
use berth_scheduler::{Accepted, Consistency, Fleet, Reading, Request, SubmitError};
use serde::Serialize;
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
    /// Seed for the ids of the objects and commands that this request creates: the hash of the
    /// idempotency key, or of the random request id if there is no key.
    seed: RetryKey,
    /// True if the client sent an idempotency key.
    keyed: bool,
    concerned: ConcernedEndpoint,
}

/// Request extension for the audit log: the first endpoint whose objects the request changes, and
/// an object that the request names outside its path.
#[derive(Clone, Debug, Default)]
pub struct ConcernedEndpoint {
    pub endpoint: Arc<OnceLock<EndpointId>>,
    pub object: Arc<OnceLock<String>>,
}

impl WriteRequest {
    pub fn read(call: &Call) -> Self {
        let id = call.request.extensions().get::<RequestId>().copied();
        let request_id = id.unwrap_or_else(|| RequestId::random(&mut rand::rng()));
        let principal = call.caller.principal.clone();
        let traceparent = text(call.request.headers(), "traceparent")
            .filter(|text| text.len() <= 128)
            .map(str::to_owned);
        // Prefix the idempotency key with the tenant, so that different tenants' keys never
        // collide. The newline is a safe separator, because a header value cannot contain it.
        let key = call.text("Idempotency-Key").map(|key| match call.caller.endpoint {
            Some(tenant) => format!("{tenant}\n{key}"),
            None => key.to_owned(),
        });
        let concerned = call.request.extensions().get().cloned().unwrap_or_default();
        Self { concerned, ..Self::with(principal, request_id, traceparent, key.as_deref()) }
    }

    /// Returns the context and view in which this request runs an operation on objects of `owner`.
    pub fn scope(&self, call: &Call, fleet: &Arc<Fleet>, owner: EndpointId) -> (Context, View) {
        self.concerns(owner);
        let name = super::show::endpoint_name(fleet, owner);
        let context = Context {
            traceparent: self.traceparent.clone(),
            request_id: Some(self.request_id),
            retry_key: self.keyed.then_some(self.seed),
            ..Context::new(call.api.operations.clone(), call.caller.clone(), name)
        };
        (context, View { fleet: fleet.clone(), endpoint: owner, shows_builder: false })
    }

    /// Names `endpoint` in the request's audit entry as the endpoint that the request affects.
    /// Submitting a command for an endpoint has the same effect.
    pub fn concerns(&self, endpoint: EndpointId) {
        if endpoint != EndpointId::SYSTEM {
            self.concerned.endpoint.get_or_init(|| endpoint);
        }
    }

    /// Adds `object` to the request's audit entry.
    pub fn names(&self, object: &str) {
        self.concerned.object.get_or_init(|| object.to_owned());
    }

    fn with(
        principal: Principal,
        request_id: RequestId,
        traceparent: Option<String>,
        key: Option<&str>,
    ) -> Self {
        let seed = match key {
            None => RetryKey::new(request_id.as_bytes()),
            Some(key) => RetryKey::new(key.as_bytes()),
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

    /// Drops the idempotency key, so that the request's commands are applied every time they are
    /// submitted.
    pub fn without_key(self) -> Self {
        Self { keyed: false, ..self }
    }

    /// Returns true if the client sent an idempotency key and so may retry the request.
    pub fn may_be_repeated(&self) -> bool {
        self.keyed
    }

    /// Returns true if `fleet` records that an earlier attempt of this request completed `step`.
    pub fn has_done(&self, fleet: &Fleet, step: &str) -> bool {
        self.keyed && fleet.has_done(&self.key(step))
    }

    /// Returns the object that a delete request must remove, or `None` if an earlier attempt with
    /// the same idempotency key already removed it in the request's step `step`.
    pub fn unless_already_removed<T>(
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
        self.seed.of_step(step)
    }

    /// Derives 32 bytes for `purpose` from the idempotency key. A retry derives the same ids, so
    /// its command is recognized as a duplicate.
    pub fn derive(&self, purpose: &str) -> [u8; 32] {
        self.seed.derive(purpose)
    }

    /// Like [`WriteRequest::derive`], for 16-byte ids.
    pub fn derive_short(&self, purpose: &str) -> [u8; 16] {
        self.seed.derive_short(purpose)
    }

    /// Commits one command of the request. `step` distinguishes the commands of one request.
    pub async fn submit(
        &self,
        api: &Api,
        endpoint: EndpointId,
        step: &str,
        body: CommandBody,
    ) -> Result<Accepted, Problem> {
        self.submit_if(api, endpoint, step, None, body).await
    }

    /// Like [`WriteRequest::submit`], but fails if `condition` does not hold.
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

/// Reads the fleet with the consistency that the request specifies.
pub async fn reading(call: &Call) -> Result<Reading, Problem> {
    let consistency = if call.is_stale() { Consistency::Stale } else { Consistency::Linearizable };
    Ok(call.api.scheduler.read(consistency).await?)
}

/// Converts `If-Match` into a condition on an object that was last changed at index `modified`.
///
/// An ETag names a revision of the fleet. The condition holds if the object has not changed since
/// that revision. The state machine checks the condition again, so no concurrent change is missed.
pub fn condition(
    call: &Call,
    fleet: &Fleet,
    subject: Subject,
    modified: u64,
) -> Result<Option<Condition>, Problem> {
    let Some(tags) = call.text("If-Match").filter(|tag| *tag != "*") else { return Ok(None) };
    let seen = newest_tagged_revision(fleet, tags)?;
    // If the object has changed since the ETag's revision, build a condition that fails in the
    // state machine instead of failing here. The change may be this request's own earlier attempt,
    // and only the state machine can recognize such a retry.
    let modified = if seen.index >= modified { modified } else { seen.index };
    Ok(Some(Condition { subject, modified }))
}

/// Returns the newest revision among the client's ETags.
pub fn newest_tagged_revision(fleet: &Fleet, tags: &str) -> Result<Revision, Problem> {
    // If `If-Match` lists several ETags, use the newest: if the object is unchanged since any of
    // them, it is unchanged since the newest. An ETag that this cell did not issue never matches.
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

/// Parses a revision that a client sent back. `parameter` names its source, for the error message.
pub fn parse_revision(fleet: &Fleet, text: &str, parameter: &str) -> Result<Revision, Problem> {
    let unknown = || {
        Problem::new(
            ProblemKind::UnknownToken,
            format!("{parameter}: this cell did not issue that revision"),
        )
    };
    let cell = fleet.cell().ok_or_else(unknown)?;
    Revision::parse(text, cell).map_err(|_| unknown())
}

/// Responds with a resource and its ETag, projected onto the requested `fields`, or with 304 if
/// `If-None-Match` matches.
pub fn read_response<T: Serialize>(
    call: &Call,
    reading: &Reading,
    etag: &str,
    resource: &T,
) -> HttpResponse {
    let tag = format!("\"{etag}\"");
    let is_unmodified = call.text("If-None-Match").is_some_and(|tags| {
        tags.split(',').map(str::trim).any(|client_tag| {
            client_tag == "*" || client_tag.strip_prefix("W/").unwrap_or(client_tag) == tag
        })
    });
    let mut response = match (is_unmodified, call.text("fields")) {
        (true, _) => HttpResponse::NotModified().finish(),
        (false, None) => HttpResponse::Ok().json(resource),
        (false, Some(names)) => HttpResponse::Ok().json(cut(resource, names)),
    };
    if let Ok(value) = HeaderValue::from_str(&tag) {
        response.headers_mut().insert(HeaderName::from_static("etag"), value);
    }
    with_freshness(response, reading)
}

/// Adds the response headers that report how fresh the data is: the Raft log index that this
/// replica has applied, and an upper bound on the data's age.
pub fn with_freshness(mut response: HttpResponse, reading: &Reading) -> HttpResponse {
    let age = u64::try_from(reading.age.as_millis()).unwrap_or(u64::MAX);
    for (name, value) in [("berth-applied-index", reading.index), ("berth-age-ms", age)] {
        response.headers_mut().insert(HeaderName::from_static(name), value.into());
    }
    response
}

/// Reduces a resource, or each item of a list, to the comma-separated field `names` of the
/// `fields=` parameter.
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

/// Builds the response, with an ETag, to a write that created or changed an object.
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

/// Adds the `Location` header of a new object.
pub fn with_location(mut response: HttpResponse, path: &str) -> HttpResponse {
    if let Ok(value) = HeaderValue::from_str(path) {
        response.headers_mut().insert(HeaderName::from_static("location"), value);
    }
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write_request(key: Option<&str>) -> WriteRequest {
        WriteRequest::with(Principal::Local, RequestId::random(&mut rand::rng()), None, key)
    }

    #[test]
    fn derived_ids_depend_only_on_idempotency_key_and_purpose() {
        let with = |key| write_request(Some(key));
        assert_eq!(with("a").derive("id"), with("a").derive("id"));
        assert_ne!(with("a").derive("id"), with("b").derive("id"));
        assert_ne!(with("a").derive("id"), with("a").derive("other"));
        assert_ne!(write_request(None).derive("id"), write_request(None).derive("id"));
    }
}
