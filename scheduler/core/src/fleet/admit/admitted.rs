//! Distinguishes admitted work from new demand. Admission control guards only the latter.
//!
//! Work stays admitted through a failover, a shutdown of its host, a restart and the replacement of a task.
//! It is new demand after a client has stopped it, after a preemption, and once it has grown.
//!
//! An admitted container VM also keeps its part of the quota between two runs, even if the quota is lowered.

use crate::fleet::{ApplyContext, Fleet};
use berth_model::Admission;
use berth_model::availability::HaPolicy;
use berth_model::protection::Admitted;
use berth_model::service::{RestartCondition, RolloutState, Service, Slots, Task};
use berth_model::{
    ContainerId, ContainerVm, Host, Record, ServiceId, Setting, SettingKind, VmState,
};
use berth_wire::planted::{self, Bug};
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of a service's vacant slots that stay admitted. Each change hashes them all.
const SLOTS_MAX: usize = 1024;

impl Fleet {
    /// Whether the container VM may start on the capacity that is reserved for failovers.
    pub fn is_admitted(&self, vm: &ContainerVm) -> bool {
        let demand = &vm.spec.demand;
        self.is_recovering(vm.id)
            || vm.extension.admitted().is_some_and(|it| it.covers(demand))
            || self.has_safeguards()
                && self.claimed(vm).is_some_and(|held| self.is_takeover(held, demand))
    }

    /// Returns the host whose shutdown makes the container VM wait for another.
    pub(crate) fn shut_down_on(&self, vm: &ContainerVm) -> Option<&Host> {
        self.host(vm.extension.admitted().and(vm.last_host).filter(|id| self.is_handing_over(*id))?)
    }

    /// Updates a container VM that is about to be stored as `after`. It has the setting `Admitted` only
    /// between two runs.
    pub(in crate::fleet) fn follow_admission(&self, before: &ContainerVm, after: &mut ContainerVm) {
        let is_waiting = matches!(after.state, VmState::Waiting { .. });
        if !is_waiting && after.restarts.due.is_none() {
            if after.extension.admitted().is_some() {
                after.extension.remove(SettingKind::Admitted);
            }
        } else if self.has_safeguards()
            && after.extension.admitted().is_none()
            && (after.restarts.due.or(before.restarts.due).is_some()
                || before.extension.quota_claim().is_some()
                || Fleet::failed_restart(before).is_some()
                || has_missed_failover(before)
                || before.comes_back && !before.displaced && !planted::is(Bug::AdmissionForgotten)
                || before.state == VmState::Created && self.replaces_admitted_task(after))
        {
            after.extension.set(Setting::Admitted(Admitted::of(&before.spec.demand).into()));
        }
    }

    /// Like [`Self::follow_admission`], for the setting `QuotaClaim`. A claim begins only as a run ends, so it
    /// never raises the endpoint's usage.
    pub(in crate::fleet) fn follow_quota(&self, before: &ContainerVm, after: &mut ContainerVm) {
        let (old, new) = (&before.spec.demand, &after.spec.demand);
        let is_frozen = matches!(after.state, VmState::Exited { .. })
            && after.task().is_none()
            && self.is_frozen(after.id);
        let returns = (after.extension.admitted().is_some() || is_frozen)
            && matches!(after.state, VmState::Exited { .. } | VmState::Waiting { .. })
            && new.cpu <= old.cpu
            && new.memory_class() <= old.memory_class();
        if !returns {
            if after.extension.quota_claim().is_some() {
                after.extension.remove(SettingKind::QuotaClaim);
            }
            return;
        }
        let has_just_ended = before.state.charged().is_some()
            || before.restarts.due.is_none() && after.restarts.due.is_some();
        if let Some(host) = before.last_host.and_then(|id| self.host(id))
            && has_just_ended
            && self.has_safeguards()
        {
            after.extension.set(Setting::QuotaClaim(new.charge(host.facts.vm_overhead)));
        }
    }

    pub(in crate::fleet) fn mark_admitted(&mut self, at: ApplyContext, id: ContainerId) {
        if self.has_safeguards() {
            self.change_container(at, id, |vm| {
                vm.extension.set(Setting::Admitted(Admitted::of(&vm.spec.demand).into()))
            });
        }
    }

    /// Follows a container VM that has got or left a host. A task passes its admission on to its slot, and
    /// the slot's next task takes it. The slot of a smaller task keeps it for a rollback, until the update completes.
    pub(in crate::fleet) fn follow_slot(&mut self, at: ApplyContext, before: &ContainerVm) {
        let Some(task) = before.task().filter(|_| self.has_safeguards()) else { return };
        let (demand, claim) = (&before.spec.demand, self.claim_of_slot(task));
        let is_kept = claim.is_some_and(|it| it.covers(demand) && *it != Admitted::of(demand))
            && matches!(
                self.service(task.service).and_then(Service::state),
                Some(RolloutState::Updating | RolloutState::Paused | RolloutState::RollbackStarted)
            );
        if before.state.charged().is_none() {
            if !is_kept {
                self.change_slots(task.service, |all| drop(all.remove(&task.slot)));
            }
            return;
        }
        if !self.leaves_vacancy(before, task) {
            return;
        }
        self.change_slots(task.service, |all| {
            if !is_kept && all.len() < SLOTS_MAX {
                all.insert(task.slot, Admitted::of(&before.spec.demand));
            }
        });
        let waiting = self.tasks_in_slot(task.service, task.slot).find(|vm| {
            matches!(vm.state, VmState::Waiting { ended: None, .. })
                && self.replaces_admitted_task(vm)
        });
        if let Some(id) = waiting.map(|vm| vm.id) {
            self.mark_admitted(at, id);
        }
    }

    /// Whether the task ran under admission control, and another task will take its place.
    fn leaves_vacancy(&self, left: &ContainerVm, task: &Task) -> bool {
        let cluster =
            left.state.charged().and_then(|(host, _)| self.cluster(self.host(host)?.cluster));
        let is_refilled = |it: &Service| {
            self.slots(it).contains(task.slot)
                && (left.state.is_stopping()
                    || it.spec.template.restart.condition != RestartCondition::Never)
        };
        cluster.is_some_and(|it| it.policy.admission != Admission::Off)
            && self.service(task.service).is_some_and(is_refilled)
            && !(left.displaced || left.comes_back || self.is_recovering(left.id))
            && self.tasks_in_slot(task.service, task.slot).all(|it| it.state.charged().is_none())
    }

    /// Makes the slots that a service has given up new demand again.
    pub(in crate::fleet) fn limit_admitted_slots(&mut self, service: &Service) {
        let settings = self.extension(&Record::Service(service.id)).clone();
        let slots = Slots { count: service.spec.replicas, skipped: settings.skipped_slots() };
        self.change_slots(service.id, |all| all.retain(|slot, _| slots.contains(*slot)));
    }

    /// Ends the claims that were kept for a rollback.
    pub(in crate::fleet) fn release_filled_slots(&mut self, service: ServiceId) {
        if self.extension(&Record::Service(service)).admitted_slots().is_some() {
            let running = self.tasks_of(service).filter(|vm| vm.state.charged().is_some());
            let filled: BTreeSet<u32> = running.filter_map(|vm| Some(vm.task()?.slot)).collect();
            self.change_slots(service, |all| all.retain(|slot, _| !filled.contains(slot)));
        }
    }

    pub(crate) fn claim_of_slot(&self, task: &Task) -> Option<&Admitted> {
        self.extension(&Record::Service(task.service)).admitted_slots()?.get(&task.slot)
    }

    fn change_slots(
        &mut self,
        service: ServiceId,
        change: impl FnOnce(&mut BTreeMap<u32, Admitted>),
    ) {
        self.change_extension(self.at_present(), Record::Service(service), |it| {
            let mut all = it.admitted_slots().cloned().unwrap_or_default();
            change(&mut all);
            match all.is_empty() {
                true => it.remove(SettingKind::AdmittedSlots),
                false => it.set(Setting::AdmittedSlots(all.into())),
            }
        });
    }

    fn replaces_admitted_task(&self, vm: &ContainerVm) -> bool {
        vm.task().is_some_and(|task| {
            self.claim_of_slot(task).is_some_and(|it| it.covers(&vm.spec.demand))
                && !self
                    .tasks_in_slot(task.service, task.slot)
                    .any(|it| it.state.charged().is_some() || self.is_admitted(it))
        })
    }
}

/// Whether the container VM went down with its host, and a client has to start it.
fn has_missed_failover(vm: &ContainerVm) -> bool {
    matches!(&vm.state, VmState::Exited { exit, .. } if exit.is_lost_with_host())
        && HaPolicy::of(&vm.spec).fails_over
}
