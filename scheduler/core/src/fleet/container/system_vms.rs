//! The dependencies of system VMs: a file server starts before its clients and stops after them, and
//! a lease protects a file server or builder that is in use.

use crate::fleet::admit::invalid;
use crate::fleet::{ApplyContext, Fleet};
use berth_model::change::{Answer, Change};
use berth_model::system_vm::{IN_USE_LABEL, LEASE_MS};
use berth_model::{
    ContainerId, ContainerSpec, ContainerVm, FeatureLevel, HostId, HostState, Rejection, VmState,
};

impl Fleet {
    pub(in crate::fleet) fn keep_in_use(&mut self, at: ApplyContext, id: ContainerId) -> Answer {
        let vm = self.touchable(at, id)?;
        if !vm.is_system_vm() {
            return Err(invalid("container VM", &vm.name, "it must be a file server or a builder"));
        }
        if !matches!(vm.state, VmState::Running { stop: None, .. }) {
            return Err(Rejection::NotRunning(id));
        }
        let mut spec = ContainerSpec::clone(&vm.spec);
        spec.labels.insert(IN_USE_LABEL.to_owned(), at.time.0.saturating_add(LEASE_MS).to_string());
        self.replace_spec(at, id, spec);
        Ok(Change::ContainerChanged { container: id })
    }

    /// The VMs that export a container's shared volumes to it: file servers, or other containers.
    pub fn file_servers_of(&self, vm: &ContainerVm) -> impl Iterator<Item = &ContainerVm> {
        vm.spec.shared_volumes().filter_map(|volume| {
            self.exporting_container(volume).or_else(|| self.file_server(volume))
        })
    }

    /// The other containers that mount a volume that `server` exports.
    pub(crate) fn clients_of(&self, server: &ContainerVm) -> impl Iterator<Item = &ContainerVm> {
        let users =
            server.spec.exported_volumes().flat_map(|(volume, _)| self.volume_users(volume));
        let id = server.id;
        users.filter(move |user| user.id != id)
    }

    /// Whether `vm` is a file server or builder that is marked as in use, or a file server whose
    /// volume is mounted by a container VM that is placed on a host. Such a VM is not preempted.
    pub fn is_needed(&self, vm: &ContainerVm) -> bool {
        vm.is_in_use(self.time) || self.clients_of(vm).any(|it| it.state.charged().is_some())
    }

    /// The highest priority among the container VMs that wait for a host, and mount a volume from `server`.
    pub(crate) fn waiting_client_priority(&self, server: &ContainerVm) -> Option<i16> {
        let waiting = self
            .clients_of(server)
            .filter(|it| it.id != server.id && matches!(it.state, VmState::Waiting { .. }));
        waiting.map(|it| it.spec.demand.priority).max()
    }

    /// Whether a file server's stop must wait for a container that mounts its volume and is still
    /// stopping, and so may still write. A container on an unresponsive host does not count,
    /// because its stop has no deadline.
    pub fn has_stopping_clients(&self, server: &ContainerVm) -> bool {
        let stopping = self.clients_of(server).filter(|client| client.state.is_stopping());
        let mut hosts = stopping.filter_map(|client| self.host(client.state.charged()?.0));
        hosts.any(|host| matches!(host.state, HostState::Connected { .. }))
    }

    /// After a host became unresponsive or reconnected, re-evaluates the file servers that wait for
    /// the host's stopping VMs. See [`Self::follow_client`].
    pub(in crate::fleet) fn follow_clients_on(&mut self, at: ApplyContext, host: HostId) {
        let stopping = self.placed_on(host).filter(|vm| vm.state.is_stopping());
        for client in stopping.cloned().collect::<Vec<_>>() {
            self.follow_client(at, &client, None);
        }
    }

    /// If a container VM has begun or finished stopping, marks the hosts of its stopping file
    /// servers for a new assignment. A file server's stop waits for the containers that mount its
    /// volume.
    pub(in crate::fleet) fn follow_client(
        &mut self,
        at: ApplyContext,
        before: &ContainerVm,
        after: Option<&ContainerVm>,
    ) {
        if before.state.is_stopping() == after.is_some_and(|vm| vm.state.is_stopping()) {
            return;
        }
        let servers = self.file_servers_of(before).filter(|server| server.state.is_stopping());
        let hosts: Vec<HostId> = servers.filter_map(|it| Some(it.state.charged()?.0)).collect();
        hosts.into_iter().for_each(|host| self.mark_host(host, at.index));
    }

    /// Raises a file server's priority to the highest priority among the containers that mount its
    /// volume, so that it is placed, preempted and failed over like them.
    pub(in crate::fleet) fn inherit_priority(&mut self, at: ApplyContext, id: ContainerId) {
        let server = self.container(id).filter(|_| self.feature_level >= FeatureLevel::SYSTEM_VMS);
        let Some(server) = server else { return };
        let highest = self.clients_of(server).map(|client| client.spec.demand.priority).max();
        if let Some(priority) = highest.filter(|highest| *highest > server.spec.demand.priority) {
            let mut spec = ContainerSpec::clone(&server.spec);
            spec.demand.priority = priority;
            self.replace_spec(at, id, spec);
        }
    }
}
