//! The setting that makes a container VM a task of a service.

use crate::container::health::Health;
use crate::container::{ContainerVm, VmState};
use crate::ids::ServiceId;
use crate::units::Timestamp;
use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Task {
    /// The service, which may have been removed.
    pub service: ServiceId,
    pub slot: u32,
    /// The [ID of the template](super::Template::id).
    pub template: u64,
    /// The number of tasks that ended in this slot before this task, within the restart window.
    pub attempt: u32,
    pub phase: TaskPhase,
    /// The time at which the task first became ready.
    pub ready_at: Option<Timestamp>,
    /// While the task is withdrawn, the time at which its node receives the stop order.
    pub drains_until: Option<Timestamp>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TaskPhase {
    /// The task fills its slot, even if it has ended.
    Active,
    /// The service no longer needs the task, which is stopped and then removed.
    Retired,
    /// The task failed and was replaced. It is kept for a while, for its log.
    Failed,
}

impl ContainerVm {
    pub fn task(&self) -> Option<&Task> {
        self.extension.task()
    }

    /// Whether this is an active task that can take requests, provided that its host is up.
    pub fn is_serving(&self) -> bool {
        matches!(self.state, VmState::Running { stop: None, .. })
            && self.task().is_some_and(|task| task.phase == TaskPhase::Active)
            && !self.is_paused()
            && !self.is_flushing()
            && (self.spec.health.is_none() || self.health == Some(Health::Healthy))
    }

    /// Whether this is a task without a health check whose process has exited, while its VM still runs.
    pub fn is_flushing(&self) -> bool {
        self.extension.flushing() == Some(self.epoch)
            && matches!(self.state, VmState::Running { .. })
    }

    /// Whether the last run has ended, and berth will not start another by itself.
    pub fn has_ended(&self) -> bool {
        matches!(self.state, VmState::Exited { .. }) && self.restarts.due.is_none()
    }

    /// Whether the container VM has ended with an error or while it was unhealthy.
    pub fn has_failed(&self) -> bool {
        let has_error = matches!(&self.state, VmState::Exited { exit, .. } if exit.code != 0);
        self.has_ended() && (has_error || self.health == Some(Health::Unhealthy))
    }
}
