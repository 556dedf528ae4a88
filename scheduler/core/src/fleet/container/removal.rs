//! Removal of container VMs. The name is freed at once, and the record is deleted once a node has
//! discarded the VM's files on the datastore.
//!
//! ```text
//!  rm, never started ───────────────────────────────────────────────────────────────────────► gone
//!  rm, exited ──────────► Removing { host: any connected host with access } ──── Discarded ─► gone
//!  rm --force, running ─► Removing { host: current host, charge } ──── VmExited, Discarded ─► gone
//! ```
//!
//! Guarantees: a VM that may still be running is released only by its own host, or once that host
//! is proved to be fenced. The removal of a stopped VM is reassigned when its host becomes
//! unresponsive, and waits if no host reaches the datastore.

use crate::fleet::{ApplyContext, Departed, Fleet};
use berth_model::change::{Answer, Change};
use berth_model::{
    ContainerId, ContainerVm, DatastoreId, Epoch, Exit, HostId, HostState, Rejection, VmState,
};
use std::sync::Arc;

/// Docker's exit code for a process killed by SIGKILL.
const KILLED: i32 = 128 + 9;

impl Fleet {
    pub(in crate::fleet) fn remove_container(
        &mut self,
        at: ApplyContext,
        id: ContainerId,
        force: bool,
    ) -> Answer {
        let vm = self.touchable(at, id)?;
        let spec = vm.spec.clone();
        match &vm.state {
            VmState::Removing { .. } => return Err(Rejection::BeingRemoved(id)),
            VmState::Pending { .. } | VmState::Created => self.remove_stored(at, id, None),
            VmState::Waiting { ended, .. } => {
                let exit = ended.as_ref().map(|ended| ended.exit.clone());
                self.remove_stored(at, id, exit);
            }
            // Clients see an exited VM with a scheduled restart as running, so removing it requires
            // `force`.
            VmState::Exited { .. } if vm.restarts.due.is_some() && !force => {
                return Err(Rejection::StillRunning(id));
            }
            VmState::Exited { exit, .. } => {
                let exit = Some(exit.clone());
                self.remove_stored(at, id, exit);
            }
            VmState::Starting { .. } | VmState::Running { .. } if !force => {
                return Err(Rejection::StillRunning(id));
            }
            VmState::Starting { host, charge, .. } | VmState::Running { host, charge, .. } => {
                let (host, charge) = (Some(*host), Some(*charge));
                self.free_name(id);
                self.change_container(at, id, |vm| {
                    vm.state = VmState::Removing { host, charge, exit: None };
                    vm.displaced = false;
                    vm.comes_back = false;
                });
            }
        }
        self.end_hold(at, berth_model::Record::ContainerVm(id));
        // The container may have started before the upgrade, or have received only copies.
        self.remember_uses(at, &spec, berth_model::Timestamp(0));
        Ok(Change::ContainerChanged { container: id })
    }

    /// Removes an auto-remove container VM whose run has ended, along with its anonymous volumes.
    /// The host that ran the VM discards its files.
    pub(in crate::fleet) fn remove_exited(
        &mut self,
        at: ApplyContext,
        id: ContainerId,
        host: HostId,
        exit: Exit,
    ) {
        let Some(spec) = self.container(id).map(|vm| Arc::clone(&vm.spec)) else { return };
        self.free_name(id);
        let exit = Some(exit);
        self.leave_host(at, id, VmState::Removing { host: Some(host), charge: None, exit });
        self.end_hold(at, berth_model::Record::ContainerVm(id));
        self.remove_anonymous(at, &spec);
        if !self.host(host).is_some_and(|host| is_connected(&host.state)) {
            self.evict_removals(at, host);
        }
    }

    /// Applies a node's report that it has deleted all files of the container VM.
    pub(in crate::fleet) fn discarded(
        &mut self,
        at: ApplyContext,
        host: HostId,
        id: ContainerId,
    ) -> bool {
        let Some(vm) = self.container(id) else { return false };
        let VmState::Removing { host: chosen, charge, exit } = &vm.state else { return false };
        // While the VM may still be running on a host, accept the report that its files were
        // deleted only from that host.
        if charge.is_some() && *chosen != Some(host) {
            return false;
        }
        let killed = Exit { code: KILLED, oom_killed: false, error: String::new() };
        let exit = exit.clone().or_else(|| charge.is_some().then_some(killed));
        self.finish_removal(at, id, exit);
        true
    }

    /// For each container VM that is being removed and has no host to delete its files, assigns a
    /// connected host.
    pub(in crate::fleet) fn assign_removals(&mut self, at: ApplyContext) {
        let unassigned = self.indexes.unassigned_removals.clone();
        for id in unassigned {
            self.reassign_removal(at, id);
        }
    }

    /// Completes the removal of container VMs whose files were on a permanently lost datastore,
    /// where no host can delete them.
    pub(in crate::fleet) fn complete_removals_on(
        &mut self,
        at: ApplyContext,
        datastore: DatastoreId,
    ) {
        let left = self.containers().filter_map(|vm| {
            let VmState::Removing { charge: None, exit, .. } = &vm.state else { return None };
            (vm.datastore == Some(datastore)).then(|| (vm.id, exit.clone()))
        });
        let left: Vec<(ContainerId, Option<Exit>)> = left.collect();
        left.into_iter().for_each(|(id, exit)| self.finish_removal(at, id, exit));
    }

    /// Reassigns to other hosts the deletion of removed VMs' files that an unresponsive host was to
    /// perform. Skips VMs that may still be running on that host.
    pub(in crate::fleet) fn evict_removals(&mut self, at: ApplyContext, host: HostId) {
        let stored: Vec<ContainerId> = self
            .containers_on(host)
            .filter(|vm| matches!(vm.state, VmState::Removing { charge: None, .. }))
            .map(|vm| vm.id)
            .collect();
        for id in stored {
            self.reassign_removal(at, id);
        }
    }

    fn reassign_removal(&mut self, at: ApplyContext, id: ContainerId) {
        let Some(vm) = self.container(id) else { return };
        let VmState::Removing { host: before, charge: None, exit } = &vm.state else { return };
        let host = vm.datastore.and_then(|datastore| self.discarding_host(vm, datastore));
        if host != *before {
            let exit = exit.clone();
            self.set_state(at, id, VmState::Removing { host, charge: None, exit });
        }
    }

    fn remove_stored(&mut self, at: ApplyContext, id: ContainerId, exit: Option<Exit>) {
        let Some(vm) = self.container(id) else { return };
        let stored = vm.datastore.filter(|_| vm.epoch > Epoch(0) || vm.visited);
        let host = stored.and_then(|datastore| self.discarding_host(vm, datastore));
        self.free_name(id);
        if stored.is_some() {
            self.set_state(at, id, VmState::Removing { host, charge: None, exit });
        } else {
            // The VM has no files to delete, because a node creates the VM's directory only at the
            // first start.
            self.finish_removal(at, id, exit);
        }
    }

    /// Chooses the host that discards the VM's files: its last host if eligible, otherwise the
    /// eligible host with the lowest id.
    fn discarding_host(&self, vm: &ContainerVm, datastore: DatastoreId) -> Option<HostId> {
        let is_eligible = |id: &HostId| {
            let reaches = self.host(*id).is_some_and(|host| {
                is_connected(&host.state) && host.facts.datastores.contains_key(&datastore)
            });
            // Skip a host that must also delete an orphaned delta disk of this VM. Its `Discarded`
            // report could refer to either disk.
            reaches && !self.has_leftover(*id, vm.id)
        };
        vm.last_host
            .filter(is_eligible)
            .or_else(|| self.datastore(datastore)?.hosts.iter().copied().find(is_eligible))
    }

    fn finish_removal(&mut self, at: ApplyContext, id: ContainerId, exit: Option<Exit>) {
        self.drop_container(at, id);
        self.departed.add(id, Departed { exit, at: at.time });
    }

    fn free_name(&mut self, id: ContainerId) {
        let Some(vm) = self.containers.get(&id) else { return };
        self.names.containers.remove(&(vm.endpoint(), vm.name.clone()));
    }
}

pub(in crate::fleet) fn is_connected(state: &HostState) -> bool {
    match state {
        HostState::Connected { .. } => true,
        HostState::Silent { .. } => false,
    }
}
