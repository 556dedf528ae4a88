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

    /// The file servers of a container's shared volumes.
    pub fn file_servers_of(&self, vm: &ContainerVm) -> impl Iterator<Item = &ContainerVm> {
        vm.spec.shared_volumes().filter_map(|volume| self.file_server(volume))
    }

    /// The containers that mount a file server's volume. Empty if `server` is not a file server.
    fn clients_of(&self, server: &ContainerVm) -> impl Iterator<Item = &ContainerVm> {
        let volumes = server.spec.is_file_server().then(|| server.spec.mounted().into_keys());
        volumes.into_iter().flatten().flat_map(|volume| self.volume_users(volume))
    }

    /// Whether `vm` is a system VM that is in use or has a client placed on a host. Such a VM is
    /// not preempted.
    pub fn is_needed(&self, vm: &ContainerVm) -> bool {
        vm.is_in_use(self.time) || self.clients_of(vm).any(|it| it.state.charged().is_some())
    }

    /// Whether a file server's stop must wait for a stopping client, which may still write. A
    /// client on an unresponsive host does not count, because that client's stop has no deadline.
    pub fn has_stopping_clients(&self, server: &ContainerVm) -> bool {
        let stopping = self.clients_of(server).filter(|client| client.state.is_stopping());
        let mut hosts = stopping.filter_map(|client| self.host(client.state.charged()?.0));
        hosts.any(|host| matches!(host.state, HostState::Connected { .. }))
    }

    /// Calls [`Self::follow_client`] for the stopping VMs of a host that became unresponsive or
    /// reconnected.
    pub(in crate::fleet) fn follow_clients_on(&mut self, at: ApplyContext, host: HostId) {
        let stopping = self.placed_on(host).filter(|vm| vm.state.is_stopping());
        for client in stopping.cloned().collect::<Vec<_>>() {
            self.follow_client(at, &client, None);
        }
    }

    /// Marks the assignments of a client's file servers for recomputation if the client started or
    /// finished stopping.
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

    /// Raises a file server to the highest priority of its clients, so that it is placed, preempted
    /// and failed over like them.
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
