//! The error of an operation.
//!
//! Its kind and message follow Docker Engine, because Docker clients match on both. Its cause lets
//! `/v1` give a more precise code.

use crate::access::Denied;
use crate::outcome::SchedulerStopping;
use crate::streams::StreamError;
use berth_docker_notation::Invalid;
use berth_docker_notation::fields::Refused;
use berth_model::image::registry::RegistryErrorKind;
use berth_model::stream::StreamRefusal;
use berth_model::{ContainerId, Explanation, Rejection};
use berth_scheduler::{ReadError, SubmitError};

#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct OperationError {
    pub kind: ErrorKind,
    pub message: String,
    pub cause: Option<Box<Cause>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorKind {
    Invalid,
    Unauthenticated,
    Forbidden,
    NotFound,
    /// A new container refers to an object that does not exist, other than its image.
    MissingDependency,
    /// The client stopped sending its input.
    InputTimedOut,
    Conflict,
    TooLarge,
    TooMany,
    Internal,
    NotSupported,
    Unavailable,
    TimedOut,
    LowSpace,
}

/// The error of a lower layer from which an [`OperationError`] was made.
#[derive(Debug)]
pub enum Cause {
    Submit(SubmitError),
    Read(ReadError),
    Denied(Denied),
    NoRoom(Explanation),
    Stopping,
}

impl OperationError {
    pub fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        Self { kind, message: message.into(), cause: None }
    }

    fn because(self, cause: Cause) -> Self {
        Self { cause: Some(Box::new(cause)), ..self }
    }

    /// Puts `prefix` and a colon before the message.
    pub fn prefixed(self, prefix: impl std::fmt::Display) -> Self {
        Self { message: format!("{prefix}: {}", self.message), ..self }
    }

    /// Corrects the kind of an error about a network. Docker Engine reports conflicts with the
    /// state of a network as forbidden.
    pub fn forbidden_as_conflict(self) -> Self {
        let is_forbidden = self.kind == ErrorKind::Forbidden;
        Self { kind: if is_forbidden { ErrorKind::Conflict } else { self.kind }, ..self }
    }

    /// Marks a missing object as a dependency of a new container.
    pub(crate) fn into_dependency(self) -> Self {
        let is_missing = self.kind == ErrorKind::NotFound;
        Self { kind: if is_missing { ErrorKind::MissingDependency } else { self.kind }, ..self }
    }

    pub fn bad(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Invalid, message)
    }

    pub fn not_found(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::NotFound, message)
    }

    pub fn conflict(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Conflict, message)
    }

    pub fn not_implemented(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::NotSupported, message)
    }

    pub fn forbidden(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Forbidden, message)
    }

    pub fn internal(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Internal, message)
    }

    pub fn unavailable(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Unavailable, message)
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
        // Clients of older engines match on the start, and clients of newer ones on the end.
        Self::conflict(format!(
            "You cannot remove a {status} container {id}. {first} the container before attempting \
             removal or force remove: container is {status}"
        ))
    }

    /// Returns the error for a refused placement. `location_hint` names the locations to which
    /// volumes restrict the container; see `volumes::place::location_hint`.
    pub fn no_room(action: &str, explanation: &Explanation, location_hint: &str) -> Self {
        Self::unavailable(format!("no host can {action}: {explanation}{location_hint}"))
            .because(Cause::NoRoom(explanation.clone()))
    }
}

impl From<Denied> for OperationError {
    fn from(denied: Denied) -> Self {
        let kind = match denied {
            Denied::Nobody | Denied::UnknownToken | Denied::UnknownEndpoint | Denied::Revoked => {
                ErrorKind::Unauthenticated
            }
            Denied::TooLittle { .. } | Denied::OtherEndpoint => ErrorKind::Forbidden,
            Denied::Throttled { .. } | Denied::TooManyOpen { .. } => ErrorKind::TooMany,
            Denied::Unread(error) => return error.into(),
        };
        Self::new(kind, denied.to_string()).because(Cause::Denied(denied))
    }
}

impl From<Invalid> for OperationError {
    fn from(invalid: Invalid) -> Self {
        match invalid {
            Invalid::Bad(text) => Self::bad(text),
            Invalid::NotYet(text) => Self::not_implemented(text),
            Invalid::NotFound(text) => Self::not_found(text),
            Invalid::Conflict(text) => Self::conflict(text),
        }
    }
}

impl From<Refused> for OperationError {
    fn from(refused: Refused) -> Self {
        Invalid::from(refused).into()
    }
}

impl From<SubmitError> for OperationError {
    fn from(error: SubmitError) -> Self {
        let converted = match &error {
            SubmitError::Rejected(rejection) => Self::of_rejection(rejection.clone()),
            SubmitError::TooLarge => Self::new(ErrorKind::TooLarge, error.to_string()),
            SubmitError::Full => Self::new(ErrorKind::TooMany, error.to_string()),
            SubmitError::LowSpace => Self::new(ErrorKind::LowSpace, error.to_string()),
            // Replace this error's usual message, which suggests retrying with an idempotency key:
            // Docker clients have no such keys.
            SubmitError::Unknown => Self::unavailable(
                "the cell lost its leader during the request, so the outcome is unknown; check \
                 whether it took effect before you retry",
            ),
            SubmitError::NoLeader | SubmitError::Stopped => Self::unavailable(error.to_string()),
        };
        converted.because(Cause::Submit(error))
    }
}

impl From<Rejection> for OperationError {
    fn from(rejection: Rejection) -> Self {
        SubmitError::Rejected(rejection).into()
    }
}

impl OperationError {
    fn of_rejection(rejection: Rejection) -> Self {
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
                Self::new(ErrorKind::Unauthenticated, text)
            }
            Rejection::Invalid { .. } => Self::bad(text),
            // Report a conflict even for a missing volume: Docker clients would take a 404 to mean a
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
            | Rejection::RollingConflict(_)
            | Rejection::ServiceConflict(_)
            | Rejection::KeyReused => Self::conflict(text),
            Rejection::NoSuchService(_) | Rejection::NoSuchSecret { .. } => Self::not_found(text),
            Rejection::SubnetTaken { .. } => Self::forbidden(text),
            Rejection::PortTaken { .. } => Self::internal(text),
            Rejection::NotBootstrapped | Rejection::DeadlinePassed | Rejection::RollCall { .. } => {
                Self::unavailable(text)
            }
        }
    }
}

impl From<ReadError> for OperationError {
    fn from(error: ReadError) -> Self {
        let converted = match error {
            ReadError::Full => Self::new(ErrorKind::TooMany, error.to_string()),
            ReadError::NoLeader | ReadError::TimedOut | ReadError::Stopped => {
                Self::unavailable(error.to_string())
            }
        };
        converted.because(Cause::Read(error))
    }
}

impl From<SchedulerStopping> for OperationError {
    fn from(stopping: SchedulerStopping) -> Self {
        Self::unavailable(stopping.to_string()).because(Cause::Stopping)
    }
}

impl From<StreamError> for OperationError {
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
                Self::new(ErrorKind::TooMany, error.to_string())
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
                Self::new(ErrorKind::Unauthenticated, error.to_string())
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
