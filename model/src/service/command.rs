//! The commands that change services. The order of the variants is the stored format.

use super::ServiceSpec;
use crate::container::ContainerSpec;
use crate::extension::Extension;
use crate::ids::{ContainerId, ServiceId};
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ServiceCommand {
    /// Turns on the endpoint's swarm mode, or replaces its [document](super::Swarm::document).
    EnableSwarm { document: String },
    /// Turns off swarm mode, and removes the endpoint's services and its unused secrets and configs.
    DisableSwarm,
    /// Creates a service, and turns on swarm mode.
    Create { id: ServiceId, spec: ServiceSpec },
    /// Replaces the spec, and resumes a paused rollout. Rejected if `version` is set and stale.
    Update { id: ServiceId, version: Option<u64>, spec: ServiceSpec },
    /// Exchanges the spec and the previous spec.
    RollBack { id: ServiceId, version: Option<u64> },
    /// Removes a service at once. Its tasks stop gracefully, and are then removed.
    Remove { id: ServiceId },
    /// The controller's steps, planned for `version` of the service. Each is validated again, and a
    /// rejected step affects no other.
    Advance { id: ServiceId, version: u64, steps: Vec<ServiceStep> },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ServiceStep {
    /// Creates tasks. Each retires the tasks that have ended in its slot.
    Add(Box<NewTasks>),
    Start(ContainerId),
    /// Stops an unhealthy task, which keeps its slot.
    Stop(ContainerId),
    /// Takes a task out of its slot, and stops it.
    Retire(ContainerId),
    /// Removes a task that is not running, with its anonymous volumes.
    Remove(ContainerId),
    /// Records that the rollout's new task in this slot has failed.
    Fail {
        slot: u32,
    },
    Pause {
        reason: String,
    },
    /// Returns to the previous spec, or pauses if that is impossible.
    RollBack {
        reason: String,
    },
    Complete,
    /// Sets [`super::Service::problem`].
    Report(Option<String>),
}

/// Tasks that share one spec. Apply adds each task's name and labels.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewTasks {
    /// The ID of the service's current or previous template.
    pub template: u64,
    /// An empty host name stands for the first twelve digits of each task's ID.
    pub spec: ContainerSpec,
    pub extension: Extension,
    pub tasks: Vec<NewTask>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewTask {
    pub id: ContainerId,
    pub slot: u32,
    /// See [`super::Task::attempt`].
    pub attempt: u32,
}

impl NewTask {
    /// Returns the name of the task's container.
    pub fn name(&self, service: &str) -> String {
        format!("{service}.{}.{}", self.slot, self.id.short())
    }
}

impl ServiceCommand {
    /// See [`crate::CommandBody::can_wait`]. The controller's steps also free resources, and replace
    /// failed tasks.
    pub const fn can_wait(&self) -> bool {
        match self {
            ServiceCommand::EnableSwarm { .. }
            | ServiceCommand::Create { .. }
            | ServiceCommand::Update { .. } => true,
            ServiceCommand::DisableSwarm
            | ServiceCommand::RollBack { .. }
            | ServiceCommand::Remove { .. }
            | ServiceCommand::Advance { .. } => false,
        }
    }
}
