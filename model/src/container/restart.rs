//! Restart policies, and the restart state of a container.

use crate::units::Timestamp;
use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum RestartPolicy {
    #[default]
    No,
    /// Restart after a non-zero exit. `most` is the maximum number of restarts, or `None` for no
    /// limit.
    OnFailure {
        most: Option<u32>,
    },
    Always,
    /// Docker's `unless-stopped`. In berth it is equivalent to `Always`: under both policies, a
    /// container that a client stopped stays stopped until a client starts it.
    UnlessStopped,
}

impl RestartPolicy {
    /// Returns Docker's name for the policy.
    pub const fn name(self) -> &'static str {
        match self {
            RestartPolicy::No => "no",
            RestartPolicy::OnFailure { .. } => "on-failure",
            RestartPolicy::Always => "always",
            RestartPolicy::UnlessStopped => "unless-stopped",
        }
    }
}

/// The restart policy's state since a client last started the container.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Restarts {
    /// Number of restarts, including a pending restart.
    pub count: u32,
    /// The backoff delay of the latest restart. The next delay is twice as long.
    pub pause_ms: u32,
    /// The time at which the exited container will be restarted, measured by the leader's
    /// timestamps in the replicated log.
    pub due: Option<Timestamp>,
    /// Whether automatic restarts are suppressed because a client has sent a signal that is meant
    /// to stop the container.
    pub held: bool,
}
