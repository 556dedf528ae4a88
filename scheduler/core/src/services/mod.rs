//! Plans the next steps of a service, from the fleet and the time alone.
//!
//! | file | job |
//! |---|---|
//! | `slot` | groups the tasks by slot, and judges a single task |
//! | `cleanup` | stops and removes the tasks that have left their slots |
//! | `status` | counts replicas, and explains why a service has not converged |
//!
//! Guarantees: the planner keeps no state, so a new leader continues where the last one stopped.
//!
//! Does not: recover tasks on unresponsive hosts, which HA does, or build the spec of a new task.

mod cleanup;
mod slot;
mod status;
#[cfg(test)]
mod tests;

pub use status::{Degradation, ServiceStatus, degradation, status, task_problem};

use crate::fleet::Fleet;
use berth_model::service::{
    FailureAction, RolloutState, Service, ServiceStep, Task, UpdateOrder, UpdatePolicy,
};
use berth_model::{ContainerId, ContainerVm, Health, ServiceId, Timestamp, VmState};
use berth_wire::planted::{self, Bug};
use slot::{Slot, TaskVm, slots_of};
use std::cmp::Reverse;

/// Maximum number of steps, starts and new tasks in one plan. The next plan has the rest.
pub const BATCH_MAX: usize = 1024;
/// No further slot gets a task of the current template while the placement planner refuses this
/// many, so that a large service in a full cell does not fill the state.
const REFUSED_MAX: usize = 64;
/// Maximum number of the current template's tasks that wait for their first host.
const UNPLACED_MAX: usize = 4 * BATCH_MAX;

/// The next actions for one service. Submit `steps` first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServicePlan {
    /// The version of the service, for `ServiceCommand::Advance`.
    pub version: u64,
    /// All steps except `Add`, `Start` and `Report`.
    pub steps: Vec<ServiceStep>,
    /// The tasks to create, ordered by slot.
    pub add: Vec<Vacancy>,
    /// The tasks to start, ordered by slot.
    pub start: Vec<ContainerId>,
    /// The time at which the plan changes, even if the fleet does not.
    pub wake_at: Option<Timestamp>,
}

/// A slot that needs a new task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Vacancy {
    pub slot: u32,
    pub template: u64,
    pub attempt: u32,
}

struct Planner<'a> {
    fleet: &'a Fleet,
    service: &'a Service,
    policy: &'a UpdatePolicy,
    now: Timestamp,
    is_paused: bool,
    /// The number of ready replicas after the steps so far.
    ready: u32,
    /// The slots whose update has begun, and still counts against the parallelism.
    in_flight: u32,
    /// The slots that keep the rollout from completing.
    unfinished: u32,
    /// The number of slots that may still get their first task of the current template.
    room: usize,
    /// The tasks whose update has not begun.
    outdated: Vec<TaskVm<'a>>,
    plan: ServicePlan,
}

/// Plans the next steps of a service, or of the tasks that a removed service left.
pub fn plan(fleet: &Fleet, id: ServiceId, now: Timestamp) -> ServicePlan {
    let service = fleet.service(id);
    let version = service.map_or(0, Service::version);
    if fleet.hold_on(&berth_model::Record::Service(id)).is_some() {
        return ServicePlan { version, ..ServicePlan::default() };
    }
    let tasks: Vec<TaskVm<'_>> = fleet.tasks_of(id).filter_map(TaskVm::of).collect();
    let steps = cleanup::steps(fleet, service, &tasks, now);
    let mut plan = ServicePlan { version, steps, ..ServicePlan::default() };
    if let Some(service) = service {
        let planner = Planner {
            fleet,
            service,
            policy: service.policy(),
            now,
            is_paused: service.state().is_some_and(RolloutState::is_paused),
            ready: fleet.ready_replicas(id),
            in_flight: 0,
            unfinished: 0,
            room: room_for(service, &tasks),
            outdated: Vec::new(),
            plan,
        };
        plan = planner.run(&tasks);
    }
    plan.steps.truncate(BATCH_MAX);
    plan.add.sort_by_key(|vacancy| vacancy.slot);
    plan.add.truncate(BATCH_MAX);
    plan.start.truncate(BATCH_MAX);
    plan
}

/// Tasks of other templates do not count, or they would block the update that replaces them.
fn room_for(service: &Service, tasks: &[TaskVm<'_>]) -> usize {
    let (mut refused, mut unplaced) = (0, 0);
    for it in tasks.iter().filter(|it| it.task.template == service.spec.template.id) {
        refused += usize::from(status::refusal(it.vm).is_some());
        unplaced += usize::from(it.is_active() && it.vm.epoch.0 == 0);
    }
    if refused >= REFUSED_MAX { 0 } else { UNPLACED_MAX.saturating_sub(unplaced) }
}

impl<'a> Planner<'a> {
    fn run(mut self, tasks: &[TaskVm<'a>]) -> ServicePlan {
        if self.judge_failures(tasks) {
            return self.plan;
        }
        let replicas = self.service.spec.replicas;
        for slot in slots_of(self.service, tasks) {
            if slot.number <= replicas {
                self.fill(&slot);
            } else if let Some(it) = slot.active().min_by_key(|it| self.fleet.is_ready(it.vm)) {
                // One task at a time, because only the slot's last ready task counts as a replica.
                self.retire(it.vm);
            }
        }
        self.begin_updates();
        if self.unfinished == 0 && self.service.state().is_some_and(RolloutState::is_running) {
            self.plan.steps.push(ServiceStep::Complete);
        }
        self.plan
    }

    /// Records the rollout's failed tasks, and applies the failure action. Returns true if it added
    /// steps, which must take effect before anything else is planned.
    fn judge_failures(&mut self, tasks: &[TaskVm<'a>]) -> bool {
        let (service, policy) = (self.service, self.policy);
        let Some(rollout) = service.rollout.as_ref().filter(|it| it.state.is_running()) else {
            return false;
        };
        let new = tasks.iter().filter(|it| {
            it.is_active()
                && it.task.template == service.spec.template.id
                && it.vm.meta.created >= rollout.index
                && !rollout.failed.contains(&it.task.slot)
        });
        let failed: Vec<_> = new.filter(|it| it.fails(self.fleet, policy, self.now)).collect();
        let Some(first) = failed.first() else { return false };
        let count = (rollout.failed.len() + failed.len()) as u64;
        let allowed = u64::from(policy.max_failure_ratio.0) * u64::from(service.spec.replicas);
        let problem = task_problem(self.fleet, first.vm).unwrap_or_default();
        let reason = format!("task {} failed: {problem}", first.vm.name);
        self.plan.steps = match policy.on_failure {
            FailureAction::RollBack if count * 1000 > allowed && !rollout.state.is_rollback() => {
                vec![ServiceStep::RollBack { reason }]
            }
            FailureAction::Pause | FailureAction::RollBack if count * 1000 > allowed => {
                vec![ServiceStep::Pause { reason }]
            }
            FailureAction::Pause | FailureAction::RollBack | FailureAction::Continue => {
                failed.iter().map(|it| ServiceStep::Fail { slot: it.task.slot }).collect()
            }
        };
        true
    }

    /// Plans one of the slots that the spec requires.
    fn fill(&mut self, slot: &Slot<'a>) {
        for TaskVm { vm, .. } in slot.active() {
            if vm.state == VmState::Created {
                self.plan.start.push(vm.id);
            } else if matches!(vm.state, VmState::Running { stop: None, .. })
                && vm.health == Some(Health::Unhealthy)
            {
                self.plan.steps.push(ServiceStep::Stop(vm.id));
            }
        }
        match (slot.current, &slot.old[..]) {
            (None, []) => {
                self.in_flight += 1;
                self.unfinished += 1;
                if !slot.is_stopping || self.policy.order == UpdateOrder::StartFirst {
                    self.add_first(slot.number);
                }
            }
            (Some(current), []) => self.follow_new(current),
            (Some(current), [old, ..]) => {
                self.unfinished += 1;
                if self.is_paused && current.vm.has_ended() && !old.vm.has_ended() {
                    self.retire(current.vm);
                    return;
                }
                self.follow_new(current);
                let is_proven = self.has_been_ready(current.task, self.policy.monitor_ms)
                    && self.fleet.is_ready(current.vm);
                // After a change of the order, the new task may wait for the old task's resources.
                let is_in_the_way = self.policy.order == UpdateOrder::StopFirst
                    && !self.is_paused
                    && current.task.ready_at.is_none()
                    && !current.vm.has_ended();
                if is_proven || is_in_the_way || old.vm.has_ended() {
                    self.retire(old.vm);
                }
            }
            (None, [old]) => {
                self.unfinished += 1;
                if !old.vm.has_ended() {
                    self.outdated.push(*old);
                } else if self.is_paused && self.service.template(old.task.template).is_some() {
                    self.replace(*old);
                } else {
                    self.in_flight += 1;
                    self.retire(old.vm);
                }
            }
            // A third template has arrived during a start-first update. Keep the task that serves,
            // or else the older one.
            (None, [one, other, ..]) => {
                self.unfinished += 1;
                let rank =
                    |it: &&TaskVm<'_>| (self.fleet.is_ready(it.vm), Reverse(it.vm.meta.created));
                self.retire(std::cmp::min_by_key(one, other, rank).vm);
            }
        }
    }

    /// Follows a task of the current template.
    fn follow_new(&mut self, new: TaskVm<'a>) {
        let is_final = new.vm.has_ended() && !self.replace(new);
        let rollout = self.service.rollout.as_ref();
        if is_final || rollout.is_some_and(|rollout| rollout.failed.contains(&new.task.slot)) {
            return;
        }
        let UpdatePolicy { delay_ms, monitor_ms, .. } = *self.policy;
        self.unfinished += u32::from(!self.has_been_ready(new.task, monitor_ms));
        self.in_flight += u32::from(!self.has_been_ready(new.task, monitor_ms.max(delay_ms)));
    }

    /// Replaces an ended task when its restart delay has passed. Returns false if it stays down.
    fn replace(&mut self, ended: TaskVm<'a>) -> bool {
        let template = self.service.template(ended.task.template);
        let restart = template.and_then(|it| ended.restart(self.fleet, &it.restart));
        let restart = restart.filter(|_| !planted::is(Bug::TaskNotReplaced));
        let Some((due, attempt)) = restart else { return false };
        if !self.has_passed(due) {
            return true;
        }
        if self.service.problem.is_some() {
            // The ended task may hold the quota that its successor lacks.
            self.plan.steps.push(ServiceStep::Remove(ended.vm.id));
        } else {
            self.add(ended.task.slot, ended.task.template, attempt);
        }
        true
    }

    /// Begins the update of as many slots as the policy allows. Tasks that do not serve come first.
    /// Tasks on unresponsive hosts come last, because their stop has to wait for the host.
    fn begin_updates(&mut self) {
        let mut free = self.policy.batch(self.service.spec.replicas).saturating_sub(self.in_flight);
        if self.is_paused || free == 0 {
            return;
        }
        let (mut outdated, fleet) = (std::mem::take(&mut self.outdated), self.fleet);
        outdated.sort_by_cached_key(|old| (old.vm.is_serving(), !fleet.is_ready(old.vm)));
        let mut is_at_minimum = false;
        for old in outdated {
            if self.policy.order == UpdateOrder::StartFirst && old.vm.is_serving() {
                self.add_first(old.task.slot);
            } else if is_at_minimum && fleet.is_ready(old.vm) || !self.retire(old.vm) {
                is_at_minimum = true;
                continue;
            }
            free -= 1;
            if free == 0 {
                break;
            }
        }
    }

    /// Adds a slot's first task of the current template, unless too many tasks wait for a host.
    fn add_first(&mut self, slot: u32) {
        if self.room > 0 {
            self.room -= 1;
            self.add(slot, self.service.spec.template.id, 0);
        }
    }

    fn add(&mut self, slot: u32, template: u64, attempt: u32) {
        self.plan.add.push(Vacancy { slot, template, attempt });
    }

    /// Retires a task. Returns false instead if that would leave too few ready replicas.
    fn retire(&mut self, vm: &ContainerVm) -> bool {
        if let Some((_, floor)) = self.fleet.retirement_floor(vm) {
            if self.ready <= floor {
                return false;
            }
            self.ready -= 1;
        }
        self.plan.steps.push(ServiceStep::Retire(vm.id));
        true
    }

    fn has_been_ready(&mut self, task: &Task, ms: u64) -> bool {
        task.ready_at
            .is_some_and(|at| ms == 0 || self.has_passed(Timestamp(at.0.saturating_add(ms))))
    }

    /// Whether `time` has passed. Otherwise the plan is repeated then.
    fn has_passed(&mut self, time: Timestamp) -> bool {
        if time > self.now {
            self.plan.wake_at = Some(self.plan.wake_at.map_or(time, |earlier| earlier.min(time)));
        }
        time <= self.now
    }
}
