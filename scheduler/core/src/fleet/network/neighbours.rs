//! The locations of container VMs on their networks, for the hosts' directories.
//!
//! Guarantees: exactly the running and starting container VMs can be found by address, and their
//! ports forward to them. A VM that is being removed stays on its storage networks until its run
//! has ended, because it flushes its writes there.
//!
//! Does not: notify hosts; `directory` does.

use super::directory_index::remove_from;
use crate::fleet::indexes::Indexes;
use crate::fleet::{ApplyContext, Fleet};
use berth_model::network::Neighbour;
use berth_model::{
    ClusterId, ContainerId, ContainerSpec, ContainerVm, HostId, Network, NetworkId, Nic,
    SwitchAddress, VmState,
};
use std::net::Ipv4Addr;
use std::sync::Arc;

/// Label of a task whose service has no network of its own, with the ID of the default network. As in
/// Swarm, only the task's own host reaches it there. Otherwise each host would receive the address of
/// every replica.
pub(in crate::fleet) const LOCAL_NETWORK_LABEL: &str = "berth.service.local-network";

fn is_local(vm: &ContainerVm, nic: &Nic) -> bool {
    let label = vm.task().and_then(|_| vm.spec.labels.get(LOCAL_NETWORK_LABEL));
    label.is_some_and(|id| id.parse() == Ok(nic.network))
}

impl Indexes {
    fn add_neighbour(&mut self, network: NetworkId, address: Ipv4Addr, neighbour: Neighbour) {
        let neighbour = Arc::new(neighbour);
        self.directory.members.entry(network).or_default().insert(address, Arc::clone(&neighbour));
        self.neighbours.insert((network, address), neighbour);
    }

    fn remove_neighbour(&mut self, network: NetworkId, address: Ipv4Addr) {
        remove_from(&mut self.directory.members, &network, &address);
        self.neighbours.remove(&(network, address));
    }
}

impl Fleet {
    /// Adds a container VM's addresses, host and published ports to the indexes from which the
    /// switches' network directories are built.
    pub(in crate::fleet) fn announce(&mut self, vm: &ContainerVm) {
        let place = self.switch_of(host_of(&vm.state));
        if let Some((_, at)) = self.switch_of(vm.state.charged().map(|(host, _)| host)) {
            for nic in vm.spec.storage_nics() {
                let neighbour = Neighbour { container: vm.id, mac: nic.mac, names: Vec::new(), at };
                self.indexes.add_neighbour(nic.network, nic.address, neighbour);
            }
        }
        let Some(attachments) = vm.spec.network.attachments() else { return };
        if vm.state.holds_volumes() {
            self.publish(vm, attachments, place);
        }
        let Some((_, at)) = place else { return };
        for nic in attachments.nics.iter().filter(|nic| !nic.address.is_unspecified()) {
            // berth's DNS does not resolve container names on the default network or on external
            // networks. Containers on an external network use that network's name servers.
            let has_no_dns_names =
                |network: &Network| network.is_default() || network.outer.is_some();
            let is_unnamed = self.network(nic.network).is_some_and(has_no_dns_names);
            let names = if is_unnamed { Vec::new() } else { names(vm, nic) };
            let neighbour = Neighbour { container: vm.id, mac: nic.mac, names, at };
            match host_of(&vm.state).filter(|_| is_local(vm, nic)) {
                Some(host) => {
                    let local = self.indexes.directory.local.entry(host).or_default();
                    local.insert((nic.network, nic.address), Arc::new(neighbour));
                }
                None => self.indexes.add_neighbour(nic.network, nic.address, neighbour),
            }
        }
    }

    /// Removes a container VM's addresses and published ports from the indexes that
    /// [`Self::announce`] added them to. `vm` must be the version that was added.
    pub(in crate::fleet) fn withdraw(&mut self, vm: &ContainerVm) {
        if vm.state.charged().is_some() {
            for nic in vm.spec.storage_nics() {
                self.indexes.remove_neighbour(nic.network, nic.address);
            }
        }
        let Some(attachments) = vm.spec.network.attachments() else { return };
        if vm.state.holds_volumes() {
            self.unpublish(vm.id, attachments);
        }
        if let Some(host) = host_of(&vm.state) {
            for nic in &attachments.nics {
                if is_local(vm, nic) {
                    remove_from(
                        &mut self.indexes.directory.local,
                        &host,
                        &(nic.network, nic.address),
                    );
                } else {
                    self.indexes.remove_neighbour(nic.network, nic.address);
                }
            }
        }
    }

    /// Announces a host-local NIC to all hosts of its network. A live migration needs that, because
    /// the gateways that carry the VM's connections must find its new host.
    pub(in crate::fleet) fn announce_everywhere(&mut self, at: ApplyContext, id: ContainerId) {
        let is_marked = |vm: &&ContainerVm| vm.spec.labels.contains_key(LOCAL_NETWORK_LABEL);
        if let Some(vm) = self.container(id).filter(|vm| vm.task().is_some()).filter(is_marked) {
            let mut spec = ContainerSpec::clone(&vm.spec);
            spec.labels.remove(LOCAL_NETWORK_LABEL);
            self.replace_spec(at, id, spec);
        }
    }

    /// Rebuilds the address and published port index entries of a host's container VMs, after the
    /// host's cluster or switch address has changed.
    pub(in crate::fleet) fn announce_host(&mut self, host: HostId) {
        let vms: Vec<ContainerVm> = self.containers_on(host).cloned().collect();
        for vm in &vms {
            self.withdraw(vm);
            self.announce(vm);
        }
    }

    /// Rebuilds the index entries of all published ports, after the clusters that serve them may
    /// have changed.
    pub(in crate::fleet) fn announce_ports(&mut self) {
        let holders = self.indexes.published.values().filter_map(|it| self.container(it.container));
        for vm in &holders.cloned().collect::<Vec<_>>() {
            self.withdraw(vm);
            self.announce(vm);
        }
        self.republish_services();
    }

    /// Returns the cluster and switch address of `host`, or `None` if `host` is `None` or has no
    /// switch.
    pub(crate) fn switch_of(&self, host: Option<HostId>) -> Option<(ClusterId, SwitchAddress)> {
        self.indexes.switches.get(&host?).copied()
    }
}

/// Whether [`Fleet::announce`] adds the same entries for both versions of a container VM.
pub(in crate::fleet) fn has_same_entries(one: &ContainerVm, other: &ContainerVm) -> bool {
    let location = |ContainerVm { state, .. }: &ContainerVm| {
        (host_of(state), state.charged().map(|(host, _)| host), state.holds_volumes())
    };
    Arc::ptr_eq(&one.spec, &other.spec)
        && one.name == other.name
        && one.task().is_some() == other.task().is_some()
        && location(one) == location(other)
}

/// Returns the host of a container VM that is reachable on its networks, which means starting or
/// running.
pub(in crate::fleet) fn host_of(state: &VmState) -> Option<HostId> {
    match state {
        VmState::Starting { host, .. } | VmState::Running { host, .. } => Some(*host),
        VmState::Pending { .. }
        | VmState::Created
        | VmState::Waiting { .. }
        | VmState::Exited { .. }
        | VmState::Removing { .. } => None,
    }
}

/// Returns the DNS names of a container VM on the NIC's network, without duplicates.
fn names(vm: &ContainerVm, nic: &Nic) -> Vec<String> {
    let id = vm.id.short();
    let aliases = nic.aliases.iter().map(String::as_str);
    let all = [vm.name.as_str()].into_iter().chain(aliases).chain([id.as_str(), &vm.spec.hostname]);
    let mut names = Vec::new();
    for name in all.filter(|name| !name.is_empty()).map(str::to_lowercase) {
        if !names.contains(&name) {
            names.push(name);
        }
    }
    names
}
