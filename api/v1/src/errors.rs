//! Errors as problem+json (RFC 9457). This is the only place that maps them to status codes.

use super::show;
use actix_web::http::StatusCode;
use actix_web::http::header::{HeaderValue, RETRY_AFTER, WWW_AUTHENTICATE};
use actix_web::{HttpResponse, ResponseError};
use berth_api_operations::access::Denied;
use berth_api_operations::outcome::SchedulerStopping;
use berth_api_operations::outcome::rejection_message;
use berth_api_operations::streams::StreamError;
use berth_api_operations::{Cause, ErrorKind, OperationError};
use berth_docker_notation::Invalid;
use berth_model::view::{ExplanationView, ProblemView};
use berth_model::{Explanation, Filter, Rejection};
use berth_scheduler::{Fleet, ReadError, SubmitError};
use std::fmt;

pub const PROBLEM_JSON: &str = "application/problem+json";

/// The error of a failed `/v1` request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    pub kind: ProblemKind,
    pub detail: String,
    /// Path of the offending field in the request body.
    pub at: Option<String>,
    pub explanation: Option<Box<ExplanationView>>,
}

/// The kind of a [`Problem`]. `row` defines the status, code and title of each kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ProblemKind {
    BadRequest,
    Unauthenticated,
    Forbidden,
    NotFound,
    MethodNotAllowed,
    NameTaken,
    Conflict,
    Contradiction,
    Ambiguous,
    NoRoom,
    QuotaExceeded,
    InUse,
    KeyReused,
    UnknownToken,
    StartFailed,
    NotSupported,
    /// The requested revision or page token has expired (HTTP 410).
    Gone,
    ConditionFailed,
    TooLarge,
    MediaType,
    Invalid,
    TooMany,
    Internal,
    NoLeader,
    Unconfirmed,
    Ending,
    RollCall,
    TimedOut,
    LowSpace,
    ProviderUnavailable,
}

impl ProblemKind {
    /// All kinds, sorted by HTTP status.
    pub const ALL: [ProblemKind; 30] = [
        ProblemKind::BadRequest,
        ProblemKind::Unauthenticated,
        ProblemKind::Forbidden,
        ProblemKind::NotFound,
        ProblemKind::MethodNotAllowed,
        ProblemKind::NameTaken,
        ProblemKind::Conflict,
        ProblemKind::Contradiction,
        ProblemKind::Ambiguous,
        ProblemKind::NoRoom,
        ProblemKind::QuotaExceeded,
        ProblemKind::InUse,
        ProblemKind::KeyReused,
        ProblemKind::UnknownToken,
        ProblemKind::StartFailed,
        ProblemKind::NotSupported,
        ProblemKind::Gone,
        ProblemKind::ConditionFailed,
        ProblemKind::TooLarge,
        ProblemKind::MediaType,
        ProblemKind::Invalid,
        ProblemKind::TooMany,
        ProblemKind::Internal,
        ProblemKind::NoLeader,
        ProblemKind::Unconfirmed,
        ProblemKind::Ending,
        ProblemKind::RollCall,
        ProblemKind::ProviderUnavailable,
        ProblemKind::TimedOut,
        ProblemKind::LowSpace,
    ];

    fn row(self) -> (u16, &'static str, &'static str) {
        match self {
            ProblemKind::BadRequest => (400, "bad-request", "The request is malformed"),
            ProblemKind::Unauthenticated => (401, "unauthenticated", "Authentication is required"),
            ProblemKind::Forbidden => (403, "forbidden", "Permission is denied"),
            ProblemKind::NotFound => (404, "not-found", "The resource was not found"),
            ProblemKind::MethodNotAllowed => {
                (405, "method-not-allowed", "The resource does not support the method")
            }
            ProblemKind::NameTaken => (409, "name-taken", "The name is in use"),
            ProblemKind::Conflict => {
                (409, "conflict", "The request conflicts with the current state")
            }
            ProblemKind::Contradiction => (409, "contradiction", "The request is inconsistent"),
            ProblemKind::Ambiguous => (409, "ambiguous", "The name matches several objects"),
            ProblemKind::NoRoom => (409, "no-room", "No host fits the request"),
            ProblemKind::QuotaExceeded => {
                (409, "quota-exceeded", "The endpoint's quota would be exceeded")
            }
            ProblemKind::InUse => (409, "in-use", "The resource is in use"),
            ProblemKind::KeyReused => {
                (409, "key-reused", "The idempotency key was used for another request")
            }
            ProblemKind::UnknownToken => {
                (409, "unknown-token", "This cell did not issue the token")
            }
            ProblemKind::StartFailed => (409, "start-failed", "The process could not be started"),
            ProblemKind::NotSupported => (409, "not-supported", "The request is not supported"),
            ProblemKind::Gone => (410, "gone", "The revision has expired"),
            ProblemKind::ConditionFailed => {
                (412, "condition-failed", "The object changed since it was read")
            }
            ProblemKind::TooLarge => (413, "too-large", "The request is too large"),
            ProblemKind::MediaType => (415, "media-type", "The media type is not supported"),
            ProblemKind::Invalid => (422, "invalid", "The body does not match the schema"),
            ProblemKind::TooMany => (429, "too-many", "There are too many requests"),
            ProblemKind::Internal => (500, "internal", "An internal error occurred"),
            ProblemKind::NoLeader => (503, "no-leader", "The cell has no leader at the moment"),
            ProblemKind::Unconfirmed => (503, "unconfirmed", "The outcome is unknown"),
            ProblemKind::Ending => (503, "ending", "This scheduler is shutting down"),
            ProblemKind::RollCall => {
                (503, "roll-call", "The restored cell is waiting for its hosts")
            }
            ProblemKind::ProviderUnavailable => {
                (503, "provider-unavailable", "The identity provider cannot be used")
            }
            ProblemKind::TimedOut => (504, "timed-out", "The request timed out"),
            ProblemKind::LowSpace => (507, "low-space", "The schedulers' disk is nearly full"),
        }
    }

    pub fn status(self) -> u16 {
        self.row().0
    }

    pub fn code(self) -> &'static str {
        self.row().1
    }

    pub fn title(self) -> &'static str {
        self.row().2
    }

    /// Returns true if the error is transient, so that a retry may succeed.
    pub fn is_retryable(self) -> bool {
        matches!(
            self,
            ProblemKind::TooMany
                | ProblemKind::NoLeader
                | ProblemKind::Unconfirmed
                | ProblemKind::Ending
                | ProblemKind::RollCall
                | ProblemKind::ProviderUnavailable
        )
    }
}

impl Problem {
    pub fn new(kind: ProblemKind, detail: impl Into<String>) -> Self {
        Self { kind, detail: detail.into(), at: None, explanation: None }
    }

    pub fn bad(detail: impl Into<String>) -> Self {
        Self::new(ProblemKind::BadRequest, detail)
    }

    pub fn not_found(detail: impl Into<String>) -> Self {
        Self::new(ProblemKind::NotFound, detail)
    }

    /// Sets the path of the offending field in the request body.
    pub fn at(mut self, at: impl Into<String>) -> Self {
        self.at = Some(at.into());
        self
    }

    /// Creates a `NoRoom` problem that explains why no host fits.
    pub fn no_room(fleet: &Fleet, explanation: &Explanation) -> Self {
        let view = show::explanation(fleet, explanation);
        let explanation = Some(Box::new(view));
        Self {
            kind: ProblemKind::NoRoom,
            detail: explanation.as_ref().map(|view| view.summary.clone()).unwrap_or_default(),
            at: None,
            explanation,
        }
    }

    pub fn view(&self) -> ProblemView {
        let (status, code, title) = self.kind.row();
        ProblemView {
            kind: format!("urn:berth:problem:{code}"),
            title: title.to_owned(),
            status,
            detail: self.detail.clone(),
            code: code.to_owned(),
            request_id: String::new(),
            at: self.at.clone(),
            explanation: self.explanation.as_deref().cloned(),
        }
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.detail)
    }
}

impl ResponseError for Problem {
    fn status_code(&self) -> StatusCode {
        StatusCode::from_u16(self.kind.status()).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR)
    }

    /// Returns a response without a body. The middleware writes the body, which includes the
    /// request id.
    fn error_response(&self) -> HttpResponse {
        let mut response = HttpResponse::new(self.status_code());
        if self.kind.is_retryable() {
            response.headers_mut().insert(RETRY_AFTER, HeaderValue::from_static("1"));
        }
        if self.kind == ProblemKind::Unauthenticated {
            response.headers_mut().insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
        }
        response.extensions_mut().insert(self.view());
        response
    }
}

impl From<SubmitError> for Problem {
    fn from(error: SubmitError) -> Self {
        let kind = match error {
            SubmitError::Rejected(rejection) => return rejection.into(),
            SubmitError::Full => ProblemKind::TooMany,
            SubmitError::NoLeader => ProblemKind::NoLeader,
            SubmitError::Unknown => ProblemKind::Unconfirmed,
            SubmitError::TooLarge => ProblemKind::TooLarge,
            SubmitError::Stopped => ProblemKind::Ending,
            SubmitError::LowSpace => ProblemKind::LowSpace,
        };
        Self::new(kind, error.to_string())
    }
}

impl From<Rejection> for Problem {
    fn from(rejection: Rejection) -> Self {
        let kind = match &rejection {
            Rejection::NoSuchCluster(_)
            | Rejection::NoSuchEndpoint
            | Rejection::NoSuchHost
            | Rejection::NoSuchDatastore(_)
            | Rejection::NoSuchContainer(_)
            | Rejection::NoSuchImage(_)
            | Rejection::NoSuchReservation(_)
            | Rejection::NoSuchRule(_)
            | Rejection::NoSuchToken(_)
            | Rejection::NoSuchVolume(_)
            | Rejection::NoSuchService(_)
            | Rejection::NoSuchSecret { .. }
            | Rejection::NoSuchNetwork(_) => ProblemKind::NotFound,
            Rejection::TokenEnded | Rejection::CertificateRevoked => ProblemKind::Unauthenticated,
            Rejection::NameTaken { .. } => ProblemKind::NameTaken,
            Rejection::Invalid { .. } => ProblemKind::Contradiction,
            Rejection::AlreadyRunning(_)
            | Rejection::NotRunning(_)
            | Rejection::StillRunning(_)
            | Rejection::BeingRemoved(_)
            | Rejection::NotWaiting(_)
            | Rejection::NotPlaced(_)
            | Rejection::StaleEpoch { .. }
            | Rejection::HostRefuses { .. }
            | Rejection::DatastoreRefuses(_)
            | Rejection::GangBroken(_)
            | Rejection::NotDisplaceable(_)
            | Rejection::OtherReservation(_)
            | Rejection::Overtaken { .. }
            | Rejection::Immovable { .. }
            | Rejection::Migrating { .. }
            | Rejection::RollingConflict(_)
            | Rejection::ServiceConflict(_)
            | Rejection::LevelTooLow { .. } => ProblemKind::Conflict,
            Rejection::QuotaExceeded { .. } => ProblemKind::QuotaExceeded,
            Rejection::InUse { .. }
            | Rejection::ReplicaShows { .. }
            | Rejection::VolumeHeld { .. }
            | Rejection::VolumeBusy { .. }
            | Rejection::SubnetTaken { .. }
            | Rejection::AddressTaken { .. }
            | Rejection::NetworkFull { .. }
            | Rejection::PortTaken { .. } => ProblemKind::InUse,
            Rejection::ConditionFailed { .. } => ProblemKind::ConditionFailed,
            Rejection::KeyReused => ProblemKind::KeyReused,
            Rejection::NotBootstrapped => ProblemKind::NoLeader,
            Rejection::DeadlinePassed => ProblemKind::TimedOut,
            Rejection::RollCall { .. } => ProblemKind::RollCall,
        };
        Self::new(kind, rejection.to_string())
    }
}

impl From<Denied> for Problem {
    fn from(denied: Denied) -> Self {
        let kind = match denied {
            Denied::Nobody | Denied::UnknownToken | Denied::UnknownEndpoint | Denied::Revoked => {
                ProblemKind::Unauthenticated
            }
            Denied::TooLittle { .. } | Denied::OtherEndpoint => ProblemKind::Forbidden,
            Denied::Throttled { .. } | Denied::TooManyOpen { .. } => ProblemKind::TooMany,
            Denied::Unread(error) => return error.into(),
        };
        Self::new(kind, denied.to_string())
    }
}

impl From<ReadError> for Problem {
    fn from(error: ReadError) -> Self {
        // The Docker API has no such parameter, so the error itself does not name it.
        const STALE: &str = ", or read with consistency=stale";
        let (kind, alternative) = match error {
            ReadError::Full => (ProblemKind::TooMany, ""),
            ReadError::NoLeader => (ProblemKind::NoLeader, STALE),
            ReadError::TimedOut => (ProblemKind::TimedOut, STALE),
            ReadError::Stopped => (ProblemKind::Ending, ""),
        };
        Self::new(kind, format!("{error}{alternative}"))
    }
}

impl From<SchedulerStopping> for Problem {
    fn from(stopping: SchedulerStopping) -> Self {
        Self::new(ProblemKind::Ending, stopping.to_string())
    }
}

impl Problem {
    /// Converts the error of an operation. `fleet` supplies the names of the objects in it.
    pub(crate) fn of(fleet: &Fleet, error: OperationError) -> Self {
        let OperationError { kind, message, cause } = error;
        let kind = match cause.map(|cause| *cause) {
            Some(Cause::Submit(SubmitError::Rejected(rejection))) => {
                return Problem {
                    detail: rejection_message(fleet, &rejection),
                    ..rejection.into()
                };
            }
            Some(Cause::Submit(error)) => return error.into(),
            Some(Cause::Read(error)) => return error.into(),
            Some(Cause::Denied(denied)) => return denied.into(),
            Some(Cause::NoRoom(explanation)) => {
                return Problem { detail: message, ..refused(fleet, &explanation) };
            }
            Some(Cause::Stopping) => ProblemKind::Ending,
            None => match kind {
                ErrorKind::Invalid => ProblemKind::Contradiction,
                ErrorKind::InputTimedOut => ProblemKind::BadRequest,
                // Without a cause, this is a registry's refusal. The caller's own credential is fine.
                ErrorKind::Unauthenticated | ErrorKind::Forbidden => ProblemKind::Forbidden,
                ErrorKind::NotFound | ErrorKind::MissingDependency => ProblemKind::NotFound,
                // A host, guest or registry failed. Another scheduler would fare no better, so this
                // is not one of the statuses on which clients try the next one.
                ErrorKind::Conflict | ErrorKind::Internal | ErrorKind::Unavailable => {
                    ProblemKind::Conflict
                }
                ErrorKind::TooLarge => ProblemKind::TooLarge,
                ErrorKind::TooMany => ProblemKind::TooMany,
                ErrorKind::NotSupported => ProblemKind::NotSupported,
                ErrorKind::TimedOut => ProblemKind::TimedOut,
                ErrorKind::LowSpace => ProblemKind::LowSpace,
            },
        };
        Problem::new(kind, message)
    }

    pub(crate) fn of_stream(error: &StreamError) -> Self {
        Problem::new(ProblemKind::Conflict, error.to_string())
    }

    /// Creates a `Contradiction` about the field `at` of the body.
    pub(crate) fn contradiction(at: impl Into<String>, detail: impl fmt::Display) -> Self {
        let at = at.into();
        Problem::new(ProblemKind::Contradiction, format!("{at}: {detail}")).at(at)
    }
}

/// The problems that an operation on the objects of an endpoint can have.
pub(crate) const OPERATION_PROBLEMS: &[ProblemKind] = &[
    ProblemKind::NotFound,
    ProblemKind::NameTaken,
    ProblemKind::Conflict,
    ProblemKind::Contradiction,
    ProblemKind::Ambiguous,
    ProblemKind::NoRoom,
    ProblemKind::QuotaExceeded,
    ProblemKind::InUse,
    ProblemKind::StartFailed,
    ProblemKind::NotSupported,
    ProblemKind::Unconfirmed,
    ProblemKind::RollCall,
    ProblemKind::LowSpace,
];

impl From<Invalid> for Problem {
    fn from(invalid: Invalid) -> Self {
        let kind = match &invalid {
            Invalid::Bad(_) => ProblemKind::Contradiction,
            Invalid::NotYet(_) => ProblemKind::NotSupported,
            Invalid::NotFound(_) => ProblemKind::NotFound,
            Invalid::Conflict(_) => ProblemKind::Conflict,
        };
        Self::new(kind, invalid.to_string())
    }
}

/// Returns the error for an object that a concurrent request removed.
pub fn gone(kind: &str) -> Problem {
    Problem::new(ProblemKind::Conflict, format!("the {kind} was removed by a concurrent request"))
}

/// Converts a placement refusal into an error: `QuotaExceeded` if the quota rejected every
/// candidate, else `NoRoom`.
pub fn refused(fleet: &Fleet, explanation: &Explanation) -> Problem {
    let mut problem = Problem::no_room(fleet, explanation);
    let by_quota = explanation.refused.get(&Filter::Quota).copied().unwrap_or(0);
    if by_quota > 0 && by_quota == explanation.considered {
        problem.kind = ProblemKind::QuotaExceeded;
    }
    problem
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    /// Returns the status, the problem code and the `Retry-After` header for `error`.
    fn response_for(error: SubmitError) -> (u16, &'static str, Option<String>) {
        let problem = Problem::from(error);
        let response = problem.error_response();
        let after = response.headers().get(RETRY_AFTER).map(|value| value.to_str().unwrap());
        (response.status().as_u16(), problem.kind.code(), after.map(str::to_owned))
    }

    #[test]
    fn only_v1_suggests_a_stale_read_without_a_leader() {
        for error in [ReadError::NoLeader, ReadError::TimedOut] {
            assert!(!error.to_string().contains("consistency"), "{error}");
            let detail = Problem::from(error).detail;
            assert!(detail.ends_with("try again, or read with consistency=stale"), "{detail}");
        }
    }

    #[test]
    fn submit_errors_map_to_status_code_and_retry_after() {
        let one_second = || Some("1".to_owned());
        assert_eq!(response_for(SubmitError::Full), (429, "too-many", one_second()));
        assert_eq!(response_for(SubmitError::NoLeader), (503, "no-leader", one_second()));
        assert_eq!(response_for(SubmitError::Unknown), (503, "unconfirmed", one_second()));
        assert_eq!(response_for(SubmitError::Stopped), (503, "ending", one_second()));
        assert_eq!(response_for(SubmitError::TooLarge), (413, "too-large", None));
        assert_eq!(response_for(SubmitError::LowSpace), (507, "low-space", None));
        let late = SubmitError::Rejected(Rejection::DeadlinePassed);
        assert_eq!(response_for(late), (504, "timed-out", None));
        let detail = Problem::from(SubmitError::Unknown).detail;
        assert!(detail.contains("retry with the same idempotency key"), "{detail}");
    }

    #[test]
    fn api_docs_list_every_problem_code_under_its_http_status() {
        let guide = include_str!("../../../docs/api.md");
        for kind in ProblemKind::ALL {
            let status = format!("| {} |", kind.status());
            let row = guide.lines().find(|line| line.starts_with(&status)).unwrap_or_default();
            assert!(row.contains(&format!("`{}`", kind.code())), "{kind:?} is not in {row:?}");
        }
    }

    #[test]
    fn problem_codes_are_unique_and_sorted_by_status() {
        let codes: BTreeSet<&str> = ProblemKind::ALL.iter().map(|kind| kind.code()).collect();
        assert_eq!(codes.len(), ProblemKind::ALL.len());
        assert!(ProblemKind::ALL.is_sorted_by_key(|kind| kind.status()));
    }
}
