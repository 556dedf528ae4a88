//! Plans the next steps of a service, from the fleet and the time alone.
//!
//! | file | job |
//! |---|---|
//! | `slot` | groups the tasks by slot, and judges a single task |
//! | `updates` | chooses the old tasks that a rollout replaces next |
//! | `successors` | predicts whether new tasks would get a host |
//! | `verdict` | completes or fails a rollout |
//! | `cleanup` | stops and removes the tasks that have left their slots |
//! | `status` | counts replicas, and explains why a service has not converged |
//!
//! Guarantees: the planner keeps no state, so a new leader continues where the last one stopped.
//!
//! Does not: recover tasks on unresponsive hosts, which HA does, or build the spec of a new task.

mod cleanup;
mod slot;
mod status;
mod successors;
#[cfg(test)]
mod tests;
mod updates;
mod verdict;

pub use status::{Degradation, ServiceStatus, degradation, status, task_problem};

use crate::fleet::Fleet;
use berth_model::service::{RolloutState, Service, ServiceStep, Task, UpdateOrder, UpdatePolicy};
use berth_model::{ContainerId, ContainerSpec, ContainerVm, Health, ServiceId, Timestamp, VmState};
use berth_wire::planted::{self, Bug};
use slot::{Slot, TaskVm, slots_of};
use std::cmp::Reverse;
use std::collections::BTreeSet;
use successors::Successors;

/// Maximum number of steps, starts and new tasks in one plan. The next plan has the rest.
pub const BATCH_MAX: usize = 1024;
/// No further slot gets a task of the current template while the placement planner refuses this
/// many, so that a large service in a full cell does not fill the state.
const REFUSED_MAX: usize = 64;
/// Maximum number of the current template's tasks that wait for their first host.
const UNPLACED_MAX: usize = 4 * BATCH_MAX;
/// The start of every [`ServicePlan::problem`].
const HELD: &str = "the next task is not stopped, because";

/// The next actions for one service. Submit `steps` first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServicePlan {
    /// The version of the service, for `ServiceCommand::Advance`.
    pub version: u64,
    /// All steps except `Add`, `Start` and `Report`.
    pub steps: Vec<ServiceStep>,
    /// The tasks to create, ordered by slot. Replacements come first, because they need no more quota.
    pub add: Vec<Vacancy>,
    /// The tasks to start, ordered by slot.
    pub start: Vec<ContainerId>,
    /// The time at which the plan changes, even if the fleet does not.
    pub wake_at: Option<Timestamp>,
    /// Whether the plan assumes that new tasks can be placed. Replace it with [`plan_with_sample`].
    pub needs_sample: bool,
    /// The reason why the rollout waits, for [`Service::problem`].
    pub problem: Option<String>,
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
    /// The old tasks that have ended.
    ended: Vec<TaskVm<'a>>,
    /// The old tasks whose successor may wait for their resources, after a change of the order.
    in_the_way: Vec<TaskVm<'a>>,
    /// The slots that cannot run.
    stuck: BTreeSet<u32>,
    /// The other slots whose next task still needs a host.
    emptied: BTreeSet<u32>,
    /// The number of slots that the restart policy leaves down.
    given_up: u32,
    /// Whether a task of the current template has outlasted the monitor time and still runs, or has
    /// done its work.
    has_proof: bool,
    successors: Option<Result<Successors<'a>, &'a str>>,
    plan: ServicePlan,
}

/// Plans the next steps of a service, or of the tasks that a removed service left.
pub fn plan(fleet: &Fleet, id: ServiceId, now: Timestamp) -> ServicePlan {
    make_plan(fleet, id, now, None)
}

/// Like [`plan`], but stops a task only if its successor can be placed, which takes longer. `sample`
/// is the spec of a task of the current template, or the reason why none can be made.
pub fn plan_with_sample(
    fleet: &Fleet,
    id: ServiceId,
    now: Timestamp,
    sample: Result<&ContainerSpec, &str>,
) -> ServicePlan {
    make_plan(fleet, id, now, Some(sample))
}

/// Whether the controller has failed to create or start a task.
fn cannot_create(service: &Service) -> bool {
    service.problem.as_ref().is_some_and(|it| !it.starts_with(HELD))
}

fn make_plan(
    fleet: &Fleet,
    id: ServiceId,
    now: Timestamp,
    sample: Option<Result<&ContainerSpec, &str>>,
) -> ServicePlan {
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
            ended: Vec::new(),
            in_the_way: Vec::new(),
            stuck: BTreeSet::new(),
            emptied: BTreeSet::new(),
            given_up: 0,
            has_proof: false,
            successors: sample
                .map(|it| it.map(|spec| Successors::new(fleet, service, &tasks, spec))),
            plan,
        };
        plan = planner.run(&tasks);
    }
    plan.steps.truncate(BATCH_MAX);
    plan.add.sort_by_key(|vacancy| (vacancy.attempt == 0, vacancy.slot));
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
        self.stuck = self.find_stuck(tasks);
        let required = self.fleet.slots(self.service);
        for slot in slots_of(self.fleet, self.service, tasks) {
            if required.contains(slot.number) {
                self.fill(&slot);
            } else if let Some(it) = slot.active().min_by_key(|it| self.fleet.is_ready(it.vm)) {
                // One task at a time, because only the slot's last ready task counts as a replica.
                self.retire(it.vm);
            }
        }
        self.update_ended();
        self.begin_updates();
        if self.service.state().is_some_and(RolloutState::is_running) {
            self.conclude(tasks);
        }
        self.plan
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
                if !self.stuck.contains(&slot.number) {
                    self.in_flight += 1;
                    self.unfinished += 1;
                    self.emptied.insert(slot.number);
                }
                if !slot.is_stopping || self.policy.order == UpdateOrder::StartFirst {
                    self.add_first(slot.number);
                }
            }
            (Some(current), []) => self.follow_new(current),
            (Some(current), [old, ..]) => {
                self.unfinished += 1;
                // An old task that has ended can restart only once it has the slot to itself.
                let is_hopeless = status::refusal(current.vm).is_some()
                    || self.is_paused && !self.fleet.is_ready(current.vm);
                if self.is_paused && current.vm.has_ended() || is_hopeless && old.vm.has_ended() {
                    self.retire(current.vm);
                    return;
                }
                self.follow_new(current);
                let is_proven = self.has_been_ready(current.task, self.policy.monitor_ms)
                    && self.fleet.is_ready(current.vm);
                let is_in_the_way = self.policy.order == UpdateOrder::StopFirst
                    && !self.is_paused
                    && current.task.ready_at.is_none()
                    && !current.vm.has_ended();
                if is_proven || old.vm.has_ended() {
                    self.retire(old.vm);
                } else if is_in_the_way {
                    self.in_the_way.push(*old);
                }
            }
            (None, [old]) => {
                self.unfinished += 1;
                match old.vm.has_ended() {
                    true => self.ended.push(*old),
                    false => self.outdated.push(*old),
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
        // A rollout does not wait for the restart delay of an earlier failure.
        let rollout = self.service.rollout.as_ref().filter(|it| it.state.is_running());
        let is_retried = rollout.is_some_and(|it| {
            new.vm.meta.created < it.index
                && matches!(new.vm.state, VmState::Exited { finished_at, .. } if finished_at < it.started_at)
        });
        if new.vm.has_ended() && (is_retried || !self.replace(new)) {
            return self.follow_final(new);
        }
        let (slot, UpdatePolicy { delay_ms, monitor_ms, .. }) = (new.task.slot, *self.policy);
        let is_proven = !new.fails(self.fleet, self.policy, self.now)
            && self.has_been_ready(new.task, monitor_ms);
        self.has_proof |= is_proven && self.fleet.is_ready(new.vm);
        if self.stuck.contains(&slot) {
            return;
        }
        if new.vm.state.charged().is_none() {
            self.emptied.insert(slot);
        }
        if self.service.rollout.as_ref().is_none_or(|rollout| !rollout.failed.contains(&slot)) {
            self.unfinished += u32::from(!is_proven);
            self.in_flight += u32::from(!(is_proven && self.has_been_ready(new.task, delay_ms)));
        }
    }

    /// Follows a task of the current template that its restart policy leaves down. A rollback or a
    /// resumed update tries such a slot again.
    fn follow_final(&mut self, ended: TaskVm<'a>) {
        let rollout = self.service.rollout.as_ref().filter(|it| it.state.is_running());
        if ended.has_succeeded(&self.service.spec.template.restart)
            && !ended.fails(self.fleet, self.policy, self.now)
        {
            self.has_proof = true;
        } else if rollout.is_some_and(|it| ended.vm.meta.created < it.index) {
            self.unfinished += 1;
            self.in_flight += 1;
            self.retire(ended.vm);
        } else {
            self.given_up += 1;
        }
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
        if cannot_create(self.service)
            && (!self.is_paused || ended.task.template == self.service.spec.template.id)
        {
            // The ended task may hold the address or the volume quota that its successor lacks.
            self.plan.steps.push(ServiceStep::Remove(ended.vm.id));
        } else {
            self.add(ended.task.slot, ended.task.template, attempt);
        }
        true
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

    /// Retires a task, unless that would leave too few ready replicas.
    fn retire(&mut self, vm: &ContainerVm) {
        let mut ready = self.ready;
        if self.take_spare(vm, &mut ready) {
            self.ready = ready;
            self.plan.steps.push(ServiceStep::Retire(vm.id));
        }
    }

    /// Whether a service with `ready` replicas can spare the task. If so, updates that number.
    fn take_spare(&self, vm: &ContainerVm, ready: &mut u32) -> bool {
        let Some((_, floor)) = self.fleet.retirement_floor(vm, self.stuck.len() as u32) else {
            return true;
        };
        let is_spare = *ready > floor;
        *ready -= u32::from(is_spare);
        is_spare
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
