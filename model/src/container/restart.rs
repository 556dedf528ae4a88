//! Restart policies, and the restart state of a container.

use crate::units::Timestamp;
use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum RestartPolicy {
    #[default]
    No,
    /// After an end with another code than 0; so many times at most, `None` without end.
    OnFailure {
        most: Option<u32>,
    },
    Always,
    /// The same here: who was stopped stays down until a client starts it.
    UnlessStopped,
}

impl RestartPolicy {
    /// Docker's name.
    pub const fn name(self) -> &'static str {
        match self {
            RestartPolicy::No => "no",
            RestartPolicy::OnFailure { .. } => "on-failure",
            RestartPolicy::Always => "always",
            RestartPolicy::UnlessStopped => "unless-stopped",
        }
    }
}

/// What was done under a restart policy since a client last started the container.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Restarts {
    /// How often it was, or is to be, started again.
    pub count: u32,
    /// How long the latest of them waits; the next waits twice as long.
    pub pause_ms: u32,
    /// It has ended and is started again once the fleet's time is there.
    pub due: Option<Timestamp>,
    /// A client sent it a signal that is meant to end it.
    pub held: bool,
}
