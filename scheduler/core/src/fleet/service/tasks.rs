//! Applies the steps of a service's controller.
//!
//! Guarantees: a slot has at most two active tasks, and their templates differ. No step stops a ready
//! task unless [`Fleet::may_retire`] allows it. A step that was planned for another version of the
//! service is rejected, so a deposed leader can do no harm.

use crate::fleet::accounting::usage_at_rest;
use crate::fleet::network::neighbours::LOCAL_NETWORK_LABEL;
use crate::fleet::rules::Way;
use crate::fleet::{ApplyContext, Fleet};
use berth_model::change::{Answer, Change};
use berth_model::command::NewContainer;
use berth_model::service::{
    NewTask, NewTasks, Rollout, RolloutState, SERVICE_ID_LABEL, SERVICE_NAME_LABEL, SLOT_LABEL,
    Service, ServiceStep, TASK_ID_LABEL, TASK_NAME_LABEL, TEMPLATE_LABEL, Task, TaskPhase,
    TaskRestart,
};
use berth_model::{
    ContainerId, ContainerVm, DockerAction, Extension, FeatureLevel, Health, Network, Rejection,
    ServiceId, Setting, VmState,
};
use berth_wire::planted::{self, Bug};
use std::sync::Arc;

/// Maximum number of characters in a stored reason.
const REASON_MAX: usize = 2000;
/// Maximum number of restarts that a task remembers.
const RESTARTS_MAX: u32 = 1024;

impl Fleet {
    pub(super) fn advance_service(
        &mut self,
        at: ApplyContext,
        id: ServiceId,
        version: u64,
        steps: Vec<ServiceStep>,
    ) -> Answer {
        let mut refused = None;
        if self.services.contains_key(&id) {
            self.own_service(at, id, Some(version))?;
        }
        if self.hold_on(&berth_model::Record::Service(id)).is_some()
            && !matches!(steps[..], [ServiceStep::Report(_)])
        {
            return Err(conflict("the service is held after a restore"));
        }
        for step in steps {
            refused = refused.or(self.apply_step(at, id, step).err());
        }
        self.release_old_frontends(at, id);
        Ok(Change::ServiceAdvanced { refused: refused.map(Box::new) })
    }

    fn apply_step(
        &mut self,
        at: ApplyContext,
        id: ServiceId,
        step: ServiceStep,
    ) -> Result<(), Rejection> {
        match step {
            ServiceStep::Add(new) => {
                let service = self.own_service(at, id, None)?.clone();
                let at = ApplyContext { endpoint: service.meta.endpoint, ..at };
                new.tasks.iter().try_for_each(|task| self.add_task(at, &service, &new, *task))
            }
            ServiceStep::Start(task) => {
                let vm = self.task_of(at, id, task)?;
                if vm.state != VmState::Created || !is_active(vm) {
                    return Ok(());
                }
                self.start_container(at, task).map(drop)
            }
            ServiceStep::Stop(task) => {
                if self.task_of(at, id, task)?.health != Some(Health::Unhealthy) {
                    return Ok(());
                }
                self.stop_container(at, task, None).map(drop)
            }
            ServiceStep::Retire(task) => {
                if !self.may_retire(self.task_of(at, id, task)?) {
                    return Err(conflict("the service has no ready replica to spare"));
                }
                self.retire(at, task);
                Ok(())
            }
            ServiceStep::Remove(task) => {
                let vm = self.task_of(at, id, task)?;
                if is_active(vm) && !vm.has_ended() {
                    return Err(Rejection::StillRunning(task));
                }
                let spec = Arc::clone(&vm.spec);
                self.remove_container(at, task, false)?;
                self.remove_anonymous(at, &spec);
                Ok(())
            }
            ServiceStep::Fail { slot } => {
                self.change_rollout(at, id, |rollout| rollout.failed.extend([slot]))
            }
            ServiceStep::Pause { reason } => self.pause_rollout(at, id, &reason),
            ServiceStep::RollBack { reason } => {
                let service = self.own_service(at, id, None)?.clone();
                if service.state() != Some(RolloutState::Updating) {
                    return Err(conflict("no update is running"));
                }
                let failure = Some(shortened(&reason));
                // The stored text must not depend on the wording of a rejection.
                let impossible = "the rollback is impossible; `docker service rollback` says why";
                self.atomically(|fleet| fleet.roll_back(at, service, failure))
                    .or_else(|_| self.pause_rollout(at, id, &format!("{reason}; {impossible}")))
            }
            ServiceStep::Complete => self.complete_rollout(at, id),
            ServiceStep::Report(problem) => {
                let problem = problem.as_deref().map(shortened);
                self.put_service(Service { problem, ..self.own_service(at, id, None)?.clone() });
                Ok(())
            }
        }
    }

    fn add_task(
        &mut self,
        at: ApplyContext,
        service: &Service,
        batch: &NewTasks,
        new: NewTask,
    ) -> Result<(), Rejection> {
        let NewTask { id, slot, attempt } = new;
        if service.template(batch.template).is_none() || !self.slots(service).contains(slot) {
            return Err(conflict("the service has no such template or slot"));
        }
        let active = self.tasks_in_slot(service.id, slot).filter(|vm| is_active(vm));
        let (ended, live): (Vec<_>, Vec<_>) = active.partition(|vm| vm.has_ended());
        let is_same = |vm: &&ContainerVm| vm.task().is_some_and(|it| it.template == batch.template);
        if (live.len() > 1 || live.iter().any(is_same)) && !planted::is(Bug::SlotUnchecked) {
            return Err(conflict("the slot is already filled"));
        }
        let predecessor = ended.iter().copied().find(is_same).filter(|_| self.has_safeguards());
        let policy = service.template(batch.template).map(|it| &it.restart);
        let restarts = predecessor.zip(policy).and_then(|(vm, policy)| restarts_after(vm, policy));
        let ended: Vec<ContainerId> = ended.into_iter().map(|vm| vm.id).collect();
        let (name, mut spec) = (new.name(service.name()), batch.spec.clone());
        if spec.hostname.is_empty() {
            spec.hostname = id.short();
        }
        let labels = [
            (SERVICE_ID_LABEL, service.id.to_string()),
            (SERVICE_NAME_LABEL, service.name().to_owned()),
            (TASK_ID_LABEL, id.to_string()),
            (TASK_NAME_LABEL, name.clone()),
            (TEMPLATE_LABEL, batch.template.to_string()),
            (SLOT_LABEL, slot.to_string()),
        ];
        spec.labels.extend(labels.map(|(name, value)| (name.to_owned(), value)));
        if let Some([nic]) = spec.network.attachments().map(|own| &own.nics[..])
            && self.network(nic.network).is_some_and(Network::is_default)
            && !service.addresses.contains_key(&nic.network)
        {
            spec.labels.insert(LOCAL_NETWORK_LABEL.to_owned(), nic.network.to_string());
        }
        let mut extension: Extension = batch.extension.iter().cloned().chain(restarts).collect();
        extension
            .set(Setting::Task(Task { attempt, ..new_task(service.id, slot, batch.template) }));
        let new = NewContainer { id, name, spec, labels: Default::default(), reservation: None };
        // The new task takes over the quota of its predecessors.
        let held =
            ended.iter().filter_map(|id| self.container(*id)).filter(|_| self.has_safeguards());
        let held = Vec::from_iter(held.map(usage_at_rest));
        held.iter().for_each(|it| self.account_usage(at.endpoint, *it, Way::Out));
        let created = self.create_container(at, new, extension);
        held.iter().for_each(|it| self.account_usage(at.endpoint, *it, Way::In));
        created?;
        for task in ended {
            self.retire(at, task);
            self.take_out_of_quota(at, task);
        }
        Ok(())
    }

    /// Takes a task out of its slot, and orders it to stop.
    pub(super) fn retire(&mut self, at: ApplyContext, id: ContainerId) {
        // An unhealthy task may still be running when a rollback retires it.
        let has_failed = |vm: &ContainerVm| vm.has_failed() || vm.health == Some(Health::Unhealthy);
        let has_failed = self.container(id).is_some_and(has_failed);
        let phase =
            if has_failed && !self.is_frozen(id) { TaskPhase::Failed } else { TaskPhase::Retired };
        // The stop comes first, because only the stop of an active task begins a drain. It fails
        // only for a task that is already being removed.
        let _ = self.stop_container(at, id, None);
        if self.container(id).is_some_and(is_active) {
            self.change_task(at, id, |task| task.phase = phase);
            if phase == TaskPhase::Failed {
                self.take_out_of_quota(at, id);
            }
        }
    }

    fn take_out_of_quota(&mut self, at: ApplyContext, id: ContainerId) {
        let counts = |vm: &&ContainerVm| self.has_safeguards() && !vm.extension.outside_quota();
        let Some(vm) = self.container(id).filter(counts) else { return };
        self.account_usage(vm.endpoint(), usage_at_rest(vm), Way::Out);
        self.change_container(at, id, |vm| vm.extension.set(Setting::OutsideQuota));
    }

    /// Returns a copy from which these tasks have been removed.
    pub(crate) fn without_tasks(&self, tasks: &[ContainerId]) -> Fleet {
        let mut fleet = self.clone();
        tasks.iter().for_each(|id| fleet.drop_container(self.at_present(), *id));
        fleet
    }

    pub(super) fn change_task(
        &mut self,
        at: ApplyContext,
        id: ContainerId,
        change: impl FnOnce(&mut Task),
    ) {
        let Some(mut task) = self.container(id).and_then(ContainerVm::task).copied() else {
            return;
        };
        change(&mut task);
        self.change_container(at, id, |vm| vm.extension.set(Setting::Task(task)));
    }

    /// After a restore, returns a running container VM that is missing from the backup to its slot.
    /// It is newer than the tasks that the backup has there, so it replaces them.
    pub(in crate::fleet) fn recall_task(&mut self, at: ApplyContext, id: ContainerId) {
        let vm = self.container(id).filter(|_| self.feature_level >= FeatureLevel::SERVICES);
        let Some((vm, task)) = vm.and_then(|vm| Some((vm, task_of_labels(vm)?))) else { return };
        if self.service(task.service).is_none_or(|service| service.meta.endpoint != vm.endpoint()) {
            return;
        }
        let others = self.tasks_in_slot(task.service, task.slot).filter(|vm| is_active(vm));
        let mut others: Vec<&ContainerVm> = others.collect();
        // One task of another template may stay, as in a start-first update.
        let differs = |vm: &&ContainerVm| vm.task().is_some_and(|it| it.template != task.template);
        if let Some(position) = others.iter().position(differs) {
            others.remove(position);
        }
        for other in others.into_iter().map(|vm| vm.id).collect::<Vec<_>>() {
            self.change_task(at, other, |task| task.phase = TaskPhase::Retired);
        }
        self.change_container(at, id, |vm| {
            vm.extension.set(Setting::Task(task));
            // Older nodes report only changes of health, so a healthy task would never become ready.
            if matches!(vm.state, VmState::Running { .. }) {
                vm.health = vm.spec.health.as_ref().map(|_| Health::Healthy);
            }
        });
    }

    /// Rejects the start of a task that has left its slot, which the controller would stop again.
    pub(in crate::fleet) fn check_in_slot(vm: &ContainerVm) -> Result<(), Rejection> {
        match vm.task().is_none_or(|task| task.phase == TaskPhase::Active) {
            true => Ok(()),
            false => Err(Rejection::ServiceConflict(format!(
                "task {} is no longer a replica of its service; scale the service instead",
                vm.name
            ))),
        }
    }

    fn task_of(
        &self,
        at: ApplyContext,
        service: ServiceId,
        id: ContainerId,
    ) -> Result<&ContainerVm, Rejection> {
        let vm = self.touchable(at, id)?;
        let is_own = vm.task().is_some_and(|task| task.service == service);
        is_own.then_some(vm).ok_or(Rejection::NoSuchContainer(id))
    }

    fn complete_rollout(&mut self, at: ApplyContext, id: ServiceId) -> Result<(), Rejection> {
        let is_untried = self.service(id).filter(|_| self.has_safeguards()).is_some_and(|it| {
            it.spec.replicas == 0 && it.previous.as_ref().is_some_and(|old| old.replicas > 0)
        });
        self.change_rollout(at, id, |rollout| {
            rollout.completed_at = Some(at.time);
            rollout.state = match rollout.state.is_rollback() {
                true => RolloutState::RollbackCompleted,
                false => RolloutState::Completed,
            };
            if is_untried && !rollout.state.is_rollback() {
                "the service has no replicas, so the version is untested"
                    .clone_into(&mut rollout.reason);
            }
        })?;
        self.release_filled_slots(id);
        Ok(())
    }

    fn pause_rollout(
        &mut self,
        at: ApplyContext,
        id: ServiceId,
        reason: &str,
    ) -> Result<(), Rejection> {
        self.change_rollout(at, id, |rollout| {
            rollout.reason = shortened(reason);
            rollout.state = match rollout.state.is_rollback() {
                true => RolloutState::RollbackPaused,
                false => RolloutState::Paused,
            };
        })
    }

    fn change_rollout(
        &mut self,
        at: ApplyContext,
        id: ServiceId,
        change: impl FnOnce(&mut Rollout),
    ) -> Result<(), Rejection> {
        let mut service = self.own_service(at, id, None)?.clone();
        let rollout = service.rollout.as_mut().filter(|rollout| rollout.state.is_running());
        change(rollout.ok_or_else(|| conflict("no update or rollback is running"))?);
        if !service.state().is_some_and(RolloutState::is_running) {
            self.emit_service_event(at, &service, DockerAction::Updated);
        }
        self.put_service(service);
        Ok(())
    }

    /// Checks that no slot is filled twice, and that only existing services have active tasks.
    pub(in crate::fleet) fn check_slots(&self) -> Result<(), String> {
        let mut slots = std::collections::BTreeMap::<_, Vec<u64>>::new();
        for task in self.containers().filter(|vm| is_active(vm)).filter_map(ContainerVm::task) {
            let templates = slots.entry((task.service, task.slot)).or_default();
            if self.service(task.service).is_none() {
                return Err(format!("removed service {} has an active task", task.service));
            }
            if templates.len() > 1 || templates.contains(&task.template) {
                return Err(format!(
                    "slot {} of service {} is filled twice",
                    task.slot, task.service
                ));
            }
            templates.push(task.template);
        }
        Ok(())
    }
}

/// Returns the history for the successor of an ended task, if the policy counts within a window.
fn restarts_after(ended: &ContainerVm, policy: &TaskRestart) -> Option<Setting> {
    let VmState::Exited { finished_at, .. } = ended.state else { return None };
    let count = policy.window_ms.and(policy.max_attempts)?.min(RESTARTS_MAX) as usize;
    let all = [ended.extension.slot_restarts().unwrap_or_default(), &[finished_at]].concat();
    Some(Setting::SlotRestarts(all[all.len().saturating_sub(count)..].to_vec().into()))
}

/// Whether the container VM is a task that fills its slot.
pub(super) fn is_active(vm: &ContainerVm) -> bool {
    vm.task().is_some_and(|task| task.phase == TaskPhase::Active)
        && !matches!(vm.state, VmState::Removing { .. })
}

const fn new_task(service: ServiceId, slot: u32, template: u64) -> Task {
    let phase = TaskPhase::Active;
    Task { service, slot, template, attempt: 0, phase, ready_at: None, drains_until: None }
}

fn task_of_labels(vm: &ContainerVm) -> Option<Task> {
    let label = |name: &str| vm.spec.labels.get(name);
    // A client may have copied the labels of a task to a container of its own.
    label(TASK_ID_LABEL).filter(|id| **id == vm.id.to_string())?;
    let (slot, template) = (label(SLOT_LABEL)?.parse().ok()?, label(TEMPLATE_LABEL)?.parse().ok()?);
    Some(new_task(label(SERVICE_ID_LABEL)?.parse().ok()?, slot, template))
}

fn conflict(text: &str) -> Rejection {
    Rejection::ServiceConflict(text.to_owned())
}

fn shortened(text: &str) -> String {
    text.chars().take(REASON_MAX).collect()
}
