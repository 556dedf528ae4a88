//! Errors of the Docker endpoint, and the only mapping from errors to Docker's status codes.

use crate::access::Denied;
use crate::outcome::SchedulerStopping;
use crate::streams::StreamError;
use crate::translate::Invalid;
use crate::translate::fields::Refused;
use berth_model::image::registry::RegistryErrorKind;
use berth_model::stream::StreamRefusal;
use berth_model::{ContainerId, Explanation, Rejection};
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

    pub fn no_such_container(name: &str) -> Self {
        Self::not_found(format!("No such container: {name}"))
    }

    pub fn no_such_network(name: &str) -> Self {
        Self::not_found(format!("network {name} not found"))
    }

    pub fn no_such_exec(name: &str) -> Self {
        Self::not_found(format!("No such exec instance: {name}"))
    }

    pub fn not_running(name: &str) -> Self {
        Self::conflict(format!("container {name} is not running"))
    }

    /// Returns the error for removing an active container. `status` is `running`, `paused` or
    /// `restarting`. Clients match on parts of this text.
    pub fn cannot_remove(id: ContainerId, status: &str) -> Self {
        let first = if status == "paused" { "Unpause and then stop" } else { "Stop" };
        Self::conflict(format!(
            "You cannot remove a {status} container {id}. {first} the container before attempting \
             removal or force remove"
        ))
    }

    /// Returns the error for a refused placement. `location_hint` names the locations to which
    /// volumes restrict the container; see `volumes::place::location_hint`.
    pub fn no_room(action: &str, explanation: &Explanation, location_hint: &str) -> Self {
        Self::unavailable(format!("no host can {action}: {explanation}{location_hint}"))
    }
}

impl From<Denied> for DockerError {
    fn from(denied: Denied) -> Self {
        let status = match denied {
            Denied::Nobody | Denied::UnknownToken | Denied::UnknownEndpoint | Denied::Revoked => {
                StatusCode::UNAUTHORIZED
            }
            Denied::TooLittle { .. } | Denied::OtherEndpoint => StatusCode::FORBIDDEN,
            Denied::Throttled { .. } | Denied::TooManyOpen { .. } => StatusCode::TOO_MANY_REQUESTS,
            Denied::Unread(error) => return error.into(),
        };
        Self::new(status, denied.to_string())
    }
}

impl From<Invalid> for DockerError {
    fn from(invalid: Invalid) -> Self {
        match invalid {
            Invalid::Bad(text) => Self::bad(text),
            Invalid::NotYet(text) => Self::not_implemented(text),
            Invalid::NotFound(text) => Self::not_found(text),
            Invalid::Conflict(text) => Self::conflict(text),
        }
    }
}

impl From<Refused> for DockerError {
    fn from(refused: Refused) -> Self {
        match refused {
            Refused::Never { .. } => Self::bad(refused.to_string()),
            Refused::NotYet { .. } => Self::not_implemented(refused.to_string()),
        }
    }
}

impl From<SubmitError> for DockerError {
    fn from(error: SubmitError) -> Self {
        match error {
            SubmitError::Rejected(rejection) => rejection.into(),
            SubmitError::TooLarge => Self::new(StatusCode::PAYLOAD_TOO_LARGE, error.to_string()),
            SubmitError::Full => Self::new(StatusCode::TOO_MANY_REQUESTS, error.to_string()),
            SubmitError::LowSpace => Self::new(StatusCode::INSUFFICIENT_STORAGE, error.to_string()),
            // Replace this error's usual message, which suggests retrying with an idempotency key:
            // Docker clients have no such keys.
            SubmitError::Unknown => Self::unavailable(
                "the cell lost its leader during the request, so the outcome is unknown; check \
                 whether it took effect before you retry",
            ),
            SubmitError::NoLeader | SubmitError::Stopped => Self::unavailable(error.to_string()),
        }
    }
}

impl From<Rejection> for DockerError {
    fn from(rejection: Rejection) -> Self {
        let text = rejection.to_string();
        match rejection {
            Rejection::NameTaken { name, holder: Some(holder), .. } => Self::conflict(format!(
                "Conflict. The container name \"/{name}\" is already in use by container \
                 \"{holder}\". You have to remove (or rename) that container to be able to reuse \
                 that name."
            )),
            Rejection::NoSuchContainer(id) => Self::no_such_container(&id.to_string()),
            Rejection::NoSuchImage(id) => Self::not_found(format!("No such image: sha256:{id}")),
            Rejection::NotRunning(id) => Self::not_running(&id.to_string()),
            Rejection::StillRunning(id) => Self::cannot_remove(id, "running"),
            Rejection::NoSuchCluster(_)
            | Rejection::NoSuchEndpoint
            | Rejection::NoSuchHost
            | Rejection::NoSuchDatastore(_)
            | Rejection::NoSuchReservation(_)
            | Rejection::NoSuchRule(_)
            | Rejection::NoSuchNetwork(_)
            | Rejection::NoSuchToken(_) => Self::not_found(text),
            Rejection::TokenEnded | Rejection::CertificateRevoked => {
                Self::new(StatusCode::UNAUTHORIZED, text)
            }
            Rejection::Invalid { .. } => Self::bad(text),
            // Use status 409 even for a missing volume: Docker clients would take a 404 to mean a
            // missing container or image, and might pull the image.
            Rejection::NoSuchVolume(_)
            | Rejection::NameTaken { holder: None, .. }
            | Rejection::AlreadyRunning(_)
            | Rejection::BeingRemoved(_)
            | Rejection::NotWaiting(_)
            | Rejection::NotPlaced(_)
            | Rejection::StaleEpoch { .. }
            | Rejection::HostRefuses { .. }
            | Rejection::DatastoreRefuses(_)
            | Rejection::ConditionFailed { .. }
            | Rejection::QuotaExceeded { .. }
            | Rejection::InUse { .. }
            | Rejection::ReplicaShows { .. }
            | Rejection::GangBroken(_)
            | Rejection::NotDisplaceable(_)
            | Rejection::OtherReservation(_)
            | Rejection::Overtaken { .. }
            | Rejection::LevelTooLow { .. }
            | Rejection::VolumeHeld { .. }
            | Rejection::VolumeBusy { .. }
            | Rejection::AddressTaken { .. }
            | Rejection::NetworkFull { .. }
            | Rejection::Immovable { .. }
            | Rejection::Migrating { .. }
            | Rejection::KeyReused => Self::conflict(text),
            Rejection::SubnetTaken { .. } => Self::forbidden(text),
            Rejection::PortTaken { .. } => Self::internal(text),
            Rejection::NotBootstrapped | Rejection::DeadlinePassed | Rejection::RollCall { .. } => {
                Self::unavailable(text)
            }
        }
    }
}

impl From<ReadError> for DockerError {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::Full => Self::new(StatusCode::TOO_MANY_REQUESTS, error.to_string()),
            ReadError::NoLeader | ReadError::TimedOut | ReadError::Stopped => {
                Self::unavailable(error.to_string())
            }
        }
    }
}

impl From<SchedulerStopping> for DockerError {
    fn from(stopping: SchedulerStopping) -> Self {
        Self::unavailable(stopping.to_string())
    }
}

impl From<StreamError> for DockerError {
    fn from(error: StreamError) -> Self {
        match &error {
            StreamError::Refused(
                StreamRefusal::NotHere(_)
                | StreamRefusal::OtherEpoch(_)
                | StreamRefusal::NoStdin(_)
                | StreamRefusal::ExecStarted(_),
            ) => Self::conflict(error.to_string()),
            StreamError::Refused(StreamRefusal::NoSuchExec(_)) => {
                Self::not_found(error.to_string())
            }
            StreamError::Refused(StreamRefusal::TooMany) => {
                Self::new(StatusCode::TOO_MANY_REQUESTS, error.to_string())
            }
            StreamError::Refused(StreamRefusal::UnknownScheduler(_))
            | StreamError::Older(_)
            | StreamError::Moved { .. }
            | StreamError::Refused(StreamRefusal::DatastoreUnreachable(_))
            | StreamError::HostUnknown(_)
            | StreamError::Unreachable { .. }
            | StreamError::Cut(_)
            | StreamError::Silent(_) => Self::unavailable(error.to_string()),
            StreamError::Registry { trouble: RegistryErrorKind::Missing, .. } => {
                Self::not_found(error.to_string())
            }
            StreamError::Registry { trouble: RegistryErrorKind::Unauthorized, .. } => {
                Self::new(StatusCode::UNAUTHORIZED, error.to_string())
            }
            StreamError::Registry {
                trouble: RegistryErrorKind::Other | RegistryErrorKind::Unreachable,
                ..
            }
            | StreamError::Refused(StreamRefusal::Other(_))
            | StreamError::Address { .. }
            | StreamError::OtherHost { .. }
            | StreamError::Failed(_)
            | StreamError::Confused(_) => Self::internal(error.to_string()),
        }
    }
}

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
