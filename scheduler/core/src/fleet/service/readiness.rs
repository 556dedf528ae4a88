//! The ready replicas of a service, and the drain of a task before it stops.
//!
//! ```text
//!  ready ── any stop order ─► withdrawn ── drain time passes ─► the node receives the order
//! ```
//!
//! Guarantees: no cold migration, preemption or rollout stops a ready task if that leaves too few
//! ready replicas. A signal, a pause, a fence and the removal of a task or its service skip the drain.

use super::tasks::is_active;
use crate::fleet::{ApplyContext, Fleet};
use berth_model::mobility::MigrationBlocker;
use berth_model::service::{Service, Task};
use berth_model::{ContainerVm, EndpointId, HostState, ServiceId, Setting, Timestamp, VmState};
use berth_wire::planted::{self, Bug};
use std::collections::BTreeMap;

/// The reason why none of a slot's tasks runs on a responsive host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Obstacle {
    /// No host takes the task of the current template.
    NoHost,
    /// A task's host has been unresponsive since this time.
    Unresponsive(Timestamp),
    /// The slot has no task that could run.
    Vacant,
}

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
        let is_allowed = |stuck| {
            self.retirement_floor(vm, stuck)
                .is_none_or(|(id, floor)| self.ready_replicas(id) > floor)
        };
        let service = vm.task().and_then(|task| self.service(task.service));
        is_allowed(0) || service.is_some_and(|it| is_allowed(self.stuck_slots(it).len() as u32))
    }

    /// Returns the slots for which a running rollout need not wait, except its failed slots. The
    /// planner leaves out the obstacles that may soon pass.
    pub(crate) fn stuck_slots(&self, service: &Service) -> BTreeMap<u32, Obstacle> {
        let rollout = service.rollout.as_ref().filter(|it| it.state.is_running());
        let Some(rollout) = rollout.filter(|_| self.has_safeguards()) else {
            return BTreeMap::new();
        };
        let ready = self.ready_slots(service.id);
        let slots = self
            .slots(service)
            .iter()
            .filter(|it| ready.binary_search(it).is_err() && !rollout.failed.contains(it));
        let mut all =
            BTreeMap::from_iter(slots.filter_map(|it| Some((it, self.obstacle(service, it)?))));
        if service.problem.is_none() && all.values().all(|it| *it != Obstacle::NoHost) {
            all.retain(|_, it| *it != Obstacle::Vacant);
        }
        all
    }

    fn obstacle(&self, service: &Service, slot: u32) -> Option<Obstacle> {
        let (mut found, mut is_vacant) = (None, true);
        for vm in self.tasks_in_slot(service.id, slot) {
            is_vacant &= !is_active(vm);
            if let Some(host) = vm.state.charged().and_then(|(host, _)| self.host(host)) {
                let HostState::Silent { since } = host.state else { return None };
                found = Some(Obstacle::Unresponsive(since));
            } else if let VmState::Pending { refused: Some(_) }
            | VmState::Waiting { refused: Some(_), .. } = vm.state
                && is_active(vm)
                && vm.task().is_some_and(|it| it.template == service.spec.template.id)
            {
                found = found.or(Some(Obstacle::NoHost));
            }
        }
        found.or(is_vacant.then_some(Obstacle::Vacant))
    }

    /// If stopping the task leaves its slot without a ready task, returns its service and the number
    /// of ready replicas that must remain. `stuck` slots lower a default minimum, but not to zero.
    pub(crate) fn retirement_floor(
        &self,
        vm: &ContainerVm,
        stuck: u32,
    ) -> Option<(ServiceId, u32)> {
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
        let usual = spec.update_minimum(service.policy()).saturating_sub(tolerated);
        let floor = match self.slots(service).contains(task.slot) {
            true if rollout.is_some() => usual.saturating_sub(stuck).max(usual.min(1)),
            true => usual,
            // A surplus task may hold the capacity that a remaining slot waits for.
            false => spec.minimum().min(spec.replicas.saturating_sub(1)),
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
