//! The ready replicas of a service, and the drain of a task before it stops.
//!
//! ```text
//!  ready ── any stop order ─► withdrawn ── drain time passes ─► the node receives the order
//! ```
//!
//! Guarantees: no cold migration, preemption or rollout stops a ready task if that leaves too few
//! ready replicas. A signal, a pause, a fence and the removal of a task or its service skip the drain.

use crate::fleet::{ApplyContext, Fleet};
use berth_model::mobility::MigrationBlocker;
use berth_model::service::{Service, Task};
use berth_model::{ContainerVm, EndpointId, HostState, ServiceId, Setting, Timestamp, VmState};
use berth_wire::planted::{self, Bug};

impl Fleet {
    /// Whether the container VM is a task that is running and healthy on a responsive host.
    pub fn is_ready(&self, vm: &ContainerVm) -> bool {
        let host = || self.host(vm.state.charged()?.0);
        vm.is_serving() && host().is_some_and(|it| matches!(it.state, HostState::Connected { .. }))
    }

    /// Returns the number of slots that have a ready task.
    pub fn ready_replicas(&self, service: ServiceId) -> u32 {
        self.indexes.services.tasks.get(&service).map_or(0, |tasks| tasks.ready_slots)
    }

    /// For a ready task, returns its service, and how many ready replicas that has above its minimum.
    pub fn spare_replicas(&self, vm: &ContainerVm) -> Option<(&Service, u32)> {
        let service = self.service(vm.task()?.service).filter(|_| self.is_ready(vm))?;
        if planted::is(Bug::MinimumUnchecked) {
            return None;
        }
        Some((service, self.ready_replicas(service.id).saturating_sub(service.spec.minimum())))
    }

    /// Checks that a cold migration or a preemption may stop the container VM.
    pub(crate) fn check_minimum(&self, vm: &ContainerVm) -> Result<(), MigrationBlocker> {
        self.check_minimums([vm]).map_err(|(_, why)| why)
    }

    /// Like [`Self::check_minimum`], for container VMs that stop together.
    pub(crate) fn check_minimums<'a>(
        &self,
        vms: impl IntoIterator<Item = &'a ContainerVm>,
    ) -> Result<(), (&'a ContainerVm, MigrationBlocker)> {
        let mut stopped = Vec::new();
        for vm in vms {
            let Some((service, spare)) = self.spare_replicas(vm) else { continue };
            stopped.push(service.id);
            if stopped.iter().filter(|id| **id == service.id).count() > spare as usize {
                let (minimum, replicas) = (service.spec.minimum(), service.spec.replicas);
                let service = service.name().to_owned();
                return Err((vm, MigrationBlocker::MinimumReady { service, minimum, replicas }));
            }
        }
        Ok(())
    }

    /// Whether a rollout or a scale-down may stop the task.
    pub(crate) fn may_retire(&self, vm: &ContainerVm) -> bool {
        self.retirement_floor(vm).is_none_or(|(id, floor)| self.ready_replicas(id) > floor)
    }

    /// If stopping the task leaves its slot without a ready task, returns its service and the number
    /// of ready replicas that must remain.
    pub(crate) fn retirement_floor(&self, vm: &ContainerVm) -> Option<(ServiceId, u32)> {
        let task = vm.task().filter(|_| self.is_ready(vm))?;
        let service = self.service(task.service)?;
        let mut slot = self.tasks_in_slot(task.service, task.slot);
        if slot.any(|other| other.id != vm.id && self.is_ready(other)) {
            return None;
        }
        let spec = &service.spec;
        // The failures that the policy tolerates must not hold up the other slots.
        let rollout = service.rollout.as_ref().filter(|_| spec.min_ready.is_none());
        let tolerated = rollout.map_or(0, |rollout| rollout.failed.len() as u32);
        // A surplus task may hold the capacity that a remaining slot waits for.
        let floor = match task.slot > spec.replicas {
            true => spec.minimum().min(spec.replicas.saturating_sub(1)),
            false => spec.update_minimum(service.policy()).saturating_sub(tolerated),
        };
        Some((service.id, floor))
    }

    /// Whether the node must not receive the container VM's stop order yet.
    pub fn is_draining(&self, vm: &ContainerVm) -> bool {
        vm.task().is_some_and(|task| task.drains_until.is_some())
    }

    /// Updates the times of a task that is about to be stored as `after`.
    pub(in crate::fleet) fn follow_task(
        &self,
        at: ApplyContext,
        before: &ContainerVm,
        after: &mut ContainerVm,
    ) {
        let Some(task) = after.task().copied() else { return };
        let ready_at = task.ready_at.or_else(|| after.is_serving().then_some(at.time));
        let drains_until = match after.state {
            VmState::Running { stop: Some(_), .. } if before.is_serving() => {
                let frontends = &self.indexes.services.frontends;
                let service =
                    self.service(task.service).filter(|it| frontends.contains_key(&it.id));
                let drain = service.map(|service| service.spec.drain_ms).filter(|ms| *ms > 0);
                drain.map(|ms| Timestamp(at.time.0.saturating_add(ms)))
            }
            VmState::Running { stop: Some(_), .. } => task.drains_until,
            VmState::Running { stop: None, .. }
            | VmState::Pending { .. }
            | VmState::Created
            | VmState::Waiting { .. }
            | VmState::Starting { .. }
            | VmState::Exited { .. }
            | VmState::Removing { .. } => None,
        };
        if (ready_at, drains_until) != (task.ready_at, task.drains_until) {
            after.extension.set(Setting::Task(Task { ready_at, drains_until, ..task }));
        }
    }

    /// Releases the stop orders of the tasks whose drain time has passed.
    pub(in crate::fleet) fn end_drains(&mut self) {
        let at = ApplyContext { index: self.index, time: self.time, endpoint: EndpointId::SYSTEM };
        while let Some((until, id)) = self.indexes.services.drains.get_min().copied()
            && until <= self.time
        {
            self.indexes.services.drains.remove(&(until, id));
            self.change_task(at, id, |task| task.drains_until = None);
        }
    }
}
