//! Errors of the Docker endpoint, and the only mapping from errors to Docker's status codes.

use berth_api_operations::access::Denied;
use berth_api_operations::outcome::SchedulerStopping;
use berth_api_operations::streams::StreamError;
use berth_api_operations::{ErrorKind, OperationError};
use berth_docker_notation::Invalid;
use berth_docker_notation::fields::Refused;
use berth_model::Rejection;
use berth_scheduler::{ReadError, SubmitError};
use hyper::StatusCode;

/// An HTTP status and an error message for the client.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct DockerError {
    pub status: StatusCode,
    pub message: String,
}

impl DockerError {
    pub fn new(status: StatusCode, message: impl Into<String>) -> Self {
        Self { status, message: message.into() }
    }

    pub fn bad(message: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, message)
    }

    pub fn not_found(message: impl Into<String>) -> Self {
        Self::new(StatusCode::NOT_FOUND, message)
    }

    pub fn conflict(message: impl Into<String>) -> Self {
        Self::new(StatusCode::CONFLICT, message)
    }

    pub fn not_implemented(message: impl Into<String>) -> Self {
        Self::new(StatusCode::NOT_IMPLEMENTED, message)
    }

    pub fn forbidden(message: impl Into<String>) -> Self {
        Self::new(StatusCode::FORBIDDEN, message)
    }

    pub fn internal(message: impl Into<String>) -> Self {
        Self::new(StatusCode::INTERNAL_SERVER_ERROR, message)
    }

    pub fn unavailable(message: impl Into<String>) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, message)
    }
}

impl From<OperationError> for DockerError {
    fn from(error: OperationError) -> Self {
        let status = match error.kind {
            // Clients take a 404 from a create to mean a missing image, and would pull it.
            ErrorKind::Invalid | ErrorKind::MissingDependency => StatusCode::BAD_REQUEST,
            ErrorKind::Unauthenticated => StatusCode::UNAUTHORIZED,
            ErrorKind::Forbidden => StatusCode::FORBIDDEN,
            ErrorKind::NotFound => StatusCode::NOT_FOUND,
            ErrorKind::InputTimedOut => StatusCode::REQUEST_TIMEOUT,
            ErrorKind::Conflict => StatusCode::CONFLICT,
            ErrorKind::TooLarge => StatusCode::PAYLOAD_TOO_LARGE,
            ErrorKind::TooMany => StatusCode::TOO_MANY_REQUESTS,
            ErrorKind::Internal => StatusCode::INTERNAL_SERVER_ERROR,
            ErrorKind::NotSupported => StatusCode::NOT_IMPLEMENTED,
            ErrorKind::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
            ErrorKind::TimedOut => StatusCode::GATEWAY_TIMEOUT,
            ErrorKind::LowSpace => StatusCode::INSUFFICIENT_STORAGE,
        };
        Self::new(status, error.message)
    }
}

/// Converts the errors of lower layers as an operation does.
macro_rules! from_cause {
    ($($cause:ty),*) => {$(
        impl From<$cause> for DockerError {
            fn from(cause: $cause) -> Self {
                OperationError::from(cause).into()
            }
        }
    )*};
}
from_cause!(
    Denied,
    Invalid,
    ReadError,
    Refused,
    Rejection,
    SchedulerStopping,
    StreamError,
    SubmitError
);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_outcome_error_does_not_mention_idempotency_key() {
        let error = DockerError::from(SubmitError::Unknown);
        assert_eq!(error.status, StatusCode::SERVICE_UNAVAILABLE);
        assert!(
            error.message.contains("outcome is unknown") && !error.message.contains("key"),
            "{error}"
        );
    }

    #[test]
    fn missing_volume_maps_to_conflict_instead_of_not_found() {
        let id = berth_model::VolumeId::from_bytes([7; 16]);
        assert_eq!(DockerError::from(Rejection::NoSuchVolume(id)).status, StatusCode::CONFLICT);
    }
}
