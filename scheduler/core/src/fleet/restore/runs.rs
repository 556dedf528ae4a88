//! Decides which runs and services of a backup go on.
//!
//! Every container VM that should run according to the backup is unconfirmed until a host reports
//! it. An unconfirmed VM is started again only if nothing suggests that it was stopped or replaced.

use crate::fleet::{ApplyContext, Fleet};
use berth_model::recovery::Hold;
use berth_model::service::{Service, ServiceSpec, Task, TaskPhase};
use berth_model::{
    ContainerId, ContainerVm, EndpointId, Epoch, Record, ServiceId, Setting, SettingKind, VmState,
};
use berth_wire::planted::{self, Bug};
use std::collections::BTreeSet;

impl Fleet {
    pub(super) fn unconfirm_runs(&mut self, at: ApplyContext) {
        for vm in self.containers.clone().values() {
            self.change_delta_history(at, vm.id, |it| it.found = None);
            let runs = matches!(vm.state, VmState::Starting { .. } | VmState::Running { .. });
            if (runs || self.awaits_start(vm)) && !vm.is_system_vm() {
                self.change_container(at, vm.id, |vm| {
                    vm.extension.set(Setting::Unconfirmed);
                    // Hosts do not report pauses, and this one may have ended.
                    vm.paused = None;
                });
            }
        }
    }

    /// Records that a host or a client has shown the container VM's record to be current.
    pub(in crate::fleet) fn confirm_run(&mut self, at: ApplyContext, id: ContainerId) {
        let record = Record::ContainerVm(id);
        if self.extension(&record).unconfirmed() {
            self.change_extension(at, record.clone(), |it| it.remove(SettingKind::Unconfirmed));
        }
        if self.hold_on(&record) == Some(&Hold::Stopped) {
            self.end_hold(at, record);
        }
    }

    /// Ends the holds that a running VM disproves: its disks exist, and have an owner.
    pub(in crate::fleet) fn confirm_disks(&mut self, at: ApplyContext, id: ContainerId) {
        let Some(vm) = self.containers.get(&id).filter(|_| self.has_safeguards()).cloned() else {
            return;
        };
        self.change_delta_history(at, id, |it| it.is_blank = false);
        if self.recovered_from().is_none() {
            return;
        }
        // A new run uses the disks that the records name. An older one has the right disks, wherever they are.
        let is_new = vm.epoch >= self.incarnation.first_epoch();
        if let Some(Hold::OtherCopy(other)) = vm.extension.hold() {
            if is_new {
                return;
            }
            self.set_aside_delta(at, id, *other);
        }
        self.end_hold(at, Record::ContainerVm(id));
        // A look at a volume with `docker run --rm` gives it no owner.
        let is_owner = !(is_new && (vm.spec.auto_remove || vm.is_system_vm()));
        for record in vm.spec.all_volumes().map(Record::Volume) {
            let hold = self.hold_on(&record);
            if is_owner && hold == Some(&Hold::Unclaimed)
                || is_new && hold == Some(&Hold::DiskMissing)
            {
                self.end_hold(at, record);
            }
        }
    }

    /// Follows a host's report of a run. `is_newer` says that the backup has no such run there.
    pub(in crate::fleet) fn run_found(
        &mut self,
        at: ApplyContext,
        id: ContainerId,
        is_newer: bool,
    ) {
        if self.recovered_from().is_none() {
            return;
        }
        self.confirm_run(at, id);
        if self.container(id).is_some_and(|vm| matches!(vm.state, VmState::Running { .. })) {
            self.confirm_disks(at, id);
        }
        if !is_newer {
            return;
        }
        self.change_container(at, id, |vm| (vm.restarts.due, vm.restarts.held) = (None, false));
        self.note_newer_placement(at);
        if self.roll_call.is_some() {
            return;
        }
        self.forget_known_files(at);
        let task = self.container(id).and_then(ContainerVm::task).copied();
        if let Some(task) = task
            && self.service(task.service).is_some_and(|it| !fits(self, it, &task))
        {
            self.put_hold(at, Record::Service(task.service), Hold::Tasks);
        }
    }

    /// Renames a container VM of the backup whose name a newer, running one has.
    pub(in crate::fleet) fn vacate_container_name(
        &mut self,
        at: ApplyContext,
        endpoint: EndpointId,
        name: &str,
    ) {
        let is_stale = |vm: &&ContainerVm| {
            self.recovered_from().is_some()
                && !self.is_newer_than_restore(&vm.meta)
                && vm.epoch < self.incarnation.first_epoch()
                && !vm.is_system_vm()
                && (vm.extension.unconfirmed() || vm.state.charged().is_none())
        };
        if let Some(id) = self.container_named(endpoint, name).filter(is_stale).map(|vm| vm.id) {
            let at = ApplyContext { endpoint, ..at };
            // If the name is too long or taken, the newer VM gets another name instead.
            let _ = self.rename_container(at, id, format!("{name}-old-{}", id.short()));
        }
    }

    /// Nothing is stopped for a container VM that may have been removed since the backup. System VMs have no
    /// mark for that, and a task loses it at its first start request, so only a run in the restored cell confirms them.
    /// A task that replaces one of the backup waits until an operator has confirmed the backup's policies.
    pub(crate) fn may_preempt(&self, vm: &ContainerVm) -> bool {
        let is_current =
            self.is_newer_than_restore(&vm.meta) || vm.epoch >= self.incarnation.first_epoch();
        let is_unmarked = vm.is_system_vm() || vm.task().is_some() && vm.epoch == Epoch(0);
        let is_for_stale_service = vm.epoch == Epoch(0)
            && self.are_moves_held()
            && vm
                .task()
                .and_then(|task| self.service(task.service))
                .is_some_and(|service| !self.is_newer_than_restore(&service.meta));
        !vm.extension.unconfirmed() && (is_current || !is_unmarked) && !is_for_stale_service
    }

    /// Whether berth may start the container VM without a client's request.
    pub(in crate::fleet) fn may_resume(&self, vm: &ContainerVm) -> bool {
        if !vm.extension.unconfirmed() {
            return true;
        }
        let is_unchanged = match vm.extension.delta_history().and_then(|it| it.found) {
            Some(epoch) => epoch <= vm.epoch,
            // An old version of an application can damage the data of a newer one.
            None => vm.spec.all_volumes().next().is_none(),
        };
        let is_held = |task: &Task| self.hold_on(&Record::Service(task.service)).is_some();
        is_unchanged
            && vm.extension.hold().is_none()
            && !vm.spec.all_volumes().any(|id| self.is_in_doubt(id))
            && !vm.task().is_some_and(is_held)
    }

    /// Whether a container that the backup lacks may mount the volume, if only to read it.
    pub fn may_have_unknown_user(&self, volume: &berth_model::Volume) -> bool {
        let hides_containers = |id| {
            self.needs_scan(id) || self.unknown_files(id).is_some_and(|it| !it.deltas.is_empty())
        };
        self.is_in_doubt(volume.id)
            || self.recovered_from().is_some()
                && !self.is_newer_than_restore(&volume.meta)
                && self.datastores.keys().copied().any(hides_containers)
    }

    /// Whether the volume may hold data that is newer than its record and the records of its users.
    pub fn is_in_doubt(&self, id: berth_model::VolumeId) -> bool {
        let record = Record::Volume(id);
        let is_old = self.volume(id).is_some_and(|it| !self.is_newer_than_restore(&it.meta));
        self.hold_on(&record).is_some()
            || is_old && self.datastore_of(&record).is_some_and(|on| self.needs_scan(on))
    }

    /// Whether the end of its run removes the container VM. A run that no host has reported may have a
    /// successor on a host that has not answered the roll call.
    pub(in crate::fleet) fn removes_at_exit(&self, vm: &ContainerVm) -> bool {
        vm.spec.auto_remove && !vm.extension.unconfirmed()
    }

    /// Removes the `--rm` container VMs whose runs ended without a successor, if every host has answered.
    fn remove_ended_runs(&mut self, at: ApplyContext) {
        if self.extension(&Record::Cell).unconfirmed() {
            self.change_extension(at, Record::Cell, |it| it.remove(SettingKind::Unconfirmed));
            return;
        }
        for vm in self.containers.clone().values() {
            if let (VmState::Exited { exit, .. }, Some(host)) = (&vm.state, vm.last_host)
                && vm.spec.auto_remove
                && vm.extension.unconfirmed()
                && vm.extension.hold().is_none()
                && !self.awaits_start(vm)
            {
                self.remove_exited(at, vm.id, host, exit.clone());
            }
        }
    }

    /// Cancels the start or restart of a container VM, and asks the operator instead.
    pub(in crate::fleet) fn hold_stopped(&mut self, at: ApplyContext, id: ContainerId) {
        let at = ApplyContext { endpoint: EndpointId::SYSTEM, ..at };
        let record = Record::ContainerVm(id);
        if self.stop_container(at, id, None).is_ok() && self.hold_on(&record).is_none() {
            self.put_hold(at, record, Hold::Stopped);
        }
    }

    /// Follows the end of a run. Nodes resend an exit that no cell has acknowledged before they
    /// answer the roll call. So the lost cell saw any other exit, and may have ordered it.
    pub(in crate::fleet) fn review_exit(&mut self, at: ApplyContext, id: ContainerId) {
        let is_doubtful = |vm: &ContainerVm| vm.extension.unconfirmed() && self.awaits_start(vm);
        if self.roll_call.is_none() && self.container(id).is_some_and(is_doubtful) {
            self.hold_stopped(at, id);
        }
    }

    /// Compares the backup with the answers of all hosts, before any controller acts.
    pub(in crate::fleet) fn review_roll_call(&mut self, at: ApplyContext) {
        self.remove_ended_runs(at);
        if self.recovered_from().is_none() || planted::is(Bug::BackupTrusted) {
            return;
        }
        self.forget_known_files(at);
        self.hold_cluster_drains(at);
        let unexplained = self.volumes().filter(|it| self.is_unclaimed(it.id) || hides_writers(it));
        let endpoints: BTreeSet<EndpointId> = unexplained.map(|it| it.endpoint()).collect();
        for service in self.services.clone().values() {
            if !self.is_confirmed(service) {
                self.put_hold(at, Record::Service(service.id), Hold::Tasks);
            } else if service.spec.replicas == 0 && !endpoints.contains(&service.meta.endpoint) {
                // Hosts have reported the writers that the scan did not know.
                self.end_hold(at, Record::Service(service.id));
            }
        }
        let served = self.volumes().filter(|it| hides_writers(it));
        for endpoint in served.map(|it| it.endpoint()).collect::<BTreeSet<_>>() {
            self.hold_idle_services(at, endpoint);
        }
        let preempts = self.clusters().any(|cluster| cluster.policy.preemption);
        for vm in self.containers.clone().values().filter(|vm| vm.extension.unconfirmed()) {
            let is_unread = vm.datastore.is_some_and(|id| self.needs_scan(id));
            if self.awaits_start(vm) && (preempts || is_unread || !self.may_resume(vm)) {
                self.hold_stopped(at, vm.id);
            }
        }
    }

    /// Holds the endpoint's services that have no replicas in the backup. A newer version of any of them may
    /// have written a volume that has no container.
    pub(super) fn hold_idle_services(&mut self, at: ApplyContext, endpoint: EndpointId) {
        let idle = self
            .services_of(endpoint)
            .filter(|it| it.spec.replicas == 0 && !self.is_newer_than_restore(&it.meta));
        for id in idle.map(|it| it.id).collect::<Vec<_>>() {
            self.put_hold(at, Record::Service(id), Hold::Tasks);
        }
    }

    pub(super) fn awaits_start(&self, vm: &ContainerVm) -> bool {
        matches!(vm.state, VmState::Waiting { .. })
            || vm.restarts.due.is_some()
            || vm.has_ended() && self.is_frozen(vm.id)
    }

    /// Whether the service has exactly the tasks of its spec, on hosts or at least on datastores.
    fn is_confirmed(&self, service: &Service) -> bool {
        let tasks: Vec<&Task> =
            self.tasks_of(service.id).filter(|vm| exists(vm)).filter_map(active).collect();
        let slots: BTreeSet<u32> = tasks.iter().map(|task| task.slot).collect();
        slots.len() == service.spec.replicas as usize
            && tasks.iter().all(|it| fits(self, service, it))
    }

    /// Ends the hold of a service whose updated spec replaces no running task. If none runs, only another
    /// image shows that the client is not about to start the backup's version by accident.
    pub(in crate::fleet) fn review_update(
        &mut self,
        at: ApplyContext,
        id: ServiceId,
        before: &ServiceSpec,
    ) {
        let record = Record::Service(id);
        let Some(service) = self.service(id).filter(|_| self.hold_on(&record).is_some()) else {
            return;
        };
        let is_scaled = service.spec.replicas != before.replicas;
        let is_wanted = |task: &&Task| {
            fits(self, service, task) || is_scaled && task.template == service.spec.template.id
        };
        let running: Vec<&Task> =
            self.tasks_of(id).filter(|vm| is_reported(vm)).filter_map(active).collect();
        let is_new = service.spec.template.image != before.template.image;
        if running.iter().all(is_wanted) && (is_new || !running.is_empty()) {
            self.end_hold(at, record);
        }
    }
}

/// Whether containers write the volume through a file server. Its epoch then shows neither their
/// writes nor their identity.
pub(super) fn hides_writers(volume: &berth_model::Volume) -> bool {
    volume.is_shared() || volume.holds_pushed_files()
}

/// Whether a host runs the container VM, or a datastore has its disk.
pub(super) fn exists(vm: &ContainerVm) -> bool {
    is_reported(vm) || vm.extension.delta_history().is_some_and(|it| it.found.is_some())
}

fn is_reported(vm: &ContainerVm) -> bool {
    vm.state.charged().is_some() && !vm.extension.unconfirmed()
}

fn active(vm: &ContainerVm) -> Option<&Task> {
    vm.task().filter(|task| task.phase == TaskPhase::Active)
}

fn fits(fleet: &Fleet, service: &Service, task: &Task) -> bool {
    task.template == service.spec.template.id && fleet.slots(service).contains(task.slot)
}
