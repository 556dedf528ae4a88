//! Groups a service's tasks by slot, and judges a single task.

use crate::fleet::Fleet;
use berth_model::service::{RestartCondition, Service, Task, TaskPhase, TaskRestart, UpdatePolicy};
use berth_model::{ContainerVm, Health, Timestamp, VmState};

/// The restart delay is at least this long, doubled with each attempt up to [`BACKOFF_MAX_MS`].
const BACKOFF_MIN_MS: u64 = 100;
const BACKOFF_MAX_MS: u64 = 5_000;

#[derive(Clone, Copy)]
pub(super) struct TaskVm<'a> {
    pub vm: &'a ContainerVm,
    pub task: &'a Task,
}

#[derive(Default)]
pub(super) struct Slot<'a> {
    pub number: u32,
    /// The active task of the service's current template.
    pub current: Option<TaskVm<'a>>,
    /// The active tasks of other templates.
    pub old: Vec<TaskVm<'a>>,
    /// Whether a task that has left the slot may still be running.
    pub is_stopping: bool,
}

impl<'a> Slot<'a> {
    pub fn active(&self) -> impl Iterator<Item = &TaskVm<'a>> {
        self.current.iter().chain(&self.old)
    }
}

/// Returns the slots that the spec requires, and then the surplus slots that have tasks. `tasks` is
/// ordered by slot.
pub(super) fn slots_of<'a>(
    fleet: &Fleet,
    service: &Service,
    tasks: &[TaskVm<'a>],
) -> Vec<Slot<'a>> {
    let empty = |number| Slot { number, ..Slot::default() };
    let required = fleet.slots(service);
    let mut slots: Vec<Slot<'a>> = required.iter().map(empty).collect();
    for members in tasks.chunk_by(|one, other| one.task.slot == other.task.slot) {
        let mut slot = empty(members[0].task.slot);
        for member in members {
            if !member.is_active() {
                slot.is_stopping |= is_live(member.vm);
            } else if member.task.template == service.spec.template.id {
                slot.current = Some(*member);
            } else {
                slot.old.push(*member);
            }
        }
        match required.position(slot.number) {
            Some(position) => slots[position] = slot,
            None => slots.push(slot),
        }
    }
    slots
}

/// Whether the container VM is running, or will run without another command.
pub(super) fn is_live(vm: &ContainerVm) -> bool {
    vm.state.holds_volumes() || vm.restarts.due.is_some()
}

impl<'a> TaskVm<'a> {
    pub fn of(vm: &'a ContainerVm) -> Option<TaskVm<'a>> {
        Some(TaskVm { vm, task: vm.task()? })
    }

    pub fn is_active(&self) -> bool {
        self.task.phase == TaskPhase::Active && !matches!(self.vm.state, VmState::Removing { .. })
    }

    /// Whether the task has ended because of its host, and not because of its template.
    fn is_host_casualty(&self, fleet: &Fleet) -> bool {
        let is_lost = matches!(&self.vm.state, VmState::Exited { exit, .. }
            if exit.is_lost_with_host() || exit.is_lost_disk());
        is_lost || fleet.is_frozen(self.vm.id)
    }

    /// Whether the task ended or became unhealthy before it had been ready for the monitor time.
    pub fn fails(&self, fleet: &Fleet, policy: &UpdatePolicy, now: Timestamp) -> bool {
        let failed_at = match self.vm.state {
            VmState::Exited { finished_at, .. } if self.vm.has_ended() => finished_at,
            VmState::Running { .. } if self.vm.health == Some(Health::Unhealthy) => now,
            VmState::Pending { .. }
            | VmState::Created
            | VmState::Waiting { .. }
            | VmState::Starting { .. }
            | VmState::Running { .. }
            | VmState::Exited { .. }
            | VmState::Removing { .. } => return false,
        };
        let is_early = |ready: Timestamp| failed_at.0 < ready.0.saturating_add(policy.monitor_ms);
        !self.is_host_casualty(fleet) && self.task.ready_at.is_none_or(is_early)
    }

    /// Whether the task has done its work, and its policy expects no other.
    pub fn has_succeeded(&self, policy: &TaskRestart) -> bool {
        self.vm.has_ended() && !self.vm.has_failed() && policy.condition != RestartCondition::Always
    }

    /// Returns the time at which the ended task is replaced, and its successor's attempt. Returns
    /// `None` if the slot stays down.
    pub fn restart(&self, fleet: &Fleet, policy: &TaskRestart) -> Option<(Timestamp, u32)> {
        let VmState::Exited { started_at, finished_at, .. } = self.vm.state else { return None };
        if fleet.is_frozen(self.vm.id) {
            return Some((Timestamp(0), self.task.attempt));
        }
        let is_within = |at: &Timestamp, window| {
            finished_at.0.checked_sub(at.0).is_some_and(|ago| ago < window)
        };
        let attempt = match (policy.window_ms, self.vm.extension.slot_restarts()) {
            (Some(window), Some(times)) => {
                times.iter().filter(|at| is_within(at, window)).count() as u32
            }
            (Some(window), None) if started_at.is_some_and(|at| !is_within(&at, window)) => 0,
            _ => self.task.attempt,
        };
        let is_wanted = match policy.condition {
            RestartCondition::Never => false,
            RestartCondition::OnFailure => self.vm.has_failed(),
            RestartCondition::Always => true,
        };
        let backoff = (BACKOFF_MIN_MS << attempt.min(16)).min(BACKOFF_MAX_MS);
        let due = Timestamp(finished_at.0.saturating_add(policy.delay_ms.max(backoff)));
        (is_wanted && policy.max_attempts.is_none_or(|max| attempt < max))
            .then_some((due, attempt.saturating_add(1)))
    }
}
